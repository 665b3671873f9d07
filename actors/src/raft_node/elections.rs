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
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::voters::{is_only_voter, rank, voters};
use crate::MemberId;
use crate::framework::Error;

/// A read replica reports no leader after this many election timeouts without a message from the
/// leader. By then each voter has campaigned.
const REPLICA_SILENCE_TIMEOUTS: u64 = 2;

/// A requested leadership transfer that is still pending.
#[derive(Debug)]
struct Transfer {
    /// The new leader's id; [`MemberId::NONE`] for any other member.
    to: MemberId,
    /// The tick at which the transfer times out.
    deadline: Tick,
    reply: oneshot::Sender<Result<(), Error>>,
}

/// A `MsgTimeoutNow`: the leader's order to campaign at once.
#[derive(Debug)]
struct TimeoutNow {
    order: Message,
    /// The tick at which the order arrived.
    since: Tick,
}

/// The state of this member's elections, and the leadership transfers that were requested from it.
#[derive(Debug)]
pub(super) struct Elections {
    seed: u64,
    serves_as_learner: bool,
    /// Tick at which the last known leader was elected.
    pub(super) elected_at: Tick,
    /// Number of times that this member's election timeout has passed.
    timeouts: u64,
    /// Whether [`Self::advance_first`] is done, or is not needed.
    is_first_advanced: bool,
    /// This member has become the only voter and has to campaign.
    pub(super) must_campaign: bool,
    /// An order to campaign that raft could not follow yet.
    timeout_now: Option<TimeoutNow>,
    transfers: Vec<Transfer>,
    pub(super) failover: Failover,
}

