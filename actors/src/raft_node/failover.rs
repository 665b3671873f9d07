//! The early election after a leader's process has ended.
//!
//! When PeerTransport reports the leader as gone, a follower *forgets* that leader. The follower
//! then answers vote requests, which it ignores while it has a leader. The followers campaign in
//! turns, and the first follower campaigns at once.
//!
//! The report may be false, so it changes nothing else. A campaign begins with a pre-vote, which
//! raises no term, and wins only if a majority has forgotten the leader too. The next heartbeat
//! makes the member a follower again. If the early election fails, the election timeout passes at
//! its usual time.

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

/// The time between the turns of two followers. It is two ticks, because the first tick may come at
/// once.
const TURN_TICKS: Ticks = Ticks::new(2);
/// Ticks for which an ignored pre-vote request is kept.
const KEPT_TICKS: Ticks = Ticks::new(3);

/// A leader that PeerTransport has reported as gone.
#[derive(Clone, Copy, Debug)]
struct Forgotten {
    leader: MemberId,
    term: Term,
    /// The tick of this member's turn. `None` once it has campaigned, or has left the election to
    /// another member.
    campaign_at: Option<Tick>,
}

/// A pre-vote request that raft ignored because this member still had a leader.
#[derive(Debug)]
struct KeptRequest {
    request: Message,
    /// The tick at which the request arrived.
    since: Tick,
}

#[derive(Debug, Default)]
pub(super) struct Failover {
    forgotten: Option<Forgotten>,
    /// The tick by which the last forgotten leader would have timed out.
    timeout_at: Tick,
    /// Ignored pre-vote requests, by sender. A sender may have noticed that the leader is gone a
    /// moment before this member.
    kept: BTreeMap<MemberId, KeptRequest>,
}

impl Failover {
    /// Forgets `peer` if it is the leader. Returns whether it was the leader.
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
        let is_before = |id: &MemberId| {
            *id != peer && connected_since.contains_key(id) && rank(raft, *id, peer) < own_rank
        };
        let turn = voters(raft).into_iter().filter(is_before).count() as u64;
        let campaign_at = raft.promotable().then_some(now + turn * TURN_TICKS);
        self.forgotten = Some(Forgotten { leader: peer, term: raft.current_term(), campaign_at });
        self.timeout_at = now + raft.timeout_ticks();
        internals::forget_leader(node);
        for KeptRequest { request, since } in std::mem::take(&mut self.kept).into_values() {
            if now <= since + KEPT_TICKS {
                self.step_pre_vote(node, request, now);
            }
        }
        true
    }

    /// The forgotten leader, while there is neither a leader nor a new term.
    pub(super) fn forgotten_leader(&self, raft: &Raft<LogStore>) -> Option<MemberId> {
        let forgotten = self.forgotten?;
        let is_current = forgotten.term == raft.current_term() && raft.leader() == MemberId::NONE;
        is_current.then_some(forgotten.leader)
    }

    /// Whether an election at this tick was earlier than the election timeout would have allowed.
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
            // raft refuses while a committed membership change is not applied.
            let is_refused = node.raft.state == StateRole::Follower;
            *campaign_at = is_refused.then_some(now + Ticks::ONE);
        }
    }

    /// Passes a pre-vote request to raft. If the sender and this member compete in an early
    /// election, only one of them continues, which avoids a split vote.
    pub(super) fn step_pre_vote(
        &mut self,
        node: &mut RawNode<LogStore>,
        request: Message,
        now: Tick,
    ) {
        let raft = &node.raft;
        let sender = MemberId::new(request.from);
        if raft.leader() != MemberId::NONE && raft.progress(sender).is_some() {
            self.kept.insert(sender, KeptRequest { request: request.clone(), since: now });
        }
        let is_rival = self.forgotten_leader(raft).is_some() && request.term > raft.term;
        if is_rival && let Some(forgotten) = &mut self.forgotten {
            let own_log = (raft.raft_log.last_term(), raft.raft_log.last_index());
            let rival_log = (request.log_term, request.index);
            // The more up-to-date log wins, and between equal logs the earlier turn.
            let priority = |log, id| (log, Reverse(rank(raft, id, forgotten.leader)));
            if raft.state == StateRole::Follower {
                // A rival with a shorter log may lose, so its turn passes to this member.
                let takes_turn = forgotten.campaign_at.is_some() && rival_log < own_log;
                forgotten.campaign_at = takes_turn.then_some(now);
            } else if priority(rival_log, sender) > priority(own_log, raft.own_id()) {
                let elapsed = raft.elapsed_ticks();
                internals::step_down(node);
                internals::advance_election_timer(node, elapsed);
            }
        }
        // Ignore step errors: the election times out.
        let _ = node.step(request);
    }
}
