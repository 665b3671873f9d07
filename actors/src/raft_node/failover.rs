//! Holds an *early election* when the leader's process has ended, instead of waiting for the
//! election timeout.
//!
//! When PeerTransport reports that the leader is gone, a follower *forgets* the leader: it clears
//! raft's leader id. This lets the follower vote at once, because raft ignores vote requests only
//! while it has a leader. The first follower then campaigns immediately, and the other followers
//! campaign one after another.
//!
//! PeerTransport's report may be wrong, so forgetting a leader must be harmless. A campaign begins
//! with a pre-vote, which does not raise the term, and which succeeds only if a majority has
//! forgotten the leader too. If the leader is still alive, its next heartbeat makes the member its
//! follower again. If the early election fails, the election timeout still expires at its usual
//! time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use castd_storage::{MemberId, Term};
use raft::eraftpb::Message;
use raft::{Raft, RawNode, StateRole};

use super::campaign::{Health, Reason, may_campaign};
use super::internals;
use super::log_store::LogStore;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::voters::{rank, voters};

/// The interval between the campaigns of successive followers. One tick would be too short, because
/// a follower's next tick may be due immediately.
const CAMPAIGN_INTERVAL_TICKS: Ticks = Ticks::new(2);
/// How long to keep a pre-vote request that raft ignored because this member had a leader. If the
/// leader is reported as gone within this time, the request is passed to raft again.
const KEPT_TICKS: Ticks = Ticks::new(3);

/// A leader that PeerTransport has reported as gone.
#[derive(Clone, Copy, Debug)]
struct Forgotten {
    leader: MemberId,
    term: Term,
    /// The tick at which this member campaigns. `None` if it is a learner, has campaigned already,
    /// or has left the election to another member.
    campaign_at: Option<Tick>,
}

/// A pre-vote request that raft ignored because this member still had a leader.
#[derive(Debug)]
struct KeptRequest {
    request: Message,
    /// The tick at which the request arrived.
    since: Tick,
}

/// The state of an election that starts before the election timeout, because the leader's process
/// has ended.
#[derive(Debug, Default)]
pub(super) struct Failover {
    forgotten: Option<Forgotten>,
    /// The tick at which the last leader was reported as gone, plus one election timeout. An
    /// election before this tick counts as early.
    timeout_at: Tick,
    /// Pre-vote requests that raft ignored because this member had a leader, by sender. They are
    /// kept for a retry, because the sender may notice a moment earlier than this member that the
    /// leader is gone.
    kept: BTreeMap<MemberId, KeptRequest>,
}

impl Failover {
    /// Handles the report that `peer` is gone. If `peer` is this follower's leader, clears raft's
    /// leader, schedules this member's campaign, and returns true. Does nothing if pre-vote is
    /// disabled.
    pub(super) fn forget(
        &mut self,
        node: &mut RawNode<LogStore>,
        peer: MemberId,
        connected_since: &BTreeMap<MemberId, Tick>,
        now: Tick,
    ) -> bool {
        let raft = &node.raft;
        if !raft.pre_vote || raft.state != StateRole::Follower || raft.leader() != peer {
            return false;
        }
        tracing::info!(leader = %peer, "the leader refuses connections");
        let own_rank = rank(raft, raft.own_id(), peer);
        let campaigns_earlier = |id: &MemberId| {
            *id != peer && connected_since.contains_key(id) && rank(raft, *id, peer) < own_rank
        };
        let earlier_voters = voters(raft).into_iter().filter(campaigns_earlier).count() as u64;
        let campaign_at =
            raft.promotable().then_some(now + earlier_voters * CAMPAIGN_INTERVAL_TICKS);
        self.forgotten = Some(Forgotten { leader: peer, term: raft.current_term(), campaign_at });
        self.timeout_at = now + raft.timeout_ticks();
        internals::forget_leader(node);
        // Retry the pre-vote requests that raft has recently ignored. Now that raft has no leader,
        // it answers them.
        for KeptRequest { request, since } in std::mem::take(&mut self.kept).into_values() {
            if now <= since + KEPT_TICKS {
                self.step_pre_vote(node, request, now);
            }
        }
        true
    }

