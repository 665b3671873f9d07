//! Elections and leadership transfers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::Message;
use raft::{Raft, RawNode, StateRole};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::oneshot;

use super::campaign::{Health, Reason, may_campaign};
use super::failover::Failover;
use super::internals;
use super::log_store::LogStore;
use super::settings::RaftSettings;
use super::voters::{is_only_voter, rank, voters};
use crate::framework::Error;

/// A replica reports no leader after this many election timeouts of silence. By then each voter has campaigned.
const REPLICA_SILENCE_TIMEOUTS: usize = 2;

/// A requested leadership transfer without an outcome.
#[derive(Debug)]
struct Transfer {
    /// The new leader's id; 0 for any other member.
    to: u64,
    /// Tick at which it fails.
    deadline: u64,
    reply: oneshot::Sender<Result<(), Error>>,
}

#[derive(Debug)]
pub(super) struct Elections {
    seed: u64,
    serves_as_learner: bool,
    /// Tick at which the last known leader was elected.
    pub(super) elected_at: u64,
    /// Number of times that this member's election timeout has passed.
    timeouts: u64,
    /// The first election was brought forward, or need not be.
    is_first_advanced: bool,
    /// This member has become the only voter and has to campaign.
    pub(super) must_campaign: bool,
    /// A `MsgTimeoutNow` that raft could not follow yet, with the tick of its arrival.
    timeout_now: Option<(Message, u64)>,
    transfers: Vec<Transfer>,
    pub(super) failover: Failover,
}

