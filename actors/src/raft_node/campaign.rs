//! Decides whether this member may campaign. Every campaign begins with [`may_campaign`].
//!
//! The modules `elections` and `failover` decide when there is a [`Reason`] to campaign. This
//! module decides whether the campaign is then allowed.

use raft::Raft;

use super::log_store::LogStore;
use super::tick::Ticks;
use super::typed::TypedRaft;
use super::voters::is_only_voter;

/// A quarantined member campaigns only after this many election timeouts without a leader, so that
/// the other members can win the election first.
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
    /// The leader's process has ended, and it is this member's turn to campaign; see `failover`.
    LeaderGone,
    /// The leader has sent `MsgTimeoutNow` to transfer its leadership.
    Transfer,
}

/// Facts about this member that can forbid a campaign, and that raft-rs does not track.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    pub(super) is_installing_snapshot: bool,
    /// How long the oldest unfinished WAL append has been waiting for the disk.
    pub(super) disk_lag: Ticks,
    /// How long this member has had no leader. `None` unless the member is quarantined.
    pub(super) quarantined_leaderless: Option<Ticks>,
}

pub(super) fn may_campaign(raft: &Raft<LogStore>, health: Health, reason: Reason) -> bool {
    let log = &raft.raft_log;
    let timeout = raft.timeout_ticks();
    let is_alone = is_only_voter(raft);
    // raft panics if a member becomes leader before its whole log is on disk. The only voter of a
    // cluster becomes leader as soon as it campaigns, so it must wait for its disk first.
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
        // No check for a learner is needed here, because raft itself ignores a learner's campaign.
        Reason::Timeout | Reason::Transfer => true,
    }
}
