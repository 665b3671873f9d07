//! The messages to WalWriter.
//!
//! | message | sent by | when the mailbox is full |
//! |---|---|---|
//! | `Append`, `Snapshot` | RaftNode | never full: see [`APPEND_WINDOW`](super::raft_node::APPEND_WINDOW). One snapshot is installed at a time |
//! | `Release` | RaftNode, after each checkpoint | never full: RaftNode holds back the newest release while `APPEND_WINDOW` messages wait |
//! | `Settle` | a defragmentation, one at a time | never full |
//! | `Stop` | the member's shutdown | never full |

use castd_storage::LogIndex;
use castd_storage::wal::{Append, SnapshotMarker};

use super::reply::QueryReply;

/// A message to WalWriter.
#[derive(Debug)]
pub enum WalMessage {
    /// Write entries and a hard state.
    Append(Append),
    /// Write a marker which says that the log continues after a snapshot. The marker is always
    /// synced, but no `Persisted` is sent for it. Once the next `Append` is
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
