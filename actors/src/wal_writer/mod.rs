//! WalWriter: writes the raft log to disk.
//!
//! **Owns** the directory `member/wal`, with a [`Wal`]. **Receives** batches of raft entries and hard
//! states, snapshot markers, and releases ([`WalMessage`]).
//! **Sends** the number of the last durable ready, or the error that ended it ([`WalEvents`]).
//! **Never** retries a failed write or fsync, and never acknowledges data before its fsync.
//! [`castd_storage::wal`] describes the format and the recovery.

mod actor;
mod background_pool;
mod messages;
mod metrics;

#[cfg(test)]
mod actor_tests;

pub use castd_storage::wal::{
    Append, Identity, Recovered, SnapshotMarker, Wal, WalError, WalOptions, exists,
};

pub use actor::{WalHandle, WalWriter, writer};
pub use background_pool::{create, open, open_at_snapshot};
pub use messages::{WalEvents, WalMessage};
pub use metrics::WalMetrics;
