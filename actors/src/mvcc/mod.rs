//! Mvcc: the actor of the key-value store.
//!
//! **Owns** the [`Store`]. Mvcc's thread is the store's only writer. After each batch of
//! operations, Mvcc publishes an immutable [`View`], which serves all reads.
//!
//! **Receives** committed operations and snapshots from ApplyLoop, in log order. Compactor sends
//! requests for *scrub steps*, each of which frees some compacted records. Checkpointer reports
//! when a checkpoint is durable.
//!
//! **Sends** events to WatchHub, lease changes to LeaseManager, and replies to the callers that
//! proposed the operations. It tells Compactor when a write exceeds the quota, and when a
//! compaction needs to be hashed. It reports damaged values to StorageMonitor, and changes to the
//! writer of the audit log.
//!
//! **Never** lets the clock change the effect of an operation, and never makes a failure of the disk
//! an operation's result: members would then differ, so Mvcc stops instead.
//!
//! [`Store`]: castd_storage::mvcc::Store
//! [`View`]: castd_storage::mvcc::View

mod actor;
mod audit;
mod backpressure;
mod checkpoint_schedule;
mod defragmentation;
mod metrics;
mod saving;

#[cfg(test)]
mod actor_model_tests;
#[cfg(test)]
mod actor_tests;

pub use actor::{Mvcc, MvccEdges, MvccSettings};
pub use checkpoint_schedule::CheckpointPolicy;
pub use metrics::{MvccMetrics, StoreCounters};
