//! Snapshots that members send to each other.
//!
//! An [`Export`] encodes a view in pieces, and a [`SnapshotReceiver`] decodes them.

pub use castd_storage::snapshot::{Export, ReceivedSnapshot, SnapshotError, SnapshotReceiver};

pub use super::MvccHandle as Exporter;