    /// The former leader that [`Self::forget`] has cleared from raft. `None` once this member has a
    /// leader again, or the term has changed.
    pub(super) fn forgotten_leader(&self, raft: &Raft<LogStore>) -> Option<MemberId> {
        let forgotten = self.forgotten?;
        let is_current = forgotten.term == raft.current_term() && raft.leader() == MemberId::NONE;
        is_current.then_some(forgotten.leader)
    }

    /// Whether `elected_at` is less than one election timeout after the last leader was reported as
    /// gone.
    pub(super) fn is_early(&self, elected_at: Tick) -> bool {
        elected_at < self.timeout_at
    }

    /// Cancels this member's scheduled campaign, and stops tracking the leader that is gone.
    pub(super) fn give_up(&mut self) {
        self.forgotten = None;
    }

    /// Starts the campaign that [`Self::forget`] has scheduled, once its time has come.
    pub(super) fn campaign_if_due(
        &mut self,
        node: &mut RawNode<LogStore>,
        health: Health,
        now: Tick,
    ) {
        if self.forgotten_leader(&node.raft).is_none() {
            self.give_up();
            return;
        }
        let Some(Forgotten { campaign_at, .. }) = &mut self.forgotten else { return };
        if campaign_at.is_some_and(|at| at <= now)
            && may_campaign(&node.raft, health, Reason::LeaderGone)
        {
            let _ = node.campaign();
            // raft refuses to campaign while a committed membership change is not applied. In that
            // case, try again at the next tick.
            let is_refused = node.raft.state == StateRole::Follower;
            *campaign_at = is_refused.then_some(now + Ticks::ONE);
        }
    }

    /// Passes a pre-vote request to raft. After the leader is gone, the sender and this member may
    /// be rivals that both want to campaign. One of the two then gives up its campaign, which
    /// avoids a split vote.
    pub(super) fn step_pre_vote(
        &mut self,
        node: &mut RawNode<LogStore>,
        request: Message,
        now: Tick,
    ) {
        let raft = &node.raft;
        let sender = MemberId::new(request.from);
        // raft ignores the request while this member has a leader. Keep a copy, so that `forget`
        // can retry the request if the leader turns out to be gone.
        if raft.leader() != MemberId::NONE && raft.progress(sender).is_some() {
            self.kept.insert(sender, KeptRequest { request: request.clone(), since: now });
        }
        let is_rival = self.forgotten_leader(raft).is_some() && request.term > raft.term;
        if is_rival && let Some(forgotten) = &mut self.forgotten {
            let own_log = (raft.raft_log.last_term(), raft.raft_log.last_index());
            let rival_log = (request.log_term, request.index);
            // The member with the more up-to-date log has priority. If the logs are equal, the
            // member with the lower rank has priority.
            let priority = |log, id| (log, Reverse(rank(raft, id, forgotten.leader)));
            if raft.state == StateRole::Follower {
                // This member is not campaigning. If the rival's log is behind this member's log,
                // the rival may lose, so this member moves its pending campaign forward to now.
                // Otherwise it leaves the election to the rival.
                let campaigns_now = forgotten.campaign_at.is_some() && rival_log < own_log;
                forgotten.campaign_at = campaigns_now.then_some(now);
            } else if priority(rival_log, sender) > priority(own_log, raft.own_id()) {
                // Give up this member's campaign. Stepping down resets the election timer, so
                // restore the timer afterwards.
                let elapsed = raft.elapsed_ticks();
                internals::step_down(node);
                internals::advance_election_timer(node, elapsed);
            }
        }
        // An error can be ignored: the sender campaigns again after its election timeout.
        let _ = node.step(request);
    }
}
