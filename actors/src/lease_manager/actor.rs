//! The LeaseManager actor. It connects [`LeaseCore`] and [`KeepAliveQueue`] to timers and to the
//! other actors.

use std::time::Duration;

use castd_proto::castdpb::{Question, answer, question};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest};
use castd_storage::mvcc::{LeaseChange, LeaseMeta};
use castd_storage::{Error, InjectedFault, LogIndex, MemberId, Term, is_injected};
use futures_util::future::join_all;

use super::holders::Holders;
use super::keep_alives::{Action, Arrival, Effects, KeepAliveQueue, Role};
use super::replies::{FollowerBatches, KeepAliveReply, Receiver};
use super::{KeepAliveSettings, LeaseCore, LeaseMetrics, LeaseSettings};
use crate::framework::{Actor, Context, Inbox, Mailbox, Published};
use crate::messages::lease_manager::{LEASES_PER_PAGE, LeaseMessage};
use crate::messages::peer_transport::{PeerMessage, PeerStatus};
use crate::messages::proposer::Proposer;
use crate::messages::raft_node::{RaftMessage, RaftStatus, ReadReply};

/// The interval at which the leader looks for expired leases.
pub const TICK: Duration = Duration::from_millis(100);
/// How often waiting keep-alives are retried and checked for a timeout.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two calls of [`LeaseCore::step`]. It lets RaftNode run, which shares this
/// actor's thread.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// LeaseManager's connections to other actors.
#[derive(Debug)]
pub struct LeaseEdges {
    /// Proposes lease revocations and lease checkpoints to raft.
    pub proposer: Proposer,
    /// Raft's status, for the current leader and term.
    pub raft: Published<RaftStatus>,
    /// RaftNode's mailbox, for requests to confirm that this member is still the leader.
    pub raft_requests: Mailbox<RaftMessage>,
    /// PeerTransport's mailbox, for forwarding keep-alives to the leader.
    pub peers: Mailbox<PeerMessage>,
    /// The status of the peers, which tells whether the leader runs etcd.
    pub peer_status: Published<PeerStatus>,
}

/// The actor that renews leases, and revokes them when they expire.
pub struct LeaseManager {
    core: LeaseCore,
    keep_alives: KeepAliveQueue<KeepAliveReply>,
    follower_batches: FollowerBatches,
    /// The term of the last entry that Mvcc has applied; 0 until Mvcc has reported a term.
    applied_term: Term,
    holders: Holders,
    edges: LeaseEdges,
    messages: Inbox<LeaseMessage>,
    metrics: LeaseMetrics,
    /// Whether a timer for the next retry of keep-alives is running.
    is_retrying: bool,
    /// Whether a timer for the next [`LeaseCore::step`] is running.
    is_stepping: bool,
    /// Whether a batch of revocations was proposed and has not completed yet.
    is_revoking: bool,
}

impl LeaseManager {
    /// Creates the actor for the `leases` that the store has.
    pub fn new(
        settings: LeaseSettings,
        keep_alives: KeepAliveSettings,
        leases: impl IntoIterator<Item = LeaseMeta>,
        now_ms: u64,
        edges: LeaseEdges,
        messages: Inbox<LeaseMessage>,
        metrics: LeaseMetrics,
    ) -> Self {
        let core = LeaseCore::new(settings, leases, now_ms);
        metrics.existing.set(core.len() as i64);
        Self {
            core,
            keep_alives: KeepAliveQueue::new(keep_alives),
            follower_batches: FollowerBatches::default(),
            applied_term: Term::ZERO,
            holders: Holders::default(),
            edges,
            messages,
            metrics,
            is_retrying: false,
            is_stepping: false,
            is_revoking: false,
        }
    }

    /// Tells [`LeaseCore`] whether this member is the leader, and returns the member's role. A
    /// newly elected leader is treated as the leader only after it has applied an entry of its own
    /// term.
    fn update_role(&mut self, context: &Context<Self>) -> Role {
        let status = self.edges.raft.get();
        self.core.set_clock_stopped(status.is_quorum_overdue, context.now_ms());
        let is_ready_leader = status.is_leader && self.applied_term == status.term;
        let leader_term = is_ready_leader.then_some(status.term);
        if status.is_elected_early {
            self.core.set_early_leader_term(leader_term, context.now_ms());
        } else {
            self.core.set_leader_term(leader_term, context.now_ms());
        }
        if is_ready_leader {
            Role::Leader(status.term)
        } else if status.is_leader {
            Role::NewLeader
        } else if status.leader == MemberId::NONE {
            Role::Leaderless
        } else if self.edges.peer_status.get().runs_etcd(status.leader) {
            Role::FollowerOfEtcd(status.leader)
        } else {
            Role::Follower(status.leader)
        }
    }

