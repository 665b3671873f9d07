//! Snapshots that members send to each other. The sender encodes a view of its store as a byte
//! stream, and the receiver decodes the stream into a new store.
//!
//! This module owns the format of the stream. An [`Export`] encodes a view in pieces. A
//! [`SnapshotReceiver`] checks and decodes the pieces as they arrive. Its result is a
//! [`ReceivedSnapshot`], which can be installed. The stream itself is never written to disk: the
//! received state is saved as an ordinary checkpoint.

mod export;
mod receive;
mod stream;

#[cfg(test)]
pub(crate) mod tests;

pub use export::{Export, StaleExport};
pub use receive::{ReceivedSnapshot, SnapshotReceiver, fuzz_stream};
pub use stream::SnapshotError;
