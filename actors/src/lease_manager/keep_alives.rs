//! The queue of keep-alives. A leader answers them, and a follower forwards them to the leader. No
//! keep-alive waits for another keep-alive.
//!
//! A leader answers once a majority has confirmed that it is still the leader. Such a
//! *confirmation* does not wait for pending writes. One confirmation *covers* many keep-alives,
//! which means that the leader may answer them. It covers every keep-alive that arrives at most
//! [`KeepAliveSettings::confirmation_valid_ms`] after the confirmation was requested, including all
//! earlier keep-alives.
//!
//! Only in the following cases does the leader also wait until the committed entries are applied:
//!
//! | case | the unapplied entries may contain |
//! |---|---|
//! | the lease is unknown | the lease's grant |
//! | the leader has not applied the entries of earlier terms | revocations and checkpoints of the previous leader |
//! | the log has a revocation of the lease | that revocation, which a follower may have acknowledged already |
//!
//! On a slow network, a confirmation takes so long that it no longer covers new keep-alives when it
//! arrives. The leader then requests confirmations in advance, for as long as keep-alives come in.
//!
//! No lease expires while one of its keep-alives is in the leader's queue. If there is no leader,
//! or a request fails, the keep-alives are retried until they time out.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use castd_storage::{Error, InjectedFault, MemberId, Term, is_injected};

use super::core::{KeepAliveOutcome, LeaseCore};
use crate::framework::request_timeout;
use crate::messages::lease_manager::STILL_WAITING;

/// Limits of the queue.
#[derive(Clone, Copy, Debug)]
pub struct KeepAliveSettings {
    /// How long a keep-alive may wait for its answer before it fails.
    pub timeout_ms: u64,
    /// How long a confirmation of the leadership stays valid, counted from when it was requested.
    /// The leader needs no new confirmation for keep-alives that arrive within this time. Another
    /// member may become the leader meanwhile, so this must be well below the grace period that a
    /// new leader adds to each lease.
    pub confirmation_valid_ms: u64,
    /// Maximum number of keep-alives in one request to the leader.
    pub batch_max: usize,
    /// The limit of pending requests, such as requests forwarded to the leader. Below the limit, a
    /// new keep-alive starts its request at once. At the limit, new keep-alives wait for the next
    /// `KeepAliveQueue::retry`, and then share one request.
    pub immediate_requests_max: usize,
    /// Maximum number of concurrent requests to a leader that runs etcd.
    pub etcd_requests_max: usize,
}

impl KeepAliveSettings {
    /// The settings for this election timeout.
    pub fn new(election: Duration) -> Self {
        let to_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            timeout_ms: to_ms(request_timeout(election)),
            confirmation_valid_ms: to_ms(election) / 2,
            ..Self::default()
        }
    }
}

impl Default for KeepAliveSettings {
    fn default() -> Self {
        Self {
            timeout_ms: 7000,
            confirmation_valid_ms: 500,
            batch_max: 1024,
            immediate_requests_max: 64,
            etcd_requests_max: 512,
        }
    }
}

/// The role of this member, and the leader that it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This member is the leader of the given term.
    Leader(Term),
    /// This member leads, but has not applied the entries of earlier terms.
    NewLeader,
    /// This member is a follower. The id is the leader's.
    Follower(MemberId),
    /// This member is a follower, and the leader (with this id) runs etcd. etcd accepts only one
    /// lease per forwarded request.
    FollowerOfEtcd(MemberId),
    /// There is no leader.
    Leaderless,
}

/// A request that a batch of keep-alives needs before it can be answered. The caller makes the
/// request, and reports the result with the batch's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Request a read index, then call [`KeepAliveQueue::leadership_confirmed`].
    ConfirmLeadership {
        /// The id with which the caller reports the result.
        batch_id: u64,
        /// Whether to also wait until the read index is applied.
        waits_for_apply: bool,
    },
    /// Clear the leases' checkpoints in the log, then call
    /// [`KeepAliveQueue::checkpoints_cleared`].
    ClearCheckpoints {
        /// The id with which the caller reports the result.
        batch_id: u64,
        /// The proposal that clears the checkpoints must take effect only in this term.
        term: Term,
        /// The ids of the leases.
        ids: Vec<i64>,
    },
    /// Forward the keep-alives to the leader, then call [`KeepAliveQueue::leader_answered`].
    Forward {
        /// The id with which the caller reports the result.
        batch_id: u64,
        /// The leader.
        leader: MemberId,
        /// The ids of the leases.
        ids: Vec<i64>,
    },
}

