//! The block files of a received snapshot, before they become part of a checkpoint.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::file::BlockFiles;

/// The block files of a received snapshot. Dropping this struct removes the files.
#[derive(Debug, Default)]
pub(crate) struct ReceivedFiles {
    /// The directory of the files. If `None`, the values stay in memory.
    pub(crate) dir: Option<Arc<BlockFiles>>,
    pub(crate) numbers: BTreeSet<u64>,
}

impl Drop for ReceivedFiles {
    fn drop(&mut self) {
        let Some(dir) = &self.dir else { return };
        for number in &self.numbers {
            if let Err(error) = dir.remove(*number) {
                tracing::warn!(%error, number, "failed to remove a file of an unfinished snapshot");
            }
        }
    }
}
