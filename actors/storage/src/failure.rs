//! The failures that end a member's process.

use std::io;

use crate::block_file::BlockError;
use crate::checkpoint::StoreError;
use crate::wal::WalError;

/// Why the process must end.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Failure {
    /// The text for the log.
    pub reason: String,
    /// Whether a full disk is the cause.
    pub is_disk_full: bool,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { reason, is_disk_full: false }
    }
}

impl From<WalError> for Failure {
    fn from(error: WalError) -> Self {
        Self { reason: error.to_string(), is_disk_full: matches!(error, WalError::NoSpace { .. }) }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self { reason: error.to_string(), is_disk_full: error.is_disk_full() }
    }
}

impl From<BlockError> for Failure {
    fn from(error: BlockError) -> Self {
        let is_disk_full =
            matches!(&error, BlockError::Write { source, .. } if is_disk_full(source));
        Self { reason: error.to_string(), is_disk_full }
    }
}

/// Whether the disk is full, or the user's disk quota is used up.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
