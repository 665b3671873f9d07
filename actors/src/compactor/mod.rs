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

use tokio::sync::oneshot;

use crate::mvcc::View;

/// Messages to Compactor.
#[derive(Debug)]
pub enum CompactorMessage {
    /// The compact revision has changed: there are records to free.
    Compacted,
    /// Hash the history up to the compact revision of `view`, as it was before the compaction.
    Hash {
        /// The store after the compaction. The compacted records are not freed yet.
        view: Arc<View>,
        /// The compact revision before the compaction.
        previous: i64,
    },
    /// A write exceeds this member's space quota: raise the NOSPACE alarm.
    QuotaExceeded {
        /// The cost of the write.
        cost_bytes: u64,
        /// Dropped when the alarm is active, or is already being raised.
        raised: oneshot::Sender<()>,
    },
}
