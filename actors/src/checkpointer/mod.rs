//! Checkpointer: writes checkpoints of the state to disk, so that the raft log before them can be
//! released.
//!
//! **Owns** the directory `member/snap`, which it writes through a [`CheckpointStore`].
//! **Receives** [`CheckpointJob`]s, each with an immutable view of the state at one applied index.
//! **Sends** [`CheckpointWritten`] once the checkpoint is durable and has been verified by reading
//! it back. If the checkpoint fails, it sends the [`StoreError`] instead. **Never** serves reads.
//! [`castd_storage::checkpoint`] describes the files.
//!
//! [`CheckpointStore`]: castd_storage::checkpoint::CheckpointStore
//! [`CheckpointJob`]: castd_storage::checkpoint::CheckpointJob
//! [`CheckpointWritten`]: castd_storage::checkpoint::CheckpointWritten
//! [`StoreError`]: castd_storage::checkpoint::StoreError

mod actor;
mod metrics;

pub use actor::{CheckpointEdges, Checkpointer};
pub use metrics::CheckpointMetrics;
