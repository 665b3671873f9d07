//! Block files that no checkpoint lists yet.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::file::BlockFiles;

/// The files with values of a snapshot. Dropping it removes them.
#[derive(Debug, Default)]
pub(crate) struct ReceivedFiles {
    /// Where they are. Without it, the values stay in memory.
    pub(crate) dir: Option<Arc<BlockFiles>>,
    pub(crate) numbers: BTreeSet<u64>,
}

impl Drop for ReceivedFiles {
    fn drop(&mut self) {
        for number in &self.numbers {
            if let Some(Err(error)) = self.dir.as_ref().map(|dir| dir.remove(*number)) {
                tracing::warn!(%error, number, "failed to remove a file of an unfinished snapshot");
            }
        }
    }
}
