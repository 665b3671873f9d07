//! Faults that tests inject to check that the simulator finds them.
//!
//! Without the feature `fault-injection`, [`is_injected`] always returns false, and the compiler
//! removes the faulty code. With the feature, each thread can have one injected fault at a time.

/// A deliberate bug that a test can switch on. Each of these bugs has occurred in comparable
/// databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InjectedFault {
    /// The WAL acknowledges a group of writes before its fsync. The group is synced only later,
    /// together with the next group.
    AcknowledgedBeforeSync,
    /// A follower acknowledges entries and grants votes before they are in the WAL.
    AnsweredBeforeWritten,
    /// A change of the hard state, such as a vote, is not written unless it comes with log entries.
    HardStateNotWritten,
    /// All ReadIndex requests of a process use the same request context.
    ReadContextReused,
    /// A leader answers its own reads without confirming its leadership.
    ReadUnconfirmed,
    /// A linearizable read does not wait until the applied index has reached the read index.
    ReadNotAwaited,
    /// When several batches are applied together, the first two operations are swapped.
    AppliedOutOfOrder,
    /// A checkpoint records a raft index that is one higher than the last entry it covers.
    CheckpointAhead,
    /// An installed snapshot leaves the applied index unchanged.
    SnapshotWithoutIndex,
    /// After a snapshot is installed, the WAL gets no marker that says at which index the log
    /// continues.
    SnapshotWithoutMarker,
    /// A compaction drops a key's live version if that version was written at the compact revision.
    CompactionDropsLive,
    /// A compaction also drops versions that were superseded just after the compact revision.
    CompactionOffByOne,
    /// Tombstones are freed before the versions that they deleted.
    TombstoneFreedEarly,
    /// A compaction at the revision of a tombstone drops the tombstone, too.
    TombstoneCompacted,
    /// A watcher skips a revision at the moment when it catches up with the newest revision.
    WatchSkipsAtSync,
    /// A watcher that is behind the compact revision continues after that revision instead of being
    /// canceled.
    WatchSkipsCompacted,
    /// A watch progress notification reports a revision whose events have not been sent yet.
    ProgressAheadOfEvents,
    /// Followers expire leases by their own clocks.
    LeaseEndedByFollower,
    /// A new leader does not renew the leases, and keeps the expiry times that it computed as a
    /// follower.
    LeaseNotRenewedByLeader,
    /// A keep-alive is answered without confirming this member's leadership.
    LeaseRenewedUnconfirmed,
    /// A key that moves to another lease stays attached to the previous lease, too.
    LeaseKeepsKeys,
    /// A learner votes and counts for the quorum.
    LearnerInQuorum,
    /// A removed member still counts for the quorum.
    RemovedMemberInQuorum,
    /// Users keep their cached permissions after a role has changed.
    PermissionsKept,
    /// After an election, a member reports a write as failed that it forwarded to the old leader.
    /// But the old leader passes the write on to the new leader, so it can still be committed.
    FailedWritePassedOn,
    /// A candidate ignores the votes that arrive after its election timeout.
    LateVotesIgnored,
    /// A leader with a slow disk gives way, even if the other disks are just as slow.
    HandoverToSlowDisks,
    /// An only voter sends entries and heartbeats before its term is synced.
    TermNotSynced,
    /// A member that has led its term still counts a late vote for that term.
    LateVoteAfterLeading,
    /// A leader answers a follower's read index request without heartbeats, even if the two are no
    /// quorum.
    ReadIndexWithoutQuorum,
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
        Self::LateVotesIgnored,
        Self::HandoverToSlowDisks,
        Self::TermNotSynced,
        Self::LateVoteAfterLeading,
        Self::ReadIndexWithoutQuorum,
    ];
}

#[cfg(feature = "fault-injection")]
mod switch {
    use std::cell::Cell;

    use super::InjectedFault;

    thread_local! {
        static INJECTED: Cell<Option<InjectedFault>> = const { Cell::new(None) };
    }

    /// Injects `fault` into all members that run on this thread, replacing any earlier fault.
    /// `None` removes the fault.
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

/// Always false, because this build lacks the feature `fault-injection`.
#[cfg(not(feature = "fault-injection"))]
pub const fn is_injected(_: InjectedFault) -> bool {
    false
}