/// The answers that the queue's caller must send, and the requests that it must make. `R`
/// identifies where a keep-alive's answer goes.
#[derive(Debug)]
pub struct Effects<R> {
    /// Each answer with its recipient. An answer is the lease's TTL in seconds, or 0 if the lease
    /// does not exist.
    pub answers: Vec<(R, Result<i64, Error>)>,
    /// Number of leases that this member renewed.
    pub renewed: u64,
    /// The requests that the caller must make, so that the waiting keep-alives can be answered.
    pub actions: Vec<Action>,
}

impl<R> Default for Effects<R> {
    fn default() -> Self {
        Self { answers: Vec::new(), renewed: 0, actions: Vec::new() }
    }
}

/// The circumstances in which a keep-alive has reached this member.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrival {
    /// Whether a peer forwarded the keep-alive. It is never forwarded a second time: if this member
    /// is not the leader, the peer gets an error and retries.
    pub is_from_peer: bool,
    /// Whether this member's log had an unapplied revocation of the lease.
    pub may_be_revoked: bool,
}

#[derive(Debug)]
struct KeepAlive<R> {
    id: i64,
    reply: R,
    arrived_ms: u64,
    arrival: Arrival,
    /// Set to the leader's term once this member has applied all entries that were committed before
    /// the keep-alive arrived. If the lease is still unknown then, and the term is unchanged, the
    /// lease does not exist.
    applied_term: Option<Term>,
}

/// Keep-alives that wait for the result of one [`Action`].
#[derive(Debug)]
struct Batch<R> {
    request: Request,
    keep_alives: Vec<KeepAlive<R>>,
}

/// The request for which a batch waits.
#[derive(Debug)]
enum Request {
    /// Waits for a majority to confirm the leadership. The [`Batch`] of this request is empty. The
    /// keep-alives wait in [`KeepAliveQueue::unconfirmed`] instead, because several confirmations
    /// can be pending, and any of them may allow the answer.
    Confirmation { requested_ms: u64 },
    /// Waits until a read index is confirmed and applied.
    AppliedLog { requested_ms: u64 },
    /// Waits until the checkpoints of the leases are cleared in the raft log.
    ClearCheckpoints,
    /// Waits for the leader's answer, which has one TTL for each of `ids`. The ids are in ascending
    /// order.
    Forward { leader: MemberId, ids: Vec<i64> },
}

/// The keep-alives that wait for their answers. The module's documentation explains what they wait
/// for.
#[derive(Debug)]
pub struct KeepAliveQueue<R> {
    settings: KeepAliveSettings,
    /// This member's role, as last passed to [`Self::process`] or [`Self::retry`]. When the role
    /// changes, all pending requests and leadership confirmations are discarded.
    role: Role,
    /// The keep-alives for the next [`Self::process`].
    ready: Vec<KeepAlive<R>>,
    /// The keep-alives for the next [`Self::retry`].
    delayed: Vec<KeepAlive<R>>,
    /// The keep-alives that wait until a majority confirms this member's leadership.
    unconfirmed: Vec<KeepAlive<R>>,
    /// The batches whose request has no result yet, by batch id.
    pending: BTreeMap<u64, Batch<R>>,
    last_batch_id: u64,
    /// The leader may answer keep-alives that arrived before this time without confirming its
    /// leadership again.
    confirmed_until_ms: u64,
    /// The batch id of the last [`Request::Confirmation`].
    last_confirmation_batch_id: u64,
    /// When the last keep-alive arrived.
    last_arrived_ms: u64,
}

impl<R> KeepAliveQueue<R> {
    /// An empty queue.
    pub fn new(settings: KeepAliveSettings) -> Self {
        Self {
            settings,
            role: Role::Leaderless,
            ready: Vec::new(),
            delayed: Vec::new(),
            unconfirmed: Vec::new(),
            pending: BTreeMap::new(),
            last_batch_id: 0,
            confirmed_until_ms: 0,
            last_confirmation_batch_id: 0,
            last_arrived_ms: 0,
        }
    }

    /// Adds a keep-alive for the lease `id`. The queue has no size limit, so the caller must limit
    /// the number of pending keep-alives.
    pub fn add(&mut self, id: i64, arrival: Arrival, reply: R, now_ms: u64) {
        self.last_arrived_ms = now_ms;
        self.ready.push(KeepAlive { id, reply, arrived_ms: now_ms, arrival, applied_term: None });
    }

