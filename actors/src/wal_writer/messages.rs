//! The messages that WalWriter receives, and the events that it reports.

use super::{Append, SnapshotMarker, WalError};
use crate::LogIndex;

/// A message to WalWriter.
#[derive(Clone, Debug)]
pub enum WalMessage {
    /// Write entries and a hard state.
    Append(Append),
    /// Write a marker which says that the log continues after a snapshot. The marker is always
    /// synced, but [`WalEvents::persisted`] is not called for it. Once the next `Append` is
    /// reported as persisted, the marker is durable too.
    Snapshot(SnapshotMarker),
    /// Entries up to this index are in a durable checkpoint and no longer needed.
    Release {
        /// The last index that is not needed.
        index: LogIndex,
    },
    /// Sync what is written and end the thread.
    Stop,
}

/// Receives WalWriter's reports. The methods run on WalWriter's thread, so they must not block for
/// long.
pub trait WalEvents: Send + Unpin + 'static {
    /// Reports that the appends of all raft `Ready`s up to `ready_number` are written. They are
    /// also synced if any of them required a sync.
    fn persisted(&mut self, ready_number: u64);
    /// Reports that the WAL has failed. WalWriter's thread ends, so the process must end too.
    /// Appends that were not reported as persisted may be lost.
    fn failed(&mut self, error: WalError);
}
