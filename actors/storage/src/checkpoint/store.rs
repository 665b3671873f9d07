//! The interface of checkpoint stores.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::StoreError;
use crate::block_file::BlockFiles;
use crate::mvcc::{LogBlock, SavedBlocks, View};
use crate::pinned::DirFault;
use crate::{LogIndex, Term};

/// How aggressively a checkpoint rewrites block files to free disk space. Blocks that are no longer
/// in use leave *gaps* in their file, and rewriting the file removes the gaps.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Reclaim {
    /// Rewrite a file if more than half of it is unused. Each checkpoint copies only a limited
    /// number of bytes.
    #[default]
    Paced,
    /// As [`Self::Paced`], but with a much lower limit, because a stopping member has little time.
    Brief,
    /// Rewrite a file if more than a tenth of it is unused. Each checkpoint copies only a limited
    /// number of bytes. So this mode needs little free disk space, and does not delay the next
    /// checkpoint.
    Stepwise,
    /// Rewrite a file if more than a tenth of it is unused. There is no limit on the bytes copied.
    All,
}

/// A request to write a checkpoint of the state at `applied_index`.
#[derive(Clone)]
pub struct CheckpointJob {
    /// Raft index of the last entry in the state.
    pub applied_index: LogIndex,
    /// Raft term of the entry at `applied_index`.
    pub applied_term: Term,
    /// The encoded state other than key-value records: leases, members, alarms and so on. The
    /// checkpoint store does not interpret it.
    pub meta: Bytes,
    /// How aggressively to rewrite old block files to free disk space.
    pub reclaim: Reclaim,
    /// Whether to write at full speed, instead of pausing to leave disk time to the WAL. Set for a
    /// snapshot from the leader, which is not acknowledged until its checkpoint is durable. Also set
    /// when the member stops.
    pub is_urgent: bool,
    /// Whether the member can go on without the checkpoint. If the disk is full or unwritable, an
    /// optional checkpoint is abandoned instead of failing.
    pub is_optional: bool,
    /// A read-only snapshot of the key-value store, with the records to save. Call
    /// [`Store::seal_blocks`](crate::mvcc::Store::seal_blocks) before taking it.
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

/// The result of writing a checkpoint. The checkpoint is durable, so recovery no longer needs the
/// log entries up to `applied_index`.
#[derive(Clone, Debug)]
pub struct CheckpointWritten {
    /// Raft index of the last entry in the checkpoint.
    pub applied_index: LogIndex,
    /// Raft term of the entry at `applied_index`.
    pub applied_term: Term,
    /// Bytes written to disk.
    pub bytes_written: u64,
    /// Time from the start of the write until the checkpoint was durable.
    pub took: Duration,
    /// Number of block files in the checkpoint.
    pub files: usize,
    /// Number of block files written for this checkpoint.
    pub files_written: usize,
    /// True if the checkpoint was abandoned, because it is optional and the disk has refused it, or
    /// because a directory is lost. The other fields then describe the previous checkpoint.
    pub is_abandoned: bool,
    /// Size of the checkpoint on disk, not counting obsolete files.
    pub disk_bytes: u64,
    /// The blocks that this checkpoint has written. Their values no longer have to stay in memory.
    pub saved: SavedBlocks,
}

/// Describes the checkpoint on disk: its position in the raft log, and the state that is not in
/// blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// Raft index of the last entry in the checkpoint. The log is replayed after it.
    pub applied_index: LogIndex,
    /// Raft term of the entry at `applied_index`.
    pub applied_term: Term,
    /// The encoded state other than key-value records, exactly as given in [`CheckpointJob::meta`].
    pub meta: Bytes,
}

/// A callback that [`CheckpointStore::load`] calls with each block of records.
pub type LoadVisitor<'a> = &'a mut dyn FnMut(LogBlock) -> Result<(), StoreError>;

/// Keeps exactly one durable checkpoint.
pub trait CheckpointStore: Send {
    /// Describes the current checkpoint, without loading its blocks. `None` if no checkpoint has
    /// been written yet.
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
    /// When the checkpoint could not be made durable. The previous checkpoint is intact, but try
    /// again only if the error [may be a loss](StoreError::may_be_loss), never after a failed fsync.
    fn write(&mut self, job: &CheckpointJob) -> Result<CheckpointWritten, StoreError>;

    /// Why checkpoints are abandoned, if a directory of the member is lost.
    fn dir_fault(&self) -> Option<DirFault> {
        None
    }

    /// Closes the files that were removed and that no reader uses any more. The file system frees
    /// their space only when they are closed.
    fn close_removed_files(&mut self) {}

    /// Returns the handle for this store's block files, or `None` if the store uses no block files.
    /// A snapshot that is being received can write its values to new files through this handle.
    fn block_files(&self) -> Option<Arc<BlockFiles>> {
        None
    }

    /// Size of the current checkpoint on disk in bytes.
    fn disk_bytes(&self) -> u64;
}
