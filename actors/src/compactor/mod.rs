//! Compactor: compacts automatically, frees compacted revisions, and raises the NOSPACE alarm.
//!
//! **Owns** the schedule of automatic compaction, and the pace of *scrubbing*. Scrubbing frees the
//! records of compacted revisions.
//!
//! **Receives** notice of each compaction from ApplyLoop, and requests to hash a compaction from
//! Mvcc. Mvcc and the network services also report writes that exceed the quota.
//!
//! **Sends** proposals for alarms and, on the leader, for compactions. Asks Mvcc to scrub in small
//! steps with pauses between them, so that clients notice no delay. Publishes a hash of the history
//! as it was before each compaction. ClusterMonitor compares these hashes with the hashes of the
//! other members.

mod actor;
mod core;

pub use actor::{CHECK_INTERVAL, Compactor, CompactorEdges, CompactorSettings, ScrubPace};
pub use core::{AutoCompaction, Schedule};

use std::sync::Arc;

use prometheus::IntCounter;
use tokio::sync::oneshot;

use crate::mvcc::View;

/// Messages to Compactor. Senders never wait: a message is dropped when the mailbox is full.
#[derive(Debug)]
pub enum CompactorMessage {
    /// A compaction has left records to free, so start scrubbing. Dropping this message at a full
    /// mailbox is harmless, because Compactor starts scrubbing after a message of any kind.
    Compacted,
    /// Hash the history as it was before a compaction. If this message is dropped, it is not sent
    /// again, and this member never compares that compaction's hash with the other members.
    Hash(HashRequest),
    /// A write exceeds this member's space quota: raise the NOSPACE alarm. If this message is
    /// dropped, the next write above the quota sends it again.
    QuotaExceeded {
        /// The number of bytes that the write counts against the quota.
        cost_bytes: u64,
        /// Compactor drops this sender to tell the waiting caller that it has handled the message.
        /// Nothing is ever sent on it.
        raised: oneshot::Sender<()>,
    },
}

/// A request to hash the history up to a compaction's revision, as it was before the compaction.
#[derive(Debug)]
pub struct HashRequest {
    /// The store after the compaction. The compacted records are not freed yet.
    pub view: Arc<View>,
    /// The compact revision before the compaction.
    pub previous: i64,
    /// The metric `castd_compaction_hashes_dropped_total`. Compactor increments it if the hash of
    /// this request is never computed.
    pub dropped_hashes: IntCounter,
}
