//! Checkpointer: writes checkpoints of the state to disk, so that the raft log before them can be
//! released.
//!
//! **Owns** the directory `member/snap`, with a [`CheckpointStore`]. **Receives**
//! [`CheckpointJob`]s: an immutable view of the state at one applied index. **Sends**
//! [`CheckpointWritten`] when the checkpoint is durable and was read back, or the [`StoreError`]
//! that made the checkpoint fail. **Never** serves reads. [`castd_storage::checkpoint`] describes
//! the files.

mod actor;
mod messages;
mod metrics;

pub use castd_storage::Revision;
pub use castd_storage::checkpoint::{
    CheckpointInfo, CheckpointJob, CheckpointStore, CheckpointWritten, LoadVisitor, Reclaim,
    SledStore, SledStoreOptions, StoreError,
};

pub use actor::{CheckpointWriter, Checkpointer, CheckpointerHandle, checkpoint_writer};
pub use messages::{CheckpointEvents, CheckpointMessage};
pub use metrics::CheckpointMetrics;
