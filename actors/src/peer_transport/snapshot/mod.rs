//! Sends and receives snapshots.

mod connection;
pub(super) mod lane;
pub(super) mod receiver;
