//! Compactor: compacts automatically, frees compacted revisions, and raises the NOSPACE alarm.
//!
//! **Owns** the schedule of automatic compaction, and the pace of *scrubbing*. Scrubbing frees the
//! records of compacted revisions.
//!
//! **Receives** a message from ApplyLoop after each compaction. Mvcc sends it requests to hash a
//! compaction. Mvcc and the network services also report writes that exceed the quota.
//!
//! **Sends** proposals for alarms and, on the leader, for compactions. Asks Mvcc to scrub in small
//! steps with pauses between them, so that clients notice no delay. Also asks Mvcc to defragment,
//! and reports damaged values to StorageMonitor. Publishes a hash of the history as it was before
//! each compaction. ClusterMonitor compares these hashes with the hashes of the other members.
//!
//! **Never** changes the store itself, and never waits for room in a mailbox.

mod actor;
mod core;

pub use actor::{Compactor, CompactorEdges, CompactorSettings, ScrubPace};
pub use core::AutoCompaction;