    /// Whether the queue has no keep-alives and no pending requests. Until it is empty, the caller
    /// must call [`Self::retry`] regularly.
    pub fn is_empty(&self) -> bool {
        let lists = [&self.ready, &self.delayed, &self.unconfirmed];
        lists.iter().all(|list| list.is_empty()) && self.pending.is_empty()
    }

    /// Postpones the expiry of each expired lease that has a keep-alive in the queue. Call this
    /// before [`LeaseCore::take_expired`].
    pub fn postpone_expiry(&self, core: &mut LeaseCore, now_ms: u64) {
        if !core.has_expired(now_ms) {
            return;
        }
        let lists = [&self.ready, &self.delayed, &self.unconfirmed];
        let batches = self.pending.values().map(|batch| &batch.keep_alives);
        let all_keep_alives = lists.into_iter().chain(batches).flatten();
        for keep_alive in all_keep_alives {
            core.postpone(keep_alive.id, now_ms);
        }
    }

    /// Handles the result of an [`Action::ConfirmLeadership`].
    pub fn leadership_confirmed(&mut self, batch_id: u64, is_confirmed: bool) {
        let Some(Batch { request, mut keep_alives }) = self.pending.remove(&batch_id) else {
            return;
        };
        match (request, self.role) {
            (Request::Confirmation { requested_ms }, _) => {
                if is_confirmed {
                    self.record_confirmation(requested_ms);
                } else {
                    self.delayed.append(&mut self.unconfirmed);
                }
            }
            (Request::AppliedLog { requested_ms }, Role::Leader(term)) if is_confirmed => {
                self.record_confirmation(requested_ms);
                for keep_alive in &mut keep_alives {
                    keep_alive.applied_term = Some(term);
                }
                self.ready.append(&mut keep_alives);
            }
            // The read index has failed, or this member is no longer the leader.
            _ => self.delayed.append(&mut keep_alives),
        }
    }

    /// Records that a majority has confirmed this member's leadership, in answer to a request made
    /// at `requested_ms`. Moves the keep-alives that may now be answered to `ready`.
    fn record_confirmation(&mut self, requested_ms: u64) {
        let until_ms = self.confirmed_until_ms.max(self.covered_until_ms(requested_ms));
        self.confirmed_until_ms = until_ms;
        let covered =
            self.unconfirmed.extract_if(.., |keep_alive| keep_alive.arrived_ms < until_ms);
        self.ready.extend(covered);
    }

    /// Handles the result of an [`Action::ClearCheckpoints`].
    pub fn checkpoints_cleared(&mut self, batch_id: u64, is_cleared: bool, core: &mut LeaseCore) {
        let Some(Batch { mut keep_alives, .. }) = self.pending.remove(&batch_id) else { return };
        let is_still_leader =
            core.leader_term().is_some_and(|term| self.role == Role::Leader(term));
        if !is_cleared || !is_still_leader {
            self.delayed.append(&mut keep_alives);
            return;
        }
        for keep_alive in &keep_alives {
            core.checkpoint_cleared(keep_alive.id);
        }
        self.ready.append(&mut keep_alives);
    }

    /// Handles the result of an [`Action::Forward`].
    pub fn leader_answered(
        &mut self,
        batch_id: u64,
        answer: Result<Vec<i64>, Error>,
    ) -> Effects<R> {
        let mut effects = Effects::default();
        let Some(Batch { request, mut keep_alives }) = self.pending.remove(&batch_id) else {
            return effects;
        };
        let Request::Forward { leader, ids } = request else { return effects };
        let ttls_s = match answer {
            Ok(ttls_s) if ttls_s.len() == ids.len() => ttls_s,
            // The request has failed, or the answer has the wrong length. Retry later.
            _ => {
                self.delayed.append(&mut keep_alives);
                return effects;
            }
        };
        let mut unanswered = Vec::new();
        for keep_alive in keep_alives {
            // `ids` is sorted and contains this id, so the binary search finds its index.
            let position = ids.partition_point(|id| *id < keep_alive.id);
            match ttls_s[position] {
                STILL_WAITING => unanswered.push(keep_alive),
                ttl_s => effects.answers.push((keep_alive.reply, Ok(ttl_s))),
            }
        }
        // Forward the unanswered keep-alives again, in a batch of their own. The leader replies as
        // soon as it can answer part of a batch. If new keep-alives joined the batch, the leader
        // could answer only these, and leave the old keep-alives unanswered again.
        self.forward(unanswered, leader, &mut effects);
        effects
    }

