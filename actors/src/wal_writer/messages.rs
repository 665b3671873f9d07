//! The messages that WalWriter receives, and the events that it reports.

use castd_storage::LogIndex;
use castd_storage::wal::{Append, SnapshotMarker, WalError};

use crate::mvcc::QueryReply;

/// A message to WalWriter.
#[derive(Debug)]
pub enum WalMessage {
    /// Write entries and a hard state.
    Append(Append),
    /// Write a marker which says that the log continues after a snapshot. The marker is always
    /// synced, but [`WalEvents::persisted`] is not called for it. Once the next `Append` is
    /// reported as persisted, the marker is durable too.
    Snapshot(SnapshotMarker),
    /// Entries up to this index are in a durable checkpoint and no longer needed.
    Release {
        /// The index of the last entry that the WAL may discard.
        index: LogIndex,
    },
    /// As [`Self::Release`], with an answer once the released files are renamed or removed.
    Settle {
        /// The index of the last entry that the WAL may discard.
        index: LogIndex,
        /// Receives the answer.
        settled: QueryReply<()>,
    },
    /// Sync all written records, and end the thread.
    Stop,
}

/// Receives WalWriter's reports. The methods run on WalWriter's thread, so they must not block for
/// long.
pub trait WalEvents: Send + Unpin + 'static {
    /// Reports that all appends up to the raft `Ready` with this number are written. If any of
    /// these appends required a sync, the sync is done too.
    fn persisted(&mut self, ready_number: u64);
    /// Reports that the WAL has failed. WalWriter's thread ends, so the process must end too.
    /// Appends that were not reported as persisted may be lost.
    fn failed(&mut self, error: WalError);
}