impl Elections {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            seed: settings.seed,
            serves_as_learner: settings.serves_as_learner,
            elected_at: 0,
            timeouts: 0,
            is_first_advanced: !settings.campaign_at_once,
            must_campaign: false,
            timeout_now: None,
            transfers: Vec::new(),
            failover: Failover::default(),
        }
    }

    /// Advances raft's clock by one tick.
    pub(super) fn tick(&mut self, node: &mut RawNode<LogStore>, health: Health) {
        if node.raft.state == StateRole::Leader {
            node.tick();
            return;
        }
        if !may_campaign(&node.raft, health, Reason::Timeout) {
            // Time goes on, so that this member may vote for others.
            return internals::advance_election_timer(node, node.raft.election_elapsed + 1);
        }
        let timeout = self.election_timeout(&node.raft);
        if internals::tick_with_timeout(node, timeout) {
            self.timeouts += 1;
            self.failover.give_up();
        }
    }

    /// The leader that clients are told of. A forgotten one stays until it is replaced or has timed out, so that
    /// a false signal fails no health check and ends no watch.
    pub(super) fn presumed_leader(&self, raft: &Raft<LogStore>) -> u64 {
        // Only a campaign ends raft's belief in a leader, and a learner never campaigns.
        let is_silent = raft.election_elapsed >= REPLICA_SILENCE_TIMEOUTS * raft.election_timeout();
        if self.serves_as_learner && !raft.promotable() && is_silent {
            return raft::INVALID_ID;
        }
        self.failover.forgotten_leader(raft).unwrap_or(raft.leader_id)
    }

    /// The election timeout in ticks, from one to two of the configured ones. It replaces raft's
    /// own, which comes from the process's random numbers: a simulation must be reproducible.
    ///
    /// Voters that lose their leader take turns, so that they neither wait for long nor split
    /// the vote. After an election without a winner the timeout is random.
    fn election_timeout(&self, raft: &Raft<LogStore>) -> usize {
        let ticks = raft.election_timeout();
        let leader = self.presumed_leader(raft);
        if leader != raft::INVALID_ID || self.timeouts == 0 {
            return ticks + turn(raft, leader);
        }
        let seed = [self.seed, raft.id, raft.term]
            .into_iter()
            .fold(self.timeouts, |seed, part| seed.rotate_left(17) ^ part);
        ticks + StdRng::seed_from_u64(seed).random_range(0..ticks)
    }

    /// Brings the first election of a starting cluster forward once this member is connected to
    /// a majority. Two ticks are left to hear from a leader.
    pub(super) fn advance_first(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<u64, u64>,
    ) {
        let raft = &node.raft;
        self.is_first_advanced |= raft.leader_id != raft::INVALID_ID || self.timeouts > 0;
        if self.is_first_advanced {
            return;
        }
        let voters = voters(raft);
        let connected = voters.iter().filter(|id| connected_since.contains_key(id)).count();
        if connected > 0 && 2 * (connected + 1) > voters.len() {
            self.is_first_advanced = true;
            let elapsed = raft.election_timeout().saturating_sub(2);
            internals::advance_election_timer(node, elapsed);
        }
    }

    /// Campaigns if this member has become the only voter and has applied its log.
    pub(super) fn campaign_if_only_voter(&mut self, node: &mut RawNode<LogStore>, health: Health) {
        if !self.must_campaign {
            return;
        }
        let raft = &node.raft;
        if raft.state == StateRole::Leader || !is_only_voter(raft) {
            self.must_campaign = false;
        } else if may_campaign(raft, health, Reason::OnlyVoter) {
            self.must_campaign = false;
            let _ = node.campaign();
        }
    }

    /// Handles the leader's order to campaign at once. raft does not campaign while a membership
    /// change is committed and not applied, and a removed leader sends the order together with
    /// its removal: the order is kept until that is applied. `since` is the tick of its arrival.
    pub(super) fn step_timeout_now(
        &mut self,
        node: &mut RawNode<LogStore>,
        order: Message,
        since: u64,
    ) {
        // Ignore step errors: the leader's transfer times out.
        let _ = node.step(order.clone());
        let raft = &node.raft;
        let is_waiting =
            raft.state == StateRole::Follower && raft.promotable() && raft.term == order.term;
        self.timeout_now = is_waiting.then_some((order, since));
    }

    /// Tries a kept order to campaign again, unless it is too old.
    pub(super) fn retry_timeout_now(
        &mut self,
        node: &mut RawNode<LogStore>,
        health: Health,
        now: u64,
    ) {
        let Some((order, since)) = self.timeout_now.take() else { return };
        let is_recent = now < since + node.raft.election_timeout() as u64;
        if is_recent
            && order.term == node.raft.term
            && may_campaign(&node.raft, health, Reason::Transfer)
        {
            self.step_timeout_now(node, order, since);
        }
    }

    /// Transfers the leadership to a member, or to the most up-to-date voter if `to` is 0.
    pub(super) fn transfer(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<u64, u64>,
        to: u64,
        reply: oneshot::Sender<Result<(), Error>>,
        now: u64,
    ) {
        let target = match transfer_target(&node.raft, connected_since, to) {
            Ok(Some(target)) => target,
            outcome => {
                // The client may be gone; ignore the error.
                let _ = reply.send(outcome.map(|_| ()));
                return;
            }
        };
        node.transfer_leader(target);
        let deadline = now + 2 * node.raft.election_timeout() as u64;
        self.transfers.push(Transfer { to, deadline, reply });
    }

    /// Chooses another successor if any will do, and the connection to the chosen one is lost.
    pub(super) fn redirect_transfer(
        &self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<u64, u64>,
    ) {
        let is_lost =
            node.raft.lead_transferee.is_some_and(|to| !connected_since.contains_key(&to));
        if is_lost && self.transfers.iter().any(|transfer| transfer.to == raft::INVALID_ID) {
            match best_successor(&node.raft, connected_since) {
                Some(successor) => node.transfer_leader(successor),
                None => internals::abort_transfer(node),
            }
        }
    }

    /// Answers the transfers that have an outcome.
    pub(super) fn answer_transfers(&mut self, raft: &Raft<LogStore>, now: u64) {
        let leader = raft.leader_id;
        let has_other_leader = leader != raft::INVALID_ID && leader != raft.id;
        let is_aborted = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        for transfer in std::mem::take(&mut self.transfers) {
            let outcome = if leader == transfer.to || (transfer.to == 0 && has_other_leader) {
                Ok(())
            } else if is_aborted || now >= transfer.deadline {
                Err(Error::TimeoutLeaderTransfer)
            } else {
                self.transfers.push(transfer);
                continue;
            };
            let _ = transfer.reply.send(outcome);
        }
    }

    /// The error for a request that has waited since tick `since` and timed out. Tells a lost
    /// leader and a lost connection apart, as etcd does.
    pub(super) fn timeout_error(
        &self,
        raft: &Raft<LogStore>,
        connected_since: &BTreeMap<u64, u64>,
        since: u64,
    ) -> Error {
        let lost_at = self.elected_at.saturating_sub(2 * raft.election_timeout() as u64);
        if (lost_at..self.elected_at).contains(&since) {
            return Error::TimeoutLeaderFailed;
        }
        let was_connected = |id: u64| connected_since.get(&id).is_some_and(|at| *at <= since);
        let is_connected = match raft.leader_id {
            raft::INVALID_ID => true,
            leader if leader == raft.id => {
                let voters = voters(raft);
                let connected =
                    voters.iter().filter(|id| **id == leader || was_connected(**id)).count();
                2 * connected > voters.len()
            }
            leader => was_connected(leader),
        };
        if is_connected { Error::Timeout } else { Error::TimeoutConnectionLost }
    }
}