    /// Answers or forwards the keep-alives in `ready`. These are new, or the request that they
    /// waited for has completed.
    pub fn process(&mut self, core: &mut LeaseCore, role: Role, now_ms: u64) -> Effects<R> {
        let is_new_role = role != self.role;
        self.set_role(role);
        let may_request = is_new_role || self.pending.len() < self.settings.immediate_requests_max;
        let mut effects = Effects::default();
        self.process_ready(core, may_request, now_ms, &mut effects);
        effects
    }

    /// Fails the keep-alives that have timed out, and then answers or forwards the delayed and the
    /// ready keep-alives. This is slower than [`Self::process`], because it visits all keep-alives.
    pub fn retry(&mut self, core: &mut LeaseCore, role: Role, now_ms: u64) -> Effects<R> {
        self.set_role(role);
        // Move the delayed keep-alives to the front of `ready`, because they are older.
        self.delayed.append(&mut self.ready);
        self.ready = mem::take(&mut self.delayed);
        let mut effects = Effects::default();
        self.time_out(now_ms, &mut effects);
        let may_request = true;
        self.process_ready(core, may_request, now_ms, &mut effects);
        effects
    }

    /// If the role or the leader has changed, abandons all pending requests and moves all
    /// keep-alives to `ready`. An abandoned request may already have renewed a lease, but a second
    /// renewal is harmless.
    fn set_role(&mut self, role: Role) {
        if role == self.role {
            return;
        }
        self.role = role;
        for batch in mem::take(&mut self.pending).into_values() {
            self.ready.extend(batch.keep_alives);
        }
        self.ready.append(&mut self.delayed);
        self.ready.append(&mut self.unconfirmed);
        self.confirmed_until_ms = 0;
    }

    /// Fails the keep-alives that have waited too long, and drops the requests that are obsolete.
    fn time_out(&mut self, now_ms: u64, effects: &mut Effects<R>) {
        let error = if self.role == Role::Leaderless { Error::NoLeader } else { Error::Timeout };
        let timeout_ms = self.settings.timeout_ms;
        let batches = self.pending.values_mut().map(|batch| &mut batch.keep_alives);
        for list in batches.chain([&mut self.ready, &mut self.unconfirmed]) {
            let timed_out =
                list.extract_if(.., |keep_alive| keep_alive.arrived_ms + timeout_ms <= now_ms);
            for keep_alive in timed_out {
                effects.answers.push((keep_alive.reply, Err(error)));
            }
        }
        // Drop the requests for which no keep-alive waits any more. A leadership confirmation never
        // has keep-alives in its batch, so it is dropped only when it times out.
        self.pending.retain(|_, batch| match batch.request {
            Request::Confirmation { requested_ms } => now_ms < requested_ms + timeout_ms,
            _ => !batch.keep_alives.is_empty(),
        });
    }

    /// Answers, forwards or delays each keep-alive in `ready`, depending on this member's role.
    ///
    /// `may_request` is false if too many requests are pending. Then no new request is started,
    /// except for a leadership confirmation. Keep-alives that need another request wait for the
    /// next retry.
    fn process_ready(
        &mut self,
        core: &mut LeaseCore,
        may_request: bool,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) {
        let mut ready = mem::take(&mut self.ready);
        let is_leader = matches!(self.role, Role::Leader(_) | Role::NewLeader);
        if !is_leader {
            // Keep-alives from peers are not forwarded a second time. The peers retry.
            for forwarded in ready.extract_if(.., |keep_alive| keep_alive.arrival.is_from_peer) {
                effects.answers.push((forwarded.reply, Err(Error::NotLeader)));
            }
        }
        match self.role {
            Role::Leader(term) => {
                let waiting = self.renew(ready, core, term, now_ms, effects);
                self.start_requests(waiting, term, may_request, now_ms, effects);
            }
            Role::Follower(leader) if may_request => self.forward(ready, leader, effects),
            Role::FollowerOfEtcd(leader) if may_request => {
                self.forward_to_etcd(ready, leader, effects)
            }
            Role::Follower(_) | Role::FollowerOfEtcd(_) | Role::NewLeader | Role::Leaderless => {
                self.delayed.append(&mut ready);
            }
        }
    }

