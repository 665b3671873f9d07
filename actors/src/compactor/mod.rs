//! Compactor: compacts automatically, frees compacted revisions, and raises the NOSPACE alarm.
//!
//! **Owns** the schedule of automatic compaction, and the pace of *scrubbing*. Scrubbing frees the
//! records of compacted revisions.
//!
//! **Receives** a message from ApplyLoop after each compaction. Mvcc sends it requests to hash a
//! compaction. Mvcc and the network services also report writes that exceed the quota.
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

use castd_storage::mvcc::View;
use prometheus::IntCounter;
use tokio::sync::oneshot;

/// Messages to Compactor. Senders never wait: a message is dropped when the mailbox is full.
#[derive(Debug)]
pub enum CompactorMessage {
    /// A compaction was applied, so start to free its obsolete records. This message can safely be
    /// dropped when the mailbox is full, because a message of any other kind also starts that work.
    Compacted,
    /// Hash the store's history as it was before a compaction. If this message is dropped, it is
    /// not sent again. This member then has no hash of that compaction to compare with the other
    /// members.
    Hash(HashRequest),
    /// A write exceeds this member's space quota: raise the NOSPACE alarm. If this message is
    /// dropped, the next write above the quota sends it again.
    QuotaExceeded {
        /// How many bytes of the quota the write needs.
        cost_bytes: u64,
        /// Compactor drops this sender to tell the waiting caller that it has handled the message.
        /// Nothing is ever sent on it.
        raised: oneshot::Sender<()>,
    },
}

/// A request to hash the store's history up to the revision of a compaction. The hash includes the
/// records that this compaction removes.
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
