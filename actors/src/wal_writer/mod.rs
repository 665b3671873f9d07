//! WalWriter: writes the raft log to disk.
//!
//! **Owns** the directory `member/wal`, through a [`Wal`]. **Receives** batches of raft entries and
//! hard states, snapshot markers, and requests to release old entries ([`WalMessage`]). **Sends**
//! the number of the last durable raft `Ready`, or the error that stopped the actor
//! ([`WalEvents`]). **Never** retries a failed write or fsync, and never acknowledges data before
//! its fsync. [`castd_storage::wal`] describes the format and the recovery.
//!
//! [`Wal`]: castd_storage::wal::Wal

mod actor;
mod background_pool;
mod messages;
mod metrics;

#[cfg(test)]
mod actor_tests;

pub use actor::{WalHandle, WalWriter, writer};
pub use background_pool::{create, open, open_at_snapshot};
pub use messages::{WalEvents, WalMessage};
pub use metrics::WalMetrics;

use crate::raft_node::APPEND_WINDOW;

/// Capacity of WalWriter's mailbox. It fits all appends that RaftNode may have outstanding, with
/// room to spare for releases, a snapshot marker, [`WalMessage::Settle`] and [`WalMessage::Stop`].
pub(crate) const MAILBOX_CAPACITY: usize = 2 * APPEND_WINDOW + 3;

const _: () = assert!(MAILBOX_CAPACITY > APPEND_WINDOW, "RaftNode cannot wait for room");
