//! Snapshots that members send to each other: a view encoded as a byte stream, and the stream
//! decoded to a state.
//!
//! Owns the format of the stream. An [`Export`] encodes a view in pieces. A [`SnapshotReceiver`]
//! checks and decodes the stream as it is received; the result is a [`ReceivedSnapshot`], which can
//! be installed. Never writes a snapshot to disk: its state becomes a checkpoint.

mod export;
mod receive;
mod stream;

#[cfg(test)]
pub(crate) mod tests;

pub use export::{Export, StaleExport};
pub use receive::{ReceivedSnapshot, SnapshotReceiver, fuzz_stream};
pub use stream::SnapshotError;