    /// Revokes expired leases and proposes due checkpoints.
    fn tick(&mut self, context: &mut Context<Self>) {
        self.update_role(context);
        self.schedule_core_steps(context);
        self.revoke_expired(context);
        self.propose_checkpoints(context);
        self.process_keep_alives(context);
    }

    /// Calls [`LeaseCore::step`] repeatedly from a timer, until [`LeaseCore`] has no work left.
    /// RaftNode, which shares this actor's thread, can run in the pauses between the calls.
    fn schedule_core_steps(&mut self, context: &mut Context<Self>) {
        if self.is_stepping || !self.core.has_work() {
            return;
        }
        self.is_stepping = true;
        context.run_after(STEP_PAUSE, |manager, context| {
            manager.is_stepping = false;
            manager.core.step();
            manager.schedule_core_steps(context);
        });
    }

    /// Proposes revocations for the next batch of expired leases, unless an earlier batch is still
    /// pending.
    fn revoke_expired(&mut self, context: &mut Context<Self>) {
        if self.is_revoking {
            return;
        }
        let now_ms = context.now_ms();
        // A lease must not expire while one of its keep-alives waits for an answer.
        self.keep_alives.postpone_expiry(&mut self.core, now_ms);
        let expired = self.core.take_expired(now_ms);
        let term = match self.core.leader_term() {
            Some(term) => term,
            // A deliberate bug that tests can switch on: a follower revokes leases.
            None if is_injected(InjectedFault::LeaseEndedByFollower) => Term::ZERO,
            None => return,
        };
        if expired.is_empty() {
            return;
        }
        self.is_revoking = true;
        let committed_before = self.edges.raft.get().committed;
        let proposer = self.edges.proposer.clone();
        let revocations = async move {
            // Each `async move` block below captures this reference, not the proposer itself.
            let proposer = &proposer;
            let revoke = |id: i64| async move {
                tracing::debug!(lease = format!("{id:016x}"), "lease expired");
                let operation = Op::LeaseRevoke(LeaseRevokeRequest { id });
                let outcome = proposer.propose_in_term(term, operation).await;
                (id, outcome.map(|_response| ()))
            };
            join_all(expired.into_iter().map(revoke)).await
        };
        context.run_when_ready(revocations, move |manager, context, outcomes| {
            manager.finish_revocations(context, committed_before, &outcomes);
        });
    }

    /// Handles the outcomes of a batch of revocations. `committed_before` is the commit index from
    /// before the batch was proposed.
    fn finish_revocations(
        &mut self,
        context: &mut Context<Self>,
        committed_before: LogIndex,
        outcomes: &[(i64, Result<(), Error>)],
    ) {
        self.is_revoking = false;
        let mut has_failures = false;
        for (id, outcome) in outcomes {
            match outcome {
                Ok(()) => self.metrics.expired.inc(),
                // A client has already revoked the lease.
                Err(Error::LeaseNotFound) => {}
                Err(_) => {
                    self.core.revoke_failed(*id);
                    has_failures = true;
                }
            }
        }
        // The size of the next batch depends on how many other entries were committed meanwhile.
        let new_entries = self.edges.raft.get().committed.entries_since(committed_before);
        let other_entries = new_entries.saturating_sub(outcomes.len() as u64);
        self.core.batch_applied(other_entries);
        // Continue with the next batch at once. After a failure, wait for the next tick instead.
        if !has_failures {
            self.revoke_expired(context);
        }
    }

