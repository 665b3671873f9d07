//! The messages that WalWriter receives, and the events that it reports.

use super::{Append, SnapshotMarker, WalError};
use crate::LogIndex;

/// A message to the log.
#[derive(Clone, Debug)]
pub enum WalMessage {
    /// Write entries and a hard state.
    Append(Append),
    /// Restart the log after a snapshot. The marker is always synced. It has no report of its own:
    /// the next `Append` is reported only after the marker is durable.
    Snapshot(SnapshotMarker),
    /// Entries up to this index are in a durable checkpoint and no longer needed.
    Release {
        /// The last index that is not needed.
        index: LogIndex,
    },
    /// Sync what is written and end the thread.
    Stop,
}

/// Receives the log's reports, on the log's thread. Must not block for long.
pub trait WalEvents: Send + Unpin + 'static {
    /// Reports the highest ready number of a group. All appends up to that number are written, and
    /// synced if any of them requires a sync.
    fn persisted(&mut self, ready_number: u64);
    /// The log has failed and its thread ends, so the process must end too. Requests that were not
    /// reported as persisted may be lost.
    fn failed(&mut self, error: WalError);
}