impl Elections {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            seed: settings.seed,
            serves_as_learner: settings.serves_as_learner,
            elected_at: Tick::START,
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
            // The election timer still advances, so that this member may vote for others.
            internals::advance_election_timer(node, node.raft.elapsed_ticks() + Ticks::ONE);
            return;
        }
        let timeout = self.election_timeout(&node.raft);
        if internals::tick_with_timeout(node, timeout) {
            self.timeouts += 1;
            self.failover.give_up();
        }
    }

    /// The leader that is reported to clients. A leader that `failover` has forgotten is reported
    /// until it is replaced or times out, so that a false alarm fails no health check and cancels
    /// no watch.
    pub(super) fn presumed_leader(&self, raft: &Raft<LogStore>) -> MemberId {
        // raft clears its leader only in a campaign, and a learner never campaigns.
        let is_silent = raft.elapsed_ticks() >= REPLICA_SILENCE_TIMEOUTS * raft.timeout_ticks();
        if self.serves_as_learner && !raft.promotable() && is_silent {
            return MemberId::NONE;
        }
        self.failover.forgotten_leader(raft).unwrap_or(raft.leader())
    }

    /// The next election timeout: between one and two times the configured timeout. It replaces
    /// raft's randomized timeout, which is not seeded and would make simulations irreproducible.
    ///
    /// Voters that lose their leader campaign in turns, which avoids both a long wait and a split
    /// vote. After an election without a winner, the timeout is random.
    fn election_timeout(&self, raft: &Raft<LogStore>) -> Ticks {
        let configured = raft.timeout_ticks();
        let leader = self.presumed_leader(raft);
        if leader != MemberId::NONE || self.timeouts == 0 {
            return configured + turn(raft, leader);
        }
        let mut seed = self.timeouts;
        for part in [self.seed, raft.id, raft.term] {
            seed = seed.rotate_left(17) ^ part;
        }
        let jitter = StdRng::seed_from_u64(seed).random_range(0..configured.to_raft());
        configured + Ticks::from_raft(jitter)
    }

    /// Brings the first election of a starting cluster forward once this member is connected to
    /// a majority. Two ticks are left to hear from a leader.
    pub(super) fn advance_first(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
    ) {
        let raft = &node.raft;
        self.is_first_advanced |= raft.leader() != MemberId::NONE || self.timeouts > 0;
        if self.is_first_advanced {
            return;
        }
        let voters = voters(raft);
        let connected = voters.iter().filter(|id| connected_since.contains_key(id)).count();
        if connected > 0 && 2 * (connected + 1) > voters.len() {
            self.is_first_advanced = true;
            let elapsed = raft.timeout_ticks().saturating_sub(Ticks::new(2));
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

    /// Handles a `MsgTimeoutNow` that arrived at tick `since`. raft does not campaign while a
    /// committed membership change is not applied, and a removed leader sends this order together
    /// with the commit of its removal. So the order is kept until the change is applied.
    pub(super) fn step_timeout_now(
        &mut self,
        node: &mut RawNode<LogStore>,
        order: Message,
        since: Tick,
    ) {
        // Ignore step errors: the leader's transfer times out.
        let _ = node.step(order.clone());
        let raft = &node.raft;
        let is_waiting =
            raft.state == StateRole::Follower && raft.promotable() && raft.term == order.term;
        self.timeout_now = is_waiting.then_some(TimeoutNow { order, since });
    }

    /// Retries a kept `MsgTimeoutNow`, unless it is an election timeout old.
    pub(super) fn retry_timeout_now(
        &mut self,
        node: &mut RawNode<LogStore>,
        health: Health,
        now: Tick,
    ) {
        let Some(TimeoutNow { order, since }) = self.timeout_now.take() else { return };
        let is_recent = now < since + node.raft.timeout_ticks();
        if is_recent
            && order.term == node.raft.term
            && may_campaign(&node.raft, health, Reason::Transfer)
        {
            self.step_timeout_now(node, order, since);
        }
    }

    /// Transfers the leadership to a member, or to the most up-to-date voter if `to` is
    /// [`MemberId::NONE`].
    pub(super) fn transfer(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
        to: MemberId,
        reply: oneshot::Sender<Result<(), Error>>,
        now: Tick,
    ) {
        let outcome = match transfer_target(&node.raft, connected_since, to) {
            Ok(target) if target != node.raft.own_id() => {
                node.transfer_leader(target.get());
                let deadline = now + 2 * node.raft.timeout_ticks();
                self.transfers.push(Transfer { to, deadline, reply });
                return;
            }
            // The target is this member, which leads already.
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        // The client may be gone; ignore the error.
        let _ = reply.send(outcome);
    }

    /// Chooses another successor if the chosen successor has disconnected and a pending transfer
    /// accepts any member.
    pub(super) fn redirect_transfer(
        &self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
    ) {
        let transferee = node.raft.lead_transferee.map(MemberId::new);
        let is_lost = transferee.is_some_and(|to| !connected_since.contains_key(&to));
        if is_lost && self.transfers.iter().any(|transfer| transfer.to == MemberId::NONE) {
            match best_successor(&node.raft, connected_since) {
                Some(successor) => node.transfer_leader(successor.get()),
                None => internals::abort_transfer(node),
            }
        }
    }

    /// Answers the transfers that have an outcome.
    pub(super) fn answer_transfers(&mut self, raft: &Raft<LogStore>, now: Tick) {
        let leader = raft.leader();
        let has_other_leader = leader != MemberId::NONE && leader != raft.own_id();
        let is_aborted = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        for transfer in std::mem::take(&mut self.transfers) {
            let accepts_any = transfer.to == MemberId::NONE;
            let outcome = if leader == transfer.to || (accepts_any && has_other_leader) {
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

    /// The error for a request that has waited since tick `since` and timed out. Distinguishes a
    /// failed leader from a lost connection, as etcd does.
    pub(super) fn timeout_error(
        &self,
        raft: &Raft<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
        since: Tick,
    ) -> Error {
        let lost_at = self.elected_at.saturating_sub(2 * raft.timeout_ticks());
        if (lost_at..self.elected_at).contains(&since) {
            return Error::TimeoutLeaderFailed;
        }
        let was_connected = |id: MemberId| connected_since.get(&id).is_some_and(|at| *at <= since);
        let is_connected = match raft.leader() {
            MemberId::NONE => true,
            leader if leader == raft.own_id() => {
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

/// The member that is to lead after a transfer to `to`. It may be this member.
fn transfer_target(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
    to: MemberId,
) -> Result<MemberId, Error> {
    if raft.state != StateRole::Leader {
        return Err(Error::NotLeader);
    }
    if to == MemberId::NONE {
        return best_successor(raft, connected_since).ok_or(Error::Unhealthy);
    }
    if to != raft.own_id() && !voters(raft).contains(&to) {
        return Err(Error::BadLeaderTransferee);
    }
    Ok(to)
}

/// The most up-to-date of the other voters that are connected.
pub(super) fn best_successor(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
) -> Option<MemberId> {
    successors(raft, connected_since).first().copied()
}

/// The other voters that are connected, the most up-to-date first.
pub(super) fn successors(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
) -> Vec<MemberId> {
    let mut ranked = BTreeSet::new();
    for id in voters(raft) {
        if id != raft.own_id()
            && connected_since.contains_key(&id)
            && let Some(progress) = raft.progress(id)
        {
            // Recently active voters come first, then longer logs, then lower ids.
            ranked.insert((Reverse((progress.recent_active, progress.matched)), id));
        }
    }
    ranked.into_iter().map(|(_, id)| id).collect()
}

/// Steps down after this leader was removed or demoted to a learner, which raft-rs leaves to its
/// caller. Returns the leader's last messages, which must be sent without waiting for the disk.
pub(super) fn step_down_after_removal(
    node: &mut RawNode<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
) -> Vec<Message> {
    tracing::info!("stepping down: this member was removed or has no vote any more");
    // A single remaining voter campaigns by itself. `MsgTimeoutNow` could make it campaign before
    // it knows of the removal, and it would then ignore the heartbeats that announce the removal.
    let has_rivals = voters(&node.raft).len() > 1;
    if has_rivals && let Some(successor) = best_successor(&node.raft, connected_since) {
        internals::order_campaign(node, successor);
    }
    let messages = std::mem::take(internals::unsent_messages(node));
    internals::step_down(node);
    messages
}

/// The delay that lets the voters of a lower rank campaign before this member. The ranks rotate
/// with the term. The delay is at least one tick, because peers that heard from the leader a little
/// later still ignore vote requests.
fn turn(raft: &Raft<LogStore>, leader: MemberId) -> Ticks {
    let candidates = voters(raft).into_iter().filter(|id| *id != leader).count().max(1);
    let longest = raft.election_timeout() - 1;
    let spacing = (longest / candidates).max(1);
    let delay = 1 + rank(raft, raft.own_id(), leader) * spacing;
    Ticks::from_raft(delay.min(longest))
}
