//! Faults that tests inject to check that the simulator finds them.
//!
//! Without the feature `fault-injection`, [`is_injected`] is constantly false and the compiler
//! removes the faults. With it, each thread can have one fault at a time.

/// A plausible programming mistake. Each kind has occurred in comparable databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InjectedFault {
    /// The WAL acknowledges a group before its fsync, and syncs the group together with the next
    /// group.
    AcknowledgedBeforeSync,
    /// A follower acknowledges entries and grants votes before they are in the WAL.
    AnsweredBeforeWritten,
    /// A hard state without entries, such as a vote, is not written.
    HardStateNotWritten,
    /// All read indexes of a process use the same context.
    ReadContextReused,
    /// A leader answers its own reads without confirming its leadership.
    ReadUnconfirmed,
    /// A read does not wait until its index is applied.
    ReadNotAwaited,
    /// When several batches are applied together, the first two operations are swapped.
    AppliedOutOfOrder,
    /// A checkpoint claims to cover one entry more than it does.
    CheckpointAhead,
    /// An installed snapshot leaves the applied index unchanged.
    SnapshotWithoutIndex,
    /// An installed snapshot writes no marker to the log that says where the log continues.
    SnapshotWithoutMarker,
    /// A compaction drops a key's live version if that version was written at the compact revision.
    CompactionDropsLive,
    /// A compaction also drops versions that were superseded just after the compact revision.
    CompactionOffByOne,
    /// Tombstones are freed before the versions that they deleted.
    TombstoneFreedEarly,
    /// A compaction at the revision of a tombstone drops the tombstone, too.
    TombstoneCompacted,
    /// A watcher that has caught up with the history misses a revision.
    WatchSkipsAtSync,
    /// A watcher that is behind the compact revision continues after that revision instead of being
    /// canceled.
    WatchSkipsCompacted,
    /// A progress notification overtakes events that are not sent yet.
    ProgressAheadOfEvents,
    /// Followers expire leases by their own clocks.
    LeaseEndedByFollower,
    /// A new leader keeps the expiry times that it counted as a follower.
    LeaseNotRenewedByLeader,
    /// A keep-alive is answered without confirming this member's leadership.
    LeaseRenewedUnconfirmed,
    /// A key that moves to another lease stays attached to the previous lease, too.
    LeaseKeepsKeys,
    /// A learner votes and counts for the quorum.
    LearnerInQuorum,
    /// A removed member still counts for the quorum.
    RemovedMemberInQuorum,
    /// The permissions of users stay the same when a role changes.
    PermissionsKept,
    /// A forwarded write is reported as failed after each election, although the former leader
    /// passes the write on.
    FailedWritePassedOn,
}

#[cfg(feature = "fault-injection")]
impl InjectedFault {
    /// All faults.
    pub const ALL: &[Self] = &[
        Self::AcknowledgedBeforeSync,
        Self::AnsweredBeforeWritten,
        Self::HardStateNotWritten,
        Self::ReadContextReused,
        Self::ReadUnconfirmed,
        Self::ReadNotAwaited,
        Self::AppliedOutOfOrder,
        Self::CheckpointAhead,
        Self::SnapshotWithoutIndex,
        Self::SnapshotWithoutMarker,
        Self::CompactionDropsLive,
        Self::CompactionOffByOne,
        Self::TombstoneFreedEarly,
        Self::TombstoneCompacted,
        Self::WatchSkipsAtSync,
        Self::WatchSkipsCompacted,
        Self::ProgressAheadOfEvents,
        Self::LeaseEndedByFollower,
        Self::LeaseNotRenewedByLeader,
        Self::LeaseRenewedUnconfirmed,
        Self::LeaseKeepsKeys,
        Self::LearnerInQuorum,
        Self::RemovedMemberInQuorum,
        Self::PermissionsKept,
        Self::FailedWritePassedOn,
    ];
}

#[cfg(feature = "fault-injection")]
mod switch {
    use std::cell::Cell;

    use super::InjectedFault;

    thread_local! {
        static INJECTED: Cell<Option<InjectedFault>> = const { Cell::new(None) };
    }

    /// Injects this fault, and no other, into the members that run on this thread.
    pub fn inject_fault(fault: Option<InjectedFault>) {
        INJECTED.set(fault);
    }

    /// Whether the members on this thread have this fault.
    pub fn is_injected(fault: InjectedFault) -> bool {
        INJECTED.get() == Some(fault)
    }
}

#[cfg(feature = "fault-injection")]
pub use switch::{inject_fault, is_injected};

/// Whether members have this fault: never in this build.
#[cfg(not(feature = "fault-injection"))]
pub const fn is_injected(_: InjectedFault) -> bool {
    false
}
