//! The early election after a leader's process has ended.
//!
//! When PeerTransport reports the leader as gone, a follower *forgets* that leader. A follower
//! ignores vote requests while it has a leader, so forgetting the leader lets it vote at once. The
//! followers then campaign one after another. The first in this order campaigns immediately.
//!
//! PeerTransport's report may be wrong, so forgetting a leader must be harmless. A campaign begins
//! with a pre-vote, which does not raise the term, and which succeeds only if a majority has
//! forgotten the leader too. If the leader is still alive, its next heartbeat makes the member its
//! follower again. If the early election fails, the election timeout still expires at its usual
//! time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft::eraftpb::Message;
use raft::{Raft, RawNode, StateRole};

use super::campaign::{Health, Reason, may_campaign};
use super::internals;
use super::log_store::LogStore;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::voters::{rank, voters};
use crate::{MemberId, Term};

/// The delay between one follower's campaign and the next follower's campaign. One tick would not
/// be enough, because the next tick may be due immediately.
const TURN_TICKS: Ticks = Ticks::new(2);
/// An ignored pre-vote request is passed to raft again if this member forgets its leader within
/// this time.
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

/// The state of the early election on this member.
#[derive(Debug, Default)]
pub(super) struct Failover {
    forgotten: Option<Forgotten>,
    /// One election timeout after this member last forgot a leader. An election before this tick
    /// counts as early.
    timeout_at: Tick,
    /// Pre-vote requests that raft ignored, by sender. They are kept because the sender may have
    /// noticed the leader's end a moment before this member does.
    kept: BTreeMap<MemberId, KeptRequest>,
}

impl Failover {
    /// If `peer` is this follower's leader, forgets it and schedules this member's campaign.
    /// Returns whether the leader was forgotten. Does nothing if pre-vote is disabled.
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
        let campaign_at = raft.promotable().then_some(now + earlier_voters * TURN_TICKS);
        self.forgotten = Some(Forgotten { leader: peer, term: raft.current_term(), campaign_at });
        self.timeout_at = now + raft.timeout_ticks();
        internals::forget_leader(node);
        // Without a leader, raft answers the pre-vote requests that it has recently ignored.
        for KeptRequest { request, since } in std::mem::take(&mut self.kept).into_values() {
            if now <= since + KEPT_TICKS {
                self.step_pre_vote(node, request, now);
            }
        }
        true
    }

    /// The leader that this member has forgotten. `None` once it has a leader again, or the term
    /// has changed.
    pub(super) fn forgotten_leader(&self, raft: &Raft<LogStore>) -> Option<MemberId> {
        let forgotten = self.forgotten?;
        let is_current = forgotten.term == raft.current_term() && raft.leader() == MemberId::NONE;
        is_current.then_some(forgotten.leader)
    }

    /// Whether an election at `elected_at` happened before the forgotten leader would have timed
    /// out.
    pub(super) fn is_early(&self, elected_at: Tick) -> bool {
        elected_at < self.timeout_at
    }

    /// Ends the early election.
    pub(super) fn give_up(&mut self) {
        self.forgotten = None;
    }

    /// Campaigns if it is this member's turn.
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

    /// Passes a pre-vote request to raft. In an early election, the sender and this member may both
    /// want to campaign. One of the two then gives up its campaign, which avoids a split vote.
    pub(super) fn step_pre_vote(
        &mut self,
        node: &mut RawNode<LogStore>,
        request: Message,
        now: Tick,
    ) {
        let raft = &node.raft;
        let sender = MemberId::new(request.from);
        // raft ignores the request while this member has a leader. Keep a copy for `forget`.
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
                let takes_turn = forgotten.campaign_at.is_some() && rival_log < own_log;
                forgotten.campaign_at = takes_turn.then_some(now);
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
