//! Decides whether this member may campaign. Every campaign begins with [`may_campaign`].
//!
//! `elections` and `failover` only determine when a [`Reason`] to campaign arises.

use raft::Raft;

use super::log_store::LogStore;
use super::tick::Ticks;
use super::typed::TypedRaft;
use super::voters::is_only_voter;

/// Number of election timeouts for which a quarantined member leaves the election to the others.
const PATIENCE_TIMEOUTS: u64 = 3;

/// Why a member would campaign now.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// The member's process has started.
    Start,
    /// The member's election timeout has passed.
    Timeout,
    /// A membership change has left the member as the only voter.
    OnlyVoter,
    /// The leader's process has ended, and it is this member's turn.
    LeaderGone,
    /// The leader has sent `MsgTimeoutNow` to transfer its leadership.
    Transfer,
}

/// The state of a member that raft does not know.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    pub(super) is_installing_snapshot: bool,
    /// The age of the oldest append that is not durable.
    pub(super) disk_lag: Ticks,
    /// The time without a leader, if the member is quarantined.
    pub(super) quarantined_leaderless: Option<Ticks>,
}

pub(super) fn may_campaign(raft: &Raft<LogStore>, health: Health, reason: Reason) -> bool {
    let log = &raft.raft_log;
    let timeout = raft.timeout_ticks();
    let is_alone = is_only_voter(raft);
    // The only voter wins at once, and raft requires a new leader to have stored its whole log.
    let would_panic =
        health.is_installing_snapshot || (is_alone && log.persisted < log.last_index());
    let is_disk_stalled = health.disk_lag >= timeout;
    let is_early = |leaderless: Ticks| leaderless < PATIENCE_TIMEOUTS * timeout;
    let waits_for_others = !is_alone && health.quarantined_leaderless.is_some_and(is_early);
    if would_panic || is_disk_stalled || waits_for_others {
        return false;
    }
    match reason {
        Reason::Start => is_alone,
        Reason::OnlyVoter => is_alone && log.applied == log.committed,
        Reason::LeaderGone => raft.promotable(),
        // raft itself refuses these campaigns if the member is a learner.
        Reason::Timeout | Reason::Transfer => true,
    }
}
