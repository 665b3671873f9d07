//! What the log's thread receives and reports.

use super::{Append, SnapshotMarker, WalError};

/// A message to the log.
#[derive(Clone, Debug)]
pub enum WalMessage {
    /// Write entries and a hard state.
    Append(Append),
    /// Restart the log after a snapshot. Always synced, and covered by the report of the next
    /// `Append`.
    Snapshot(SnapshotMarker),
    /// Entries up to this index are in a durable checkpoint and no longer needed.
    Release {
        /// The last index that is not needed.
        index: u64,
    },
    /// Sync what is written and end the thread.
    Stop,
}

/// Receives the log's reports, on the log's thread. Must not block for long.
pub trait WalEvents: Send + Unpin + 'static {
    /// All requests up to this ready number, the highest of a group, are written, and synced if
    /// one of them requires it.
    fn persisted(&mut self, ready_number: u64);
    /// The log has failed and its thread ends, so the process must end too. Requests that were not
    /// reported as persisted may be lost.
    fn failed(&mut self, error: WalError);
}
