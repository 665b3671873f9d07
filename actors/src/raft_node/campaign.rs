//! Decides whether this member may campaign. Every campaign begins with [`may_campaign`].
//!
//! The modules `elections` and `failover` decide when there is a [`Reason`] to campaign. This
//! module decides whether the campaign is then allowed.

use raft::Raft;

use super::log_store::LogStore;
use super::tick::Ticks;
use super::typed::TypedRaft;
use super::voters::is_only_voter;

/// A quarantined member (one whose data may be wrong) campaigns only after this many election
/// timeouts without a leader. The delay lets another member win the election first.
const QUARANTINE_DELAY_TIMEOUTS: u64 = 3;

/// The event that prompts a member to start an election.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// The member's process has started.
    Start,
    /// The member's election timeout has passed.
    Timeout,
    /// A membership change has left the member as the only voter.
    OnlyVoter,
    /// The leader's process has ended, and this member is the next follower to campaign; see
    /// `failover`.
    LeaderGone,
    /// The leader has sent `MsgTimeoutNow` to transfer its leadership.
    Transfer,
}

/// Conditions that can prevent this member from campaigning. raft-rs does not track them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    pub(super) is_installing_snapshot: bool,
    /// Whether a slow disk stops the election timer; see `slow_disks`.
    pub(super) is_timer_stopped: bool,
    /// How long this member has had no leader. `None` unless the member is quarantined.
    pub(super) quarantined_leaderless: Option<Ticks>,
}

/// Whether this member may start an election now, for the given `reason`.
pub(super) fn may_campaign(raft: &Raft<LogStore>, health: Health, reason: Reason) -> bool {
    let log = &raft.raft_log;
    let timeout = raft.timeout_ticks();
    let is_alone = is_only_voter(raft);
    // raft panics if a member becomes leader before its whole log is on disk. The only voter of a
    // cluster becomes leader as soon as it campaigns, so it must wait for its disk first.
    let would_panic =
        health.is_installing_snapshot || (is_alone && log.persisted < log.last_index());
    // A quarantined member gives the other members time to win the election.
    let is_within_delay = |leaderless: Ticks| leaderless < QUARANTINE_DELAY_TIMEOUTS * timeout;
    let waits_for_others = !is_alone && health.quarantined_leaderless.is_some_and(is_within_delay);
    if would_panic || waits_for_others {
        return false;
    }
    match reason {
        Reason::Start => is_alone,
        Reason::OnlyVoter => is_alone && log.applied == log.committed,
        Reason::LeaderGone => raft.promotable() && !health.is_timer_stopped,
        // No check for a learner is needed here, because raft itself ignores a learner's campaign.
        Reason::Timeout | Reason::Transfer => true,
    }
}
