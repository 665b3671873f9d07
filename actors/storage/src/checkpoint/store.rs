//! The interface of checkpoint stores.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::StoreError;
use crate::block_file::BlockFiles;
use crate::mvcc::{LogBlock, SavedBlocks, View};
use crate::{LogIndex, Term};

/// How much a checkpoint rewrites to free disk space.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Reclaim {
    /// Rewrite files that are mostly gaps, within a budget for each checkpoint.
    #[default]
    Paced,
    /// Rewrite the same files as [`Self::All`], within the budget of [`Self::Paced`]. Needs little
    /// free disk space, and does not delay the next checkpoint.
    Stepwise,
    /// Rewrite every file with noticeable gaps.
    All,
}

/// A request to write a checkpoint of the state at `applied_index`.
#[derive(Clone)]
pub struct CheckpointJob {
    /// Raft index of the last entry in the state.
    pub applied_index: LogIndex,
    /// Raft term of the entry at `applied_index`.
    pub applied_term: Term,
    /// The state that is not in records (leases, members, alarms, ...). The checkpoint store does
    /// not interpret it.
    pub meta: Bytes,
    /// How much to rewrite to free disk space.
    pub reclaim: Reclaim,
    /// Whether to write without pauses. Set for a snapshot from the leader, which is not
    /// acknowledged until its checkpoint is durable.
    pub is_urgent: bool,
    /// Whether the checkpoint is only meant to free memory or disk space. If the disk is full, an
    /// optional checkpoint is abandoned instead of failing.
    pub is_optional: bool,
    /// The records, after [`Store::seal_blocks`](crate::mvcc::Store::seal_blocks).
    pub view: Arc<View>,
}

impl fmt::Debug for CheckpointJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckpointJob")
            .field("applied_index", &self.applied_index)
            .field("applied_term", &self.applied_term)
            .field("meta_bytes", &self.meta.len())
            .field("reclaim", &self.reclaim)
            .finish_non_exhaustive()
    }
}

/// A durable checkpoint: log entries up to `applied_index` are no longer needed.
#[derive(Clone, Debug)]
pub struct CheckpointWritten {
    /// Raft index of the last entry in the checkpoint.
    pub applied_index: LogIndex,
    /// Raft term of the entry at `applied_index`.
    pub applied_term: Term,
    /// Bytes written to disk.
    pub bytes_written: u64,
    /// Time until the manifest was durable.
    pub took: Duration,
    /// Number of block files in the checkpoint.
    pub files: usize,
    /// Number of block files written for this checkpoint.
    pub files_written: usize,
    /// The disk had no room for an optional job. The other fields describe the previous checkpoint.
    pub is_abandoned: bool,
    /// Bytes on disk after files that are no longer needed are removed.
    pub disk_bytes: u64,
    /// The blocks that this checkpoint has written. Their values no longer have to stay in memory.
    pub saved: SavedBlocks,
}

/// The checkpoint on disk, except its blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// Raft index of the last entry in the checkpoint. The log is replayed after it.
    pub applied_index: LogIndex,
    /// Raft term of the entry at `applied_index`.
    pub applied_term: Term,
    /// As given in [`CheckpointJob::meta`].
    pub meta: Bytes,
}

/// Receives one loaded block.
pub type LoadVisitor<'a> = &'a mut dyn FnMut(LogBlock) -> Result<(), StoreError>;

/// Keeps exactly one durable checkpoint.
pub trait CheckpointStore: Send {
    /// The current checkpoint without its blocks; `None` before the first one.
    fn current(&self) -> Option<CheckpointInfo>;

    /// Passes the blocks of the current checkpoint to `visit`, in order. Reads everything except
    /// their values.
    ///
    /// # Errors
    /// When a file is missing or damaged. Blocks visited before the error are correct, but the
    /// state is incomplete. An error of `visit` is returned unchanged.
    fn load(&mut self, visit: LoadVisitor<'_>) -> Result<(), StoreError>;

    /// Writes a checkpoint and returns when it is durable.
    ///
    /// # Errors
    /// When the checkpoint could not be made durable. The previous checkpoint is intact, but do not
    /// retry after a failed fsync: stop the member.
    fn write(&mut self, job: &CheckpointJob) -> Result<CheckpointWritten, StoreError>;

    /// Frees the disk space of removed files that are no longer read.
    fn close_removed_files(&mut self) {}

    /// The store's block files. A received snapshot may write its values there.
    fn block_files(&self) -> Option<Arc<BlockFiles>> {
        None
    }

    /// Size of the current checkpoint on disk in bytes.
    fn disk_bytes(&self) -> u64;
}