    /// On the leader, proposes the lease checkpoints that are due. A checkpoint records a lease's
    /// remaining TTL in the raft log.
    fn propose_checkpoints(&mut self, context: &mut Context<Self>) {
        let due = self.core.take_due_checkpoints(context.now_ms());
        let Some(term) = self.core.leader_term() else { return };
        if due.is_empty() {
            return;
        }
        let checkpoint = Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: due });
        self.propose(context, term, checkpoint, |_, _, outcome| {
            if let Err(error) = outcome {
                // No retry is needed: these leases get their next checkpoint in a few minutes.
                tracing::warn!(%error, "failed to checkpoint leases");
            }
        });
    }

    /// Proposes an operation that takes effect only in `term`, and calls `then` with the outcome.
    fn propose(
        &self,
        context: &mut Context<Self>,
        term: Term,
        op: Op,
        then: impl FnOnce(&mut Self, &mut Context<Self>, Result<(), Error>) + 'static,
    ) {
        let proposer = self.edges.proposer.clone();
        let proposal = async move { proposer.propose_in_term(term, op).await.map(|_| ()) };
        context.run_when_ready(proposal, then);
    }

    /// Answers the keep-alives that can be answered now. For each other keep-alive, starts the
    /// request that it needs: confirming the leadership, clearing the lease's checkpoint, or
    /// forwarding to the leader.
    fn process_keep_alives(&mut self, context: &mut Context<Self>) {
        let role = self.update_role(context);
        let now_ms = context.now_ms();
        let effects = self.keep_alives.process(&mut self.core, role, now_ms);
        self.carry_out(context, effects);
    }

    /// Retries the delayed keep-alives, and fails the keep-alives that have timed out.
    fn retry_keep_alives(&mut self, context: &mut Context<Self>) {
        let role = self.update_role(context);
        let now_ms = context.now_ms();
        let effects = self.keep_alives.retry(&mut self.core, role, now_ms);
        self.carry_out(context, effects);
    }

    /// Sends the answers and starts the actions that the keep-alive queue has returned. If the
    /// queue is not empty, also starts the retry timer.
    fn carry_out(&mut self, context: &mut Context<Self>, effects: Effects<KeepAliveReply>) {
        let Effects { answers, renewed, actions } = effects;
        self.metrics.renewed.inc_by(renewed);
        self.follower_batches.send(answers);
        for action in actions {
            match action {
                Action::ConfirmLeadership { batch_id, waits_for_apply } => {
                    self.confirm_leadership(context, batch_id, waits_for_apply);
                }
                Action::ClearCheckpoints { batch_id, term, ids } => {
                    self.clear_checkpoints(context, batch_id, term, &ids);
                }
                Action::Forward { batch_id, leader, ids } => {
                    self.forward(context, batch_id, leader, ids);
                }
            }
        }
        if !self.keep_alives.is_empty() && !self.is_retrying {
            self.is_retrying = true;
            context.run_after(RETRY_INTERVAL, |manager, context| {
                manager.is_retrying = false;
                manager.retry_keep_alives(context);
            });
        }
    }

    /// Asks RaftNode to confirm that this member is still the leader. With `waits_for_apply`,
    /// RaftNode also waits until the read index is applied.
    fn confirm_leadership(
        &self,
        context: &mut Context<Self>,
        batch_id: u64,
        waits_for_apply: bool,
    ) {
        let answer = self.edges.raft_requests.try_ask(|reply| {
            if waits_for_apply {
                RaftMessage::ReadIndex(ReadReply(reply))
            } else {
                RaftMessage::ConfirmLeader(ReadReply(reply))
            }
        });
        context.run_when_ready(answer, move |manager, context, answer| {
            // The lease changes that were applied before the confirmation must come first.
            manager.handle_waiting(context);
            manager.keep_alives.leadership_confirmed(batch_id, matches!(answer, Ok(Ok(()))));
            manager.process_keep_alives(context);
        });
    }

    /// Handles the messages that are in the mailbox now.
    fn handle_waiting(&mut self, context: &mut Context<Self>) {
        let mut left = self.messages.waiting();
        while left > 0
            && let Some(batch) = self.messages.try_take()
        {
            left = left.saturating_sub(batch.len());
            self.handle_batch(batch, context);
        }
    }

    fn handle_batch(&mut self, batch: Vec<LeaseMessage>, context: &mut Context<Self>) {
        self.update_role(context);
        for message in batch {
            self.handle(message, context);
        }
        self.schedule_core_steps(context);
    }

    /// Proposes a remaining TTL of 0 for each lease, which clears its checkpoint. Reports the
    /// outcome to the keep-alive queue.
    fn clear_checkpoints(
        &self,
        context: &mut Context<Self>,
        batch_id: u64,
        term: Term,
        ids: &[i64],
    ) {
        let checkpoints = ids.iter().map(|id| LeaseCheckpoint { id: *id, remaining_ttl: 0 });
        let request = LeaseCheckpointRequest { checkpoints: checkpoints.collect() };
        let operation = Op::LeaseCheckpoint(request);
        self.propose(context, term, operation, move |manager, context, outcome| {
            manager.keep_alives.checkpoints_cleared(batch_id, outcome.is_ok(), &mut manager.core);
            manager.process_keep_alives(context);
        });
    }

    /// Sends keep-alives for the leases `ids` to the leader `to`, and passes its answer to the
    /// keep-alive queue.
    fn forward(&self, context: &mut Context<Self>, batch_id: u64, to: MemberId, ids: Vec<i64>) {
        let keep_alives = question::KeepAlive { ids, accepts_partial: true };
        let question = Question { question: Some(question::Question::KeepAlive(keep_alives)) };
        let pending_response =
            self.edges.peers.try_ask(|reply| PeerMessage::Ask { to, question, token: None, reply });
        let request = async move {
            // The first `?` covers PeerTransport's mailbox, the second the request to the peer.
            let response = pending_response.await??;
            match response.answer {
                Some(answer::Answer::KeepAlive(renewed)) => Ok(renewed.ttl_s),
                _ => Err(Error::NotLeader),
            }
        };
        context.run_when_ready(request, move |manager, context, answer| {
            let effects = manager.keep_alives.leader_answered(batch_id, answer);
            manager.carry_out(context, effects);
        });
    }

    fn handle(&mut self, message: LeaseMessage, context: &Context<Self>) {
        let now_ms = context.now_ms();
        match message {
            LeaseMessage::Changed(changes) => {
                for change in changes {
                    self.metrics.count_change(&change);
                    if let LeaseChange::Revoked { id, .. } = change {
                        self.holders.remove(id);
                    }
                    self.core.apply_change(change, now_ms);
                }
                self.metrics.existing.set(self.core.len() as i64);
            }
            LeaseMessage::TermApplied(term) => {
                self.applied_term = term;
                self.update_role(context);
            }
            LeaseMessage::Reset(leases) => {
                self.holders = Holders::default();
                self.core.reset(leases, now_ms);
                self.metrics.existing.set(self.core.len() as i64);
            }
            LeaseMessage::GrantedTo { id, client } => {
                if self.core.contains(id) {
                    self.holders.insert(id, client);
                }
            }
            LeaseMessage::Count(reply) => {
                let _ = reply.send(self.holders.counts());
            }
            LeaseMessage::KeepAlive { id, may_be_revoked, permit, reply } => {
                let arrival = Arrival { is_from_peer: false, may_be_revoked };
                let reply = (Receiver::Client(reply), Some(permit));
                self.keep_alives.add(id, arrival, reply, now_ms);
            }
            LeaseMessage::ForwardedKeepAlives {
                ids,
                unapplied_revocations,
                accepts_partial,
                mut permits,
                reply,
            } => {
                let batch = self.follower_batches.add(ids.len(), accepts_partial, reply);
                for (index, id) in ids.into_iter().enumerate() {
                    let may_be_revoked = unapplied_revocations.contains(&id);
                    let arrival = Arrival { is_from_peer: true, may_be_revoked };
                    // Each keep-alive takes one of the batch's permits.
                    let permit = permits.split(1);
                    let reply = (Receiver::Follower { batch, index }, permit);
                    self.keep_alives.add(id, arrival, reply, now_ms);
                }
            }
            LeaseMessage::TimeToLive { id, reply } => {
                let answer = match self.core.leader_term() {
                    Some(_) => Ok(self.core.time_to_live(id, now_ms)),
                    None => Err(Error::NotLeader),
                };
                let _ = reply.send(answer);
            }
            LeaseMessage::List { after, reply } => {
                let _ = reply.send(self.core.list(after, LEASES_PER_PAGE));
            }
        }
    }
}

impl Actor for LeaseManager {
    const NAME: &'static str = "lease_manager";

    fn start(&mut self, context: &mut Context<Self>) {
        context.run_interval(TICK, Self::tick);
    }

    fn step(&mut self, context: &mut Context<Self>) {
        let Some(batch) = context.take_batch(&mut self.messages) else { return };
        self.handle_batch(batch, context);
        self.process_keep_alives(context);
    }
}

#[cfg(test)]
#[path = "actor_tests.rs"]
mod tests;
