//! Decides whether this member may campaign. Every campaign begins with [`may_campaign`].
//!
//! `elections` and `failover` only keep the time at which a [`Reason`] arises.

use raft::Raft;

use super::log_store::LogStore;
use super::voters::is_only_voter;

/// Election timeouts for which a quarantined member leaves the election to the other members.
const PATIENCE_TIMEOUTS: u64 = 3;

/// Why a member would campaign now.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// Its process starts.
    Start,
    /// Its election timeout passes.
    Timeout,
    /// A membership change has left it as the only voter.
    OnlyVoter,
    /// The leader's process has ended, and it is this member's turn.
    LeaderGone,
    /// The leader has ordered the campaign.
    Transfer,
}

/// The state of a member that raft does not know.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    pub(super) is_installing_snapshot: bool,
    /// The age of the oldest append that is not durable.
    pub(super) disk_lag_ticks: u64,
    /// The time without a leader, if the member is quarantined.
    pub(super) quarantined_leaderless_ticks: Option<u64>,
}

pub(super) fn may_campaign(raft: &Raft<LogStore>, health: Health, reason: Reason) -> bool {
    let log = &raft.raft_log;
    let timeout_ticks = raft.election_timeout() as u64;
    let is_alone = is_only_voter(raft);
    // The only voter wins at once, and raft requires a new leader to have stored its whole log.
    let would_panic = health.is_installing_snapshot || is_alone && log.persisted < log.last_index();
    let is_disk_stalled = health.disk_lag_ticks >= timeout_ticks;
    let is_early = |ticks: u64| ticks < PATIENCE_TIMEOUTS * timeout_ticks;
    let waits_for_others = !is_alone && health.quarantined_leaderless_ticks.is_some_and(is_early);
    if would_panic || is_disk_stalled || waits_for_others {
        return false;
    }
    match reason {
        Reason::Start => is_alone,
        Reason::OnlyVoter => is_alone && log.applied == log.committed,
        Reason::LeaderGone => raft.promotable(),
        // Raft itself refuses these campaigns of a learner.
        Reason::Timeout | Reason::Transfer => true,
    }
}
