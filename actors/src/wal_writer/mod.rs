//! WalWriter: writes the raft log to disk.
//!
//! **Owns** the directory `member/wal`, through a [`Wal`]. **Receives** batches of raft entries and
//! hard states, snapshot markers, and requests to release old entries. **Sends**
//! the number of the last durable raft `Ready`, or the error that stopped the actor.
//! **Never** retries a failed write or fsync, and never acknowledges an entry or a vote before
//! its fsync. [`castd_storage::wal`] describes the format and the recovery.
//!
//! [`Wal`]: castd_storage::wal::Wal

mod actor;
mod background_pool;
mod metrics;

#[cfg(test)]
mod actor_tests;

pub use actor::{WalEdges, WalWriter};
pub use background_pool::{create, open, open_at_snapshot};
pub use metrics::WalMetrics;
