//! The early election after a leader's process has ended.
//!
//! When PeerTransport reports the leader as gone, a follower *forgets* that leader. It then answers
//! vote requests, which it ignores while it has a leader. The followers campaign in turns, the first at
//! once.
//!
//! The signal may be false, so it changes nothing else. A campaign begins with a pre-vote, which raises no
//! term, and wins only if a majority has forgotten the leader too. The next heartbeat makes the member a
//! follower again. If the early election fails, the election timeout passes as if it had not been tried.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft::eraftpb::Message;
use raft::{INVALID_ID, Raft, RawNode, StateRole};

use super::campaign::{Health, Reason, may_campaign};
use super::internals;
use super::log_store::LogStore;
use super::voters::{rank, voters};

/// Ticks between two turns. The first tick may come at once.
const TURN_TICKS: u64 = 2;
/// Ticks for which an ignored pre-vote request is kept.
const KEPT_TICKS: u64 = 3;

#[derive(Clone, Copy, Debug)]
struct Forgotten {
    leader: u64,
    term: u64,
    /// Tick of this member's turn; `None` once it has campaigned, or left the election to another one.
    campaign_at: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Failover {
    forgotten: Option<Forgotten>,
    /// The tick by which the last forgotten leader would have timed out.
    timeout_at: u64,
    /// Ignored pre-vote requests by sender, with their ticks. Their senders may have noticed the end of
    /// the leader a moment before this member.
    kept: BTreeMap<u64, (Message, u64)>,
}

impl Failover {
    /// Forgets `peer` if it is the leader. Returns whether it was.
    pub(super) fn forget(
        &mut self,
        node: &mut RawNode<LogStore>,
        peer: u64,
        connected_since: &BTreeMap<u64, u64>,
        now: u64,
    ) -> bool {
        let raft = &node.raft;
        if !raft.pre_vote || raft.state != StateRole::Follower || raft.leader_id != peer {
            return false;
        }
        tracing::info!(leader = format!("{peer:x}"), "the leader refuses connections");
        let own_rank = rank(raft, raft.id, peer);
        let is_before = |id: &u64| {
            *id != peer && connected_since.contains_key(id) && rank(raft, *id, peer) < own_rank
        };
        let turn = voters(raft).into_iter().filter(is_before).count() as u64;
        let campaign_at = raft.promotable().then_some(now + turn * TURN_TICKS);
        self.forgotten = Some(Forgotten { leader: peer, term: raft.term, campaign_at });
        self.timeout_at = now + raft.election_timeout() as u64;
        internals::forget_leader(node);
        for (request, since) in std::mem::take(&mut self.kept).into_values() {
            if now <= since + KEPT_TICKS {
                self.step_pre_vote(node, request, now);
            }
        }
        true
    }

    /// The forgotten leader, while there is neither a leader nor a new term.
    pub(super) fn forgotten_leader(&self, raft: &Raft<LogStore>) -> Option<u64> {
        let is_current = |it: &Forgotten| it.term == raft.term && raft.leader_id == INVALID_ID;
        self.forgotten.filter(is_current).map(|forgotten| forgotten.leader)
    }

    /// Whether an election at this tick was earlier than the election timeout would have allowed.
    pub(super) fn is_early(&self, elected_at: u64) -> bool {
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
        now: u64,
    ) {
        if self.forgotten_leader(&node.raft).is_none() {
            return self.give_up();
        }
        let Some(Forgotten { campaign_at, .. }) = &mut self.forgotten else { return };
        if campaign_at.is_some_and(|at| at <= now)
            && may_campaign(&node.raft, health, Reason::LeaderGone)
        {
            let _ = node.campaign();
            // raft refuses while a committed membership change is not applied.
            *campaign_at = (node.raft.state == StateRole::Follower).then_some(now + 1);
        }
    }

    /// Passes a pre-vote request to raft. Of two rivals only one goes on, so that they split no vote.
    pub(super) fn step_pre_vote(
        &mut self,
        node: &mut RawNode<LogStore>,
        request: Message,
        now: u64,
    ) {
        let raft = &node.raft;
        if raft.leader_id != INVALID_ID && raft.prs().get(request.from).is_some() {
            self.kept.insert(request.from, (request.clone(), now));
        }
        let is_rival = self.forgotten_leader(raft).is_some() && request.term > raft.term;
        if let Some(forgotten) = self.forgotten.as_mut().filter(|_| is_rival) {
            let own_log = (raft.raft_log.last_term(), raft.raft_log.last_index());
            let rival_log = (request.log_term, request.index);
            let priority =
                |log: (u64, u64), id: u64| (log, Reverse(rank(raft, id, forgotten.leader)));
            if raft.state == StateRole::Follower {
                // A rival with a shorter log may lose, so its turn passes to this member.
                forgotten.campaign_at =
                    forgotten.campaign_at.and((rival_log < own_log).then_some(now));
            } else if priority(rival_log, request.from) > priority(own_log, raft.id) {
                let elapsed = raft.election_elapsed;
                internals::step_down(node);
                internals::advance_election_timer(node, elapsed);
            }
        }
        // Ignore step errors: the election times out.
        let _ = node.step(request);
    }
}
