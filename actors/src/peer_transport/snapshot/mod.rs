//! Sends and receives snapshots.

mod connection;
pub(super) mod lane;
pub(super) mod pace;
pub(super) mod receiver;
mod token_bucket;