    /// On the leader, renews the lease of each keep-alive in `ready` and answers the keep-alive, if
    /// that is already safe. Returns the keep-alives that need a request first, grouped by the kind
    /// of request.
    fn renew(
        &mut self,
        ready: Vec<KeepAlive<R>>,
        core: &mut LeaseCore,
        term: Term,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) -> Waiting<R> {
        debug_assert_eq!(core.leader_term(), Some(term), "expiry times belong to another term");
        debug_assert!(
            2 * self.settings.confirmation_valid_ms <= core.promotion_grace_ms(),
            "a deposed leader could renew a lease beyond the grace that its successor gives"
        );
        // A deliberate bug that tests can switch on.
        let skips_confirmation = is_injected(InjectedFault::LeaseRenewedUnconfirmed);
        let mut waiting = Waiting {
            for_confirmation: Vec::new(),
            for_apply: Vec::new(),
            for_clearing: Vec::new(),
        };
        for keep_alive in ready {
            // The lease's revocation, or the grant of an unknown lease, may be committed but not
            // applied yet.
            let may_be_outdated =
                keep_alive.arrival.may_be_revoked || !core.contains(keep_alive.id);
            let must_apply_log_first = may_be_outdated && keep_alive.applied_term != Some(term);
            if must_apply_log_first && !skips_confirmation {
                waiting.for_apply.push(keep_alive);
                continue;
            }
            let needs_confirmation = keep_alive.arrived_ms >= self.confirmed_until_ms;
            if needs_confirmation && !skips_confirmation {
                waiting.for_confirmation.push(keep_alive);
                continue;
            }
            match core.keep_alive(keep_alive.id, now_ms) {
                KeepAliveOutcome::Renewed(ttl_s) => {
                    effects.renewed += 1;
                    effects.answers.push((keep_alive.reply, Ok(ttl_s)));
                }
                KeepAliveOutcome::NotFound => effects.answers.push((keep_alive.reply, Ok(0))),
                KeepAliveOutcome::HasCheckpoint => waiting.for_clearing.push(keep_alive),
                KeepAliveOutcome::Revoking => self.delayed.push(keep_alive),
            }
        }
        waiting
    }

    /// On the leader, starts the requests that the `waiting` keep-alives need. If `may_request` is
    /// false, only a leadership confirmation is requested. Keep-alives that need another request
    /// then wait for the next retry.
    fn start_requests(
        &mut self,
        waiting: Waiting<R>,
        term: Term,
        may_request: bool,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) {
        let Waiting { for_confirmation, for_apply, for_clearing } = waiting;
        self.confirm_leadership(for_confirmation, now_ms, effects);
        if !may_request {
            self.delayed.extend(for_apply);
            self.delayed.extend(for_clearing);
            return;
        }
        if !for_apply.is_empty() {
            let request = Request::AppliedLog { requested_ms: now_ms };
            let batch_id = self.add_pending(request, for_apply);
            effects.actions.push(Action::ConfirmLeadership { batch_id, waits_for_apply: true });
        }
        if !for_clearing.is_empty() {
            let ids = distinct_ids(&for_clearing);
            let batch_id = self.add_pending(Request::ClearCheckpoints, for_clearing);
            effects.actions.push(Action::ClearCheckpoints { batch_id, term, ids });
        }
    }

    /// Adds keep-alives to [`Self::unconfirmed`]. If necessary, asks a majority to confirm that
    /// this member is still the leader.
    fn confirm_leadership(
        &mut self,
        mut unconfirmed: Vec<KeepAlive<R>>,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) {
        let needs_request = self.needs_confirmation(&unconfirmed, now_ms);
        self.unconfirmed.append(&mut unconfirmed);
        if needs_request {
            let batch_id =
                self.add_pending(Request::Confirmation { requested_ms: now_ms }, Vec::new());
            self.last_confirmation_batch_id = batch_id;
            effects.actions.push(Action::ConfirmLeadership { batch_id, waits_for_apply: false });
        }
    }

    /// Whether to request another confirmation of this member's leadership. `added` holds the
    /// keep-alives that have just started to wait for a confirmation.
    fn needs_confirmation(&self, added: &[KeepAlive<R>], now_ms: u64) -> bool {
        let last_request =
            self.pending.get(&self.last_confirmation_batch_id).map(|batch| &batch.request);
        let Some(&Request::Confirmation { requested_ms }) = last_request else {
            // The last confirmation is no longer pending, so any waiting keep-alive needs a new
            // one.
            return !added.is_empty() || !self.unconfirmed.is_empty();
        };
        let slow_after_ms = self.settings.confirmation_valid_ms / 4;
        let is_slow = now_ms > requested_ms + slow_after_ms;
        let has_recent_keep_alives = now_ms < self.last_arrived_ms + self.settings.timeout_ms;
        if is_slow && has_recent_keep_alives {
            // Confirmations are slow, so request the next one in advance. It will cover keep-alives
            // that have not arrived yet.
            return true;
        }
        // The pending confirmation suffices, unless a keep-alive arrived too late to be covered by
        // it.
        let until_ms = self.covered_until_ms(requested_ms);
        added.iter().any(|keep_alive| keep_alive.arrived_ms >= until_ms)
    }

