//! Compactor: compacts automatically, frees compacted revisions, and raises the NOSPACE alarm.
//!
//! **Owns** the schedule of automatic compaction, and the pace of scrubbing, which frees the
//! records of compacted revisions. **Receives** notice of compactions from ApplyLoop, compactions
//! to hash from Mvcc, and notice of writes above the quota from Mvcc and the network services.
//! **Sends** compactions (only on the leader) and alarms as proposals. It sends scrub steps to Mvcc
//! one at a time, with pauses, so that clients do not notice them. It publishes a hash of the
//! history before each compaction, which ClusterMonitor compares with the other members.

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
    /// There are records to free. Dropping this message is harmless, because each message in the
    /// full mailbox also starts a scrub.
    Compacted,
    /// Hash a compaction. No later message replaces a dropped `Hash`: this member then never
    /// compares that compaction with the other members.
    Hash(HashRequest),
    /// A write exceeds this member's space quota: raise the NOSPACE alarm. If this message is
    /// dropped, the next write above the quota sends it again.
    QuotaExceeded {
        /// The cost of the write.
        cost_bytes: u64,
        /// Dropped when the alarm is active, or is already being raised.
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
    /// `castd_compaction_hashes_dropped_total`, which Compactor increases if it gives up this hash.
    pub dropped_hashes: IntCounter,
}