/// The new leader that a transfer asks for; `None` when this member already is.
fn transfer_target(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<u64, u64>,
    to: u64,
) -> Result<Option<u64>, Error> {
    if raft.state != StateRole::Leader {
        return Err(Error::NotLeader);
    }
    if to == raft.id {
        return Ok(None);
    }
    if to == raft::INVALID_ID {
        return best_successor(raft, connected_since).map(Some).ok_or(Error::Unhealthy);
    }
    voters(raft).contains(&to).then_some(Some(to)).ok_or(Error::BadLeaderTransferee)
}

/// The most up-to-date of the other voters that are connected.
pub(super) fn best_successor(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<u64, u64>,
) -> Option<u64> {
    successors(raft, connected_since).first().copied()
}

/// The other voters that are connected, the most up-to-date first.
pub(super) fn successors(raft: &Raft<LogStore>, connected_since: &BTreeMap<u64, u64>) -> Vec<u64> {
    let others = voters(raft).into_iter().filter(|id| *id != raft.id);
    let reachable = others.filter_map(|id| {
        let progress = raft.prs().get(id)?;
        connected_since
            .contains_key(&id)
            .then_some((Reverse((progress.recent_active, progress.matched)), id))
    });
    BTreeSet::from_iter(reachable).into_iter().map(|(_, id)| id).collect()
}

/// Steps down after this leader was removed or has lost its vote: raft leaves that to its user. Returns
/// messages that have to be sent as a leader's, without waiting for the disk.
pub(super) fn step_down_after_removal(
    node: &mut RawNode<LogStore>,
    connected_since: &BTreeMap<u64, u64>,
) -> Vec<Message> {
    tracing::info!("stepping down: this member was removed or has no vote any more");
    // The only voter campaigns by itself. On this order it might do so before it knows of the removal,
    // and then ignore the heartbeats that tell it.
    let has_rivals = voters(&node.raft).len() > 1;
    if let Some(successor) = best_successor(&node.raft, connected_since).filter(|_| has_rivals) {
        internals::order_campaign(node, successor);
    }
    let messages = std::mem::take(internals::unsent_messages(node));
    internals::step_down(node);
    messages
}

/// Ticks that this member lets pass for others to campaign first; the order changes with the
/// term. It is at least one: peers that heard from the leader a little later still ignore vote
/// requests.
fn turn(raft: &Raft<LogStore>, leader: u64) -> usize {
    let count = voters(raft).into_iter().filter(|id| *id != leader).count().max(1);
    let last = raft.election_timeout() - 1;
    (1 + rank(raft, raft.id, leader) * (last / count).max(1)).min(last)
}