    /// The time at which a leadership confirmation stops being valid, if it was requested at
    /// `requested_ms`. It allows the leader to answer the keep-alives that arrive before that time.
    fn covered_until_ms(&self, requested_ms: u64) -> u64 {
        requested_ms + self.settings.confirmation_valid_ms.max(1)
    }

    /// Forwards keep-alives in batches of at most [`KeepAliveSettings::batch_max`].
    fn forward(
        &mut self,
        mut keep_alives: Vec<KeepAlive<R>>,
        leader: MemberId,
        effects: &mut Effects<R>,
    ) {
        while !keep_alives.is_empty() {
            let count = keep_alives.len().min(self.settings.batch_max);
            let batch = keep_alives.drain(..count).collect();
            self.forward_batch(batch, leader, effects);
        }
    }

    /// Forwards keep-alives to a leader that runs etcd. Each lease gets its own request, so that
    /// its answer does not wait for other leases.
    ///
    /// A lease has at most one pending request. Clients resend unanswered keep-alives, and these
    /// duplicates must not pile up while they wait for a connection to etcd.
    fn forward_to_etcd(
        &mut self,
        keep_alives: Vec<KeepAlive<R>>,
        leader: MemberId,
        effects: &mut Effects<R>,
    ) {
        let last_sent_batch_id = self.last_batch_id;
        // Maps each lease id to its pending batch. All keep-alives of a batch are for the same
        // lease.
        let mut batch_of_lease = BTreeMap::new();
        for (&batch_id, batch) in &self.pending {
            if let Some(first) = batch.keep_alives.first() {
                batch_of_lease.insert(first.id, batch_id);
            }
        }
        for keep_alive in keep_alives {
            let id = keep_alive.id;
            let has_room = self.pending.len() < self.settings.etcd_requests_max;
            match batch_of_lease.get(&id).copied() {
                // The lease's batch was created earlier in this loop and is not sent yet, so this
                // keep-alive can join it.
                Some(batch_id) if batch_id > last_sent_batch_id => {
                    if let Some(batch) = self.pending.get_mut(&batch_id) {
                        batch.keep_alives.push(keep_alive);
                    }
                }
                None if has_room => {
                    let batch_id = self.forward_batch(vec![keep_alive], leader, effects);
                    batch_of_lease.insert(id, batch_id);
                }
                // The lease's request is already sent, or too many requests are pending.
                _ => self.delayed.push(keep_alive),
            }
        }
    }

    /// Forwards keep-alives in one request, and returns the id of their batch.
    fn forward_batch(
        &mut self,
        batch: Vec<KeepAlive<R>>,
        leader: MemberId,
        effects: &mut Effects<R>,
    ) -> u64 {
        let ids = distinct_ids(&batch);
        let batch_id = self.add_pending(Request::Forward { leader, ids: ids.clone() }, batch);
        effects.actions.push(Action::Forward { batch_id, leader, ids });
        batch_id
    }

    /// Adds a batch that waits for `request`, and returns the batch's id.
    fn add_pending(&mut self, request: Request, keep_alives: Vec<KeepAlive<R>>) -> u64 {
        self.last_batch_id += 1;
        self.pending.insert(self.last_batch_id, Batch { request, keep_alives });
        self.last_batch_id
    }
}

/// Keep-alives at the leader, grouped by the request that they need.
struct Waiting<R> {
    /// Keep-alives that need a confirmation of the leadership.
    for_confirmation: Vec<KeepAlive<R>>,
    /// Keep-alives that must wait until this member has applied the committed entries.
    for_apply: Vec<KeepAlive<R>>,
    /// Keep-alives whose lease has a checkpoint that must be cleared.
    for_clearing: Vec<KeepAlive<R>>,
}

/// The distinct lease ids of a batch, in ascending order.
fn distinct_ids<R>(batch: &[KeepAlive<R>]) -> Vec<i64> {
    let mut ids: Vec<i64> = batch.iter().map(|keep_alive| keep_alive.id).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}
