//! Elections and leadership transfers.

use std::collections::BTreeMap;

use castd_storage::{Error, MemberId};
use raft::eraftpb::Message;
use raft::{Raft, RawNode, StateRole};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use super::campaign::{Health, Reason, may_campaign};
use super::failover::Failover;
use super::handover::{self, Handover, successors};
use super::internals;
use super::log_store::LogStore;
use super::settings::RaftSettings;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::voters::{is_only_voter, rank, voters};

/// Number of election timeouts without a message from the leader, after which a read replica
/// reports that it has no leader. A read replica is a learner that serves clients. If the leader
/// has failed, every voter has started a campaign by then.
const REPLICA_SILENCE_TIMEOUTS: u64 = 2;

/// A requested leadership transfer that is still pending.
#[derive(Debug)]
struct Transfer {
    /// The requested new leader. [`MemberId::NONE`] means that any other member will do.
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

/// This member's election state, and its pending leadership transfers.
#[derive(Debug)]
pub(super) struct Elections {
    seed: u64,
    serves_as_learner: bool,
    request_timeout: Ticks,
    /// Tick at which the last known leader was elected.
    pub(super) elected_at: Tick,
    /// Number of times that this member's election timeout has passed.
    timeouts: u64,
    /// Whether the first election has already been sped up, or does not need to be. See
    /// [`Self::hasten_first_election`].
    is_hastening_done: bool,
    /// Set when this member has become the only voter, and therefore has to campaign.
    pub(super) must_campaign: bool,
    /// A `MsgTimeoutNow` that did not start a campaign yet, and is kept for a retry.
    timeout_now: Option<TimeoutNow>,
    transfers: Vec<Transfer>,
    pub(super) failover: Failover,
}

impl Elections {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            seed: settings.seed,
            serves_as_learner: settings.serves_as_learner,
            request_timeout: settings.request_timeout_ticks,
            elected_at: Tick::START,
            timeouts: 0,
            is_hastening_done: !settings.campaign_at_once,
            must_campaign: false,
            timeout_now: None,
            transfers: Vec::new(),
            failover: Failover::default(),
        }
    }

    /// Advances raft's clock by one tick.
    pub(super) fn tick(&mut self, node: &mut RawNode<LogStore>, health: Health) {
        if health.is_timer_stopped {
            // A leader still sends its heartbeats.
            node.ping();
            return;
        }
        if node.raft.state == StateRole::Leader {
            node.tick();
            return;
        }
        if !may_campaign(&node.raft, health, Reason::Timeout) {
            // This member may not campaign, but its election timer must still advance. Until the
            // timer expires, raft ignores the vote requests of other members.
            internals::advance_election_timer(node, node.raft.elapsed_ticks() + Ticks::ONE);
            return;
        }
        let timeout = self.election_timeout(&node.raft);
        if internals::tick_with_timeout(node, timeout) {
            self.timeouts += 1;
            self.failover.give_up();
        }
    }

    /// The leader that is reported to clients.
    ///
    /// When the leader's process seems to have ended, `failover` clears raft's leader. This
    /// function still returns the old leader until a new leader is elected or the election timeout
    /// passes. So a false alarm does not fail health checks or cancel watches.
    pub(super) fn presumed_leader(&self, raft: &Raft<LogStore>) -> MemberId {
        // raft clears its leader only when it campaigns, which a learner never does. So a read
        // replica has to detect a silent leader here.
        let is_silent = raft.elapsed_ticks() >= REPLICA_SILENCE_TIMEOUTS * raft.timeout_ticks();
        let is_read_replica = self.serves_as_learner && !raft.promotable();
        if is_read_replica && is_silent {
            return MemberId::NONE;
        }
        self.failover.forgotten_leader(raft).unwrap_or(raft.leader())
    }

    /// The next election timeout: between one and two times the configured timeout. It replaces
    /// raft's randomized timeout, which is not seeded and would make simulations irreproducible.
    ///
    /// When voters lose their leader, each gets a different timeout, so that they campaign one
    /// after another. This avoids both a long wait and a split vote. After an election without a
    /// winner, the timeout is random.
    fn election_timeout(&self, raft: &Raft<LogStore>) -> Ticks {
        let configured = raft.timeout_ticks();
        let leader = self.presumed_leader(raft);
        let is_first_attempt = leader != MemberId::NONE || self.timeouts == 0;
        if is_first_attempt {
            return configured + campaign_delay(raft, leader);
        }
        // Derive a seed that is reproducible, but differs for each member, term and attempt.
        let mut seed = self.timeouts;
        for part in [self.seed, raft.id, raft.term] {
            seed = seed.rotate_left(17) ^ part;
        }
        let jitter = StdRng::seed_from_u64(seed).random_range(0..configured.to_raft());
        configured + Ticks::from_raft(jitter)
    }

    /// Lets a starting cluster hold its first election without waiting for a whole election
    /// timeout. Once this member is connected to a majority, its election timer jumps to two ticks
    /// before the configured timeout. These two ticks give an existing leader time to send a
    /// heartbeat.
    pub(super) fn hasten_first_election(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
    ) {
        let raft = &node.raft;
        let is_too_late = raft.leader() != MemberId::NONE || self.timeouts > 0;
        self.is_hastening_done |= is_too_late;
        if self.is_hastening_done {
            return;
        }
        let voters = voters(raft);
        let connected = voters.iter().filter(|id| connected_since.contains_key(id)).count();
        let is_majority_with_self = 2 * (connected + 1) > voters.len();
        if connected > 0 && is_majority_with_self {
            self.is_hastening_done = true;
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

    /// Passes a `MsgTimeoutNow` to raft. `since` is the tick at which the message arrived. If raft
    /// does not start a campaign, the message is kept for [`Self::retry_timeout_now`].
    ///
    /// raft refuses to campaign while a committed membership change is not applied. This is common
    /// here, because a removed leader sends `MsgTimeoutNow` together with the commit of its own
    /// removal.
    pub(super) fn step_timeout_now(
        &mut self,
        node: &mut RawNode<LogStore>,
        order: Message,
        since: Tick,
    ) {
        // An error can be ignored: the leader's transfer then times out.
        let _ = node.step(order.clone());
        let raft = &node.raft;
        let needs_retry =
            raft.state == StateRole::Follower && raft.promotable() && raft.term == order.term;
        self.timeout_now = needs_retry.then_some(TimeoutNow { order, since });
    }

    /// Retries a `MsgTimeoutNow` that did not start a campaign earlier. The message is discarded if
    /// an election timeout has passed since it arrived, if the term has changed, or if this member
    /// may not campaign.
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
        handover: &mut Handover,
        connected_since: &BTreeMap<MemberId, Tick>,
        to: MemberId,
        reply: oneshot::Sender<Result<(), Error>>,
        now: Tick,
    ) {
        let outcome = match transfer_target(&node.raft, connected_since, to) {
            Ok(target) if target != node.raft.own_id() => {
                handover.begin(node, handover::Reason::Requested, &[target]);
                let deadline = now + self.request_timeout;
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

    /// If the target of a leadership transfer has disconnected, chooses a new target. Aborts the
    /// transfer if no other voter is connected. Does nothing if the transfer was requested for a
    /// specific member.
    pub(super) fn redirect_transfer(
        &self,
        node: &mut RawNode<LogStore>,
        handover: &mut Handover,
        connected_since: &BTreeMap<MemberId, Tick>,
    ) {
        let transferee = node.raft.lead_transferee.map(MemberId::new);
        let is_target_disconnected =
            transferee.is_some_and(|to| !connected_since.contains_key(&to));
        if is_target_disconnected
            && self.transfers.iter().any(|transfer| transfer.to == MemberId::NONE)
        {
            let candidates = successors(&node.raft, connected_since);
            if !handover.begin(node, handover::Reason::Requested, &candidates) {
                internals::abort_transfer(node);
            }
        }
    }

    /// Replies to the transfer requests that have succeeded, were aborted or have timed out.
    pub(super) fn answer_transfers(&mut self, raft: &Raft<LogStore>, now: Tick) {
        let leader = raft.leader();
        let has_other_leader = leader != MemberId::NONE && leader != raft.own_id();
        let is_aborted = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        for transfer in std::mem::take(&mut self.transfers) {
            let accepts_any = transfer.to == MemberId::NONE;
            let outcome = if leader == transfer.to || (accepts_any && has_other_leader) {
                Ok(())
            } else if is_aborted || has_other_leader || now >= transfer.deadline {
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
        // The previous leader may have failed up to two election timeouts before the last election.
        // A request from that period is assumed to have been lost with that leader.
        let earliest_failure = self.elected_at.saturating_sub(2 * raft.timeout_ticks());
        if (earliest_failure..self.elected_at).contains(&since) {
            return Error::TimeoutLeaderFailed;
        }
        // Whether the member `id` has been connected ever since the request was made.
        let was_connected = |id: MemberId| connected_since.get(&id).is_some_and(|at| *at <= since);
        let is_connected = match raft.leader() {
            // Without a leader, there is no connection to blame.
            MemberId::NONE => true,
            // A leader needs connections to a majority of the voters, counting itself.
            leader if leader == raft.own_id() => {
                let voters = voters(raft);
                let connected =
                    voters.iter().filter(|id| **id == leader || was_connected(**id)).count();
                2 * connected > voters.len()
            }
            // A follower needs a connection to its leader.
            leader => was_connected(leader),
        };
        if is_connected { Error::Timeout } else { Error::TimeoutConnectionLost }
    }
}

/// Checks a request to transfer the leadership to `to`, and returns the member that should lead.
/// The result may be this member itself.
fn transfer_target(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
    to: MemberId,
) -> Result<MemberId, Error> {
    if raft.state != StateRole::Leader {
        return Err(Error::NotLeader);
    }
    if to == MemberId::NONE {
        return successors(raft, connected_since).first().copied().ok_or(Error::Unhealthy);
    }
    if to != raft.own_id() && !voters(raft).contains(&to) {
        return Err(Error::BadLeaderTransferee);
    }
    Ok(to)
}

/// Steps down after this leader was removed or demoted to a learner; raft-rs does not step down by
/// itself. Returns the leader's last messages, which must be sent without waiting for the disk.
pub(super) fn step_down_after_removal(
    node: &mut RawNode<LogStore>,
    handover: &mut Handover,
    connected_since: &BTreeMap<MemberId, Tick>,
) -> Vec<Message> {
    tracing::info!("stepping down: this member was removed or has no vote any more");
    // If only one voter remains, do not send it `MsgTimeoutNow`. That voter campaigns anyway once
    // it has applied the removal. `MsgTimeoutNow` could make it campaign too early, and as a
    // candidate it would ignore the heartbeats that announce the removal.
    let has_several_voters = voters(&node.raft).len() > 1;
    if has_several_voters {
        let candidates = successors(&node.raft, connected_since);
        handover.begin(node, handover::Reason::Removed, &candidates);
    }
    let messages = std::mem::take(internals::unsent_messages(node));
    internals::step_down(node);
    messages
}

/// The time that this member adds to its election timeout, so that the voters campaign one after
/// another, in the order of their [`rank`].
///
/// The delay is at least one tick. Without it, a peer that heard from the leader slightly later
/// than this member would still ignore the vote request.
fn campaign_delay(raft: &Raft<LogStore>, leader: MemberId) -> Ticks {
    let candidates = voters(raft).into_iter().filter(|id| *id != leader).count().max(1);
    // Spread the candidates evenly over one election timeout.
    let delay_max = raft.election_timeout() - 1;
    let spacing = (delay_max / candidates).max(1);
    let delay = 1 + rank(raft, raft.own_id(), leader) * spacing;
    Ticks::from_raft(delay.min(delay_max))
}
