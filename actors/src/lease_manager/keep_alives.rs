//! The queue of keep-alives: which ones this member answers, and which ones it forwards to the
//! leader. No keep-alive waits for another keep-alive.
//!
//! A leader answers when a majority has confirmed its leadership, which does not wait for writes. A
//! confirmation covers the keep-alives that arrived before it was requested, and those that arrive up to
//! [`KeepAliveSettings::confirmation_valid_ms`] later. The leader waits until entries are applied only in
//! these cases:
//!
//! | case | the entries may have |
//! |---|---|
//! | the lease is unknown | its grant |
//! | the leader has not applied the entries of earlier terms | revocations and checkpoints of the previous leader |
//! | the first keep-alives after a revocation has failed | that revocation |
//!
//! On a slow link, a confirmation would lapse before it arrives. There the leader requests confirmations in
//! advance for as long as keep-alives come in.
//!
//! No lease expires while one of its keep-alives is in the leader's queue. Without a leader and after
//! errors, keep-alives wait until they time out.

use std::collections::BTreeMap;
use std::mem;

use super::core::{KeepAliveOutcome, LeaseCore};
use crate::framework::{Error, InjectedFault, is_injected};

/// Limits of the queue.
#[derive(Clone, Copy, Debug)]
pub struct KeepAliveSettings {
    /// How long a keep-alive may wait.
    pub timeout_ms: u64,
    /// How long after its request a confirmation covers new keep-alives. Another member may lead a moment
    /// after the request, so this must be well below the time that a new leader adds to each lease.
    pub confirmation_valid_ms: u64,
    /// Leases in one request to the leader.
    pub batch_max: usize,
    /// With this many unanswered requests, new keep-alives share the request of the next
    /// [`KeepAliveQueue::retry`].
    pub immediate_requests_max: usize,
    /// Concurrent requests to a leader that runs etcd.
    pub etcd_requests_max: usize,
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

/// The leader, as far as this member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This member leads, in this term.
    Leader(u64),
    /// This member leads, but has not applied the entries of earlier terms.
    NewLeader,
    /// The member with this id leads.
    Follower(u64),
    /// The member with this id leads, and runs etcd, which renews one lease for each request.
    FollowerOfEtcd(u64),
    /// There is no leader.
    Leaderless,
}

/// Something that a batch of keep-alives needs before it can be answered. The caller reports
/// the result with the batch's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Request a read index, then call [`KeepAliveQueue::leadership_confirmed`].
    ConfirmLeadership {
        /// The batch.
        batch_id: u64,
        /// Whether to wait until that index is applied.
        waits_for_apply: bool,
    },
    /// Clear the leases' checkpoints in the log, then call
    /// [`KeepAliveQueue::checkpoints_cleared`].
    ClearCheckpoints {
        /// The batch.
        batch_id: u64,
        /// The proposal is valid in this term only.
        term: u64,
        /// The leases.
        ids: Vec<i64>,
    },
    /// Forward the keep-alives to the leader, then call [`KeepAliveQueue::leader_answered`].
    Forward {
        /// The batch.
        batch_id: u64,
        /// The leader.
        leader: u64,
        /// The leases.
        ids: Vec<i64>,
    },
}

/// What the caller of the queue has to do. `R` receives an answer.
#[derive(Debug)]
pub struct Effects<R> {
    /// The answers: a TTL in seconds, or 0 for a lease that does not exist.
    pub answers: Vec<(R, Result<i64, Error>)>,
    /// Number of leases that this member renewed.
    pub renewed: u64,
    /// What other keep-alives need.
    pub actions: Vec<Action>,
}

impl<R> Default for Effects<R> {
    fn default() -> Self {
        Self { answers: Vec::new(), renewed: 0, actions: Vec::new() }
    }
}

/// In the leader's answer to a batch, the TTL of a keep-alive that still waits at the leader.
pub const STILL_WAITING: i64 = -1;

#[derive(Debug)]
struct KeepAlive<R> {
    id: i64,
    reply: R,
    arrived_ms: u64,
    /// Another member forwarded it. That member retries with the next leader.
    from_peer: bool,
    /// The term in which all entries that were committed before this keep-alive arrived were applied.
    applied_term: Option<u64>,
}

/// What a batch waits for.
#[derive(Debug)]
enum Pending {
    /// Its batch is empty: any confirmation may cover the keep-alives in `unconfirmed`.
    Confirmation {
        requested_ms: u64,
    },
    AppliedLog {
        requested_ms: u64,
        failed_revocations: u64,
    },
    ClearedCheckpoints,
    Answer {
        leader: u64,
        ids: Vec<i64>,
    },
}

/// The queue; see the module's documentation.
#[derive(Debug)]
pub struct KeepAliveQueue<R> {
    settings: KeepAliveSettings,
    /// The role to which the pending batches and the confirmations belong.
    role: Role,
    /// The keep-alives for the next [`Self::process`].
    ready: Vec<KeepAlive<R>>,
    /// The keep-alives for the next [`Self::retry`].
    delayed: Vec<KeepAlive<R>>,
    /// The keep-alives that wait for a confirmation.
    unconfirmed: Vec<KeepAlive<R>>,
    /// Batches by their ids.
    pending: BTreeMap<u64, (Pending, Vec<KeepAlive<R>>)>,
    last_batch_id: u64,
    /// Keep-alives that arrived before this time are covered by a confirmation.
    confirmed_until_ms: u64,
    /// The batch of the last [`Pending::Confirmation`].
    last_confirmation: u64,
    /// When the last keep-alive arrived.
    last_arrived_ms: u64,
    /// Number of revocations with an unknown outcome.
    failed_revocations: u64,
    /// Number of those revocations that can no longer be applied without [`LeaseCore`] knowing.
    settled_revocations: u64,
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
            last_confirmation: 0,
            last_arrived_ms: 0,
            failed_revocations: 0,
            settled_revocations: 0,
        }
    }

    /// Adds a keep-alive. The caller limits their number.
    pub fn add(&mut self, id: i64, from_peer: bool, reply: R, now_ms: u64) {
        self.last_arrived_ms = now_ms;
        self.ready.push(KeepAlive { id, reply, arrived_ms: now_ms, from_peer, applied_term: None });
    }

    /// Whether there are no keep-alives and no requests. Otherwise [`Self::retry`] must be called regularly.
    pub fn is_empty(&self) -> bool {
        let lists = [&self.ready, &self.delayed, &self.unconfirmed];
        lists.iter().all(|list| list.is_empty()) && self.pending.is_empty()
    }

    /// Postpones the expiry of each lease that has a keep-alive in the queue. Must be called before
    /// expired leases are taken.
    pub fn postpone_expiry(&self, core: &mut LeaseCore, now_ms: u64) {
        if core.has_expired(now_ms) {
            let pending = self.pending.values().flat_map(|(_, batch)| batch);
            let all =
                self.ready.iter().chain(&self.delayed).chain(&self.unconfirmed).chain(pending);
            all.for_each(|keep_alive| core.postpone(keep_alive.id, now_ms));
        }
    }

    /// A revocation has an unknown outcome, so it may still be applied.
    pub fn revocation_failed(&mut self) {
        self.failed_revocations += 1;
    }

    /// The requested read index arrived or failed.
    pub fn leadership_confirmed(&mut self, batch_id: u64, is_confirmed: bool) {
        let Some((pending, mut batch)) = self.pending.remove(&batch_id) else { return };
        let requested_ms = match (pending, self.role) {
            (Pending::Confirmation { requested_ms }, _) if is_confirmed => requested_ms,
            (Pending::AppliedLog { requested_ms, failed_revocations }, Role::Leader(term))
                if is_confirmed =>
            {
                self.settled_revocations = self.settled_revocations.max(failed_revocations);
                batch.iter_mut().for_each(|keep_alive| keep_alive.applied_term = Some(term));
                requested_ms
            }
            (Pending::Confirmation { .. }, _) => return self.delayed.append(&mut self.unconfirmed),
            _ => return self.delayed.append(&mut batch),
        };
        let until_ms = self.confirmed_until_ms.max(self.covered_until_ms(requested_ms));
        self.confirmed_until_ms = until_ms;
        self.ready.extend(self.unconfirmed.extract_if(.., |it| it.arrived_ms < until_ms));
        self.ready.append(&mut batch);
    }

    /// The leases' checkpoints in the log were cleared, or that failed.
    pub fn checkpoints_cleared(&mut self, batch_id: u64, is_cleared: bool, core: &mut LeaseCore) {
        let Some((_, mut batch)) = self.pending.remove(&batch_id) else { return };
        if !is_cleared || core.leader_term().map(Role::Leader) != Some(self.role) {
            return self.delayed.append(&mut batch);
        }
        batch.iter().for_each(|keep_alive| core.checkpoint_cleared(keep_alive.id));
        self.ready.append(&mut batch);
    }

    /// The leader answered forwarded keep-alives, or that failed.
    pub fn leader_answered(
        &mut self,
        batch_id: u64,
        answer: Result<Vec<i64>, Error>,
    ) -> Effects<R> {
        let mut effects = Effects::default();
        let Some((Pending::Answer { leader, ids }, mut batch)) = self.pending.remove(&batch_id)
        else {
            return effects;
        };
        let Some(ttls_s) = answer.ok().filter(|ttls_s| ttls_s.len() == ids.len()) else {
            self.delayed.append(&mut batch);
            return effects;
        };
        let mut unanswered = Vec::new();
        for keep_alive in batch {
            match ttls_s[ids.partition_point(|id| *id < keep_alive.id)] {
                STILL_WAITING => unanswered.push(keep_alive),
                ttl_s => effects.answers.push((keep_alive.reply, Ok(ttl_s))),
            }
        }
        // In a batch of their own. Beside new keep-alives, they would be left waiting again.
        self.forward(unanswered, leader, &mut effects);
        effects
    }

    /// Answers or forwards the keep-alives that are new, or whose wait has ended.
    pub fn process(&mut self, core: &mut LeaseCore, role: Role, now_ms: u64) -> Effects<R> {
        let has_changed = self.set_role(role);
        let may_request = has_changed || self.pending.len() < self.settings.immediate_requests_max;
        let mut effects = Effects::default();
        self.process_ready(core, may_request, now_ms, &mut effects);
        effects
    }

    /// As [`Self::process`], but also times keep-alives out, and tries again what has failed or was delayed.
    /// This visits all keep-alives.
    pub fn retry(&mut self, core: &mut LeaseCore, role: Role, now_ms: u64) -> Effects<R> {
        self.set_role(role);
        self.delayed.append(&mut self.ready);
        self.ready = mem::take(&mut self.delayed);
        let mut effects = Effects::default();
        self.time_out(now_ms, &mut effects);
        self.process_ready(core, true, now_ms, &mut effects);
        effects
    }

    /// Stops waiting for the results of an earlier role or leader: renewing a lease twice is harmless.
    /// Returns whether the role has changed.
    fn set_role(&mut self, role: Role) -> bool {
        if mem::replace(&mut self.role, role) == role {
            return false;
        }
        let pending = mem::take(&mut self.pending).into_values().flat_map(|(_, batch)| batch);
        self.ready.extend(pending.chain(self.delayed.drain(..)).chain(self.unconfirmed.drain(..)));
        self.confirmed_until_ms = 0;
        // A leader begins when it has applied the entries of earlier terms.
        self.settled_revocations = self.failed_revocations;
        true
    }

    fn time_out(&mut self, now_ms: u64, effects: &mut Effects<R>) {
        let error = if self.role == Role::Leaderless { Error::NoLeader } else { Error::Timeout };
        let timeout_ms = self.settings.timeout_ms;
        let pending = self.pending.values_mut().map(|(_, batch)| batch);
        for batch in pending.chain([&mut self.ready, &mut self.unconfirmed]) {
            let late = batch.extract_if(.., |it| it.arrived_ms + timeout_ms <= now_ms);
            effects.answers.extend(late.map(|keep_alive| (keep_alive.reply, Err(error))));
        }
        self.pending.retain(|_, (pending, batch)| match pending {
            Pending::Confirmation { requested_ms } => now_ms < *requested_ms + timeout_ms,
            _ => !batch.is_empty(),
        });
    }

    fn process_ready(
        &mut self,
        core: &mut LeaseCore,
        may_request: bool,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) {
        let mut ready = mem::take(&mut self.ready);
        if !matches!(self.role, Role::Leader(_) | Role::NewLeader) {
            let from_peers = ready.extract_if(.., |keep_alive| keep_alive.from_peer);
            effects.answers.extend(from_peers.map(|it| (it.reply, Err(Error::NotLeader))));
        }
        match self.role {
            Role::Leader(term) => {
                let waiting = self.renew(ready, core, term, now_ms, effects);
                self.request(waiting, term, may_request, now_ms, effects);
            }
            Role::Follower(leader) if may_request => self.forward(ready, leader, effects),
            Role::FollowerOfEtcd(leader) if may_request => {
                self.forward_each(ready, leader, effects)
            }
            Role::Follower(_) | Role::FollowerOfEtcd(_) | Role::NewLeader | Role::Leaderless => {
                self.delayed.append(&mut ready);
            }
        }
    }

    /// Answers the keep-alives that wait for nothing. Returns those that need a request.
    fn renew(
        &mut self,
        ready: Vec<KeepAlive<R>>,
        core: &mut LeaseCore,
        term: u64,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) -> Waiting<R> {
        debug_assert_eq!(core.leader_term(), Some(term), "expiry times belong to another term");
        debug_assert!(
            2 * self.settings.confirmation_valid_ms <= core.promotion_grace_ms(),
            "a deposed leader could renew a lease beyond the grace that its successor gives"
        );
        let skips_confirmation = is_injected(InjectedFault::LeaseRenewedUnconfirmed);
        let mut waiting =
            Waiting { confirmation: Vec::new(), log: Vec::new(), checkpoint: Vec::new() };
        for keep_alive in ready {
            let has_waited_for_log = keep_alive.applied_term == Some(term);
            let needs_log = self.settled_revocations < self.failed_revocations
                || !core.contains(keep_alive.id) && !has_waited_for_log;
            if needs_log && !skips_confirmation {
                waiting.log.push(keep_alive);
                continue;
            }
            if keep_alive.arrived_ms >= self.confirmed_until_ms && !skips_confirmation {
                waiting.confirmation.push(keep_alive);
                continue;
            }
            match core.keep_alive(keep_alive.id, now_ms) {
                KeepAliveOutcome::Renewed(ttl_s) => {
                    effects.renewed += 1;
                    effects.answers.push((keep_alive.reply, Ok(ttl_s)));
                }
                KeepAliveOutcome::NotFound => effects.answers.push((keep_alive.reply, Ok(0))),
                KeepAliveOutcome::HasCheckpoint => waiting.checkpoint.push(keep_alive),
                KeepAliveOutcome::Revoking => self.delayed.push(keep_alive),
            }
        }
        waiting
    }

    /// Requests what the leader's keep-alives wait for.
    fn request(
        &mut self,
        waiting: Waiting<R>,
        term: u64,
        may_request: bool,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) {
        let Waiting { confirmation, log, checkpoint } = waiting;
        self.confirm_leadership(confirmation, now_ms, effects);
        if !may_request {
            return self.delayed.extend(log.into_iter().chain(checkpoint));
        }
        if !log.is_empty() {
            let failed_revocations = self.failed_revocations;
            let pending = Pending::AppliedLog { requested_ms: now_ms, failed_revocations };
            let batch_id = self.add_pending(pending, log);
            effects.actions.push(Action::ConfirmLeadership { batch_id, waits_for_apply: true });
        }
        if !checkpoint.is_empty() {
            let ids = distinct_ids(&checkpoint);
            let batch_id = self.add_pending(Pending::ClearedCheckpoints, checkpoint);
            effects.actions.push(Action::ClearCheckpoints { batch_id, term, ids });
        }
    }

    /// Lets keep-alives wait for a confirmation. Requests one unless the last request will cover them, and also
    /// if the last request takes long while keep-alives come in.
    fn confirm_leadership(
        &mut self,
        mut unconfirmed: Vec<KeepAlive<R>>,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) {
        let KeepAliveSettings { confirmation_valid_ms, timeout_ms, .. } = self.settings;
        let needs_request = match self.pending.get(&self.last_confirmation) {
            Some((Pending::Confirmation { requested_ms }, _)) => {
                let is_slow = now_ms > *requested_ms + confirmation_valid_ms / 4;
                let until_ms = self.covered_until_ms(*requested_ms);
                is_slow && now_ms < self.last_arrived_ms + timeout_ms
                    || unconfirmed.iter().any(|keep_alive| keep_alive.arrived_ms >= until_ms)
            }
            _ => !unconfirmed.is_empty() || !self.unconfirmed.is_empty(),
        };
        self.unconfirmed.append(&mut unconfirmed);
        if needs_request {
            let batch_id =
                self.add_pending(Pending::Confirmation { requested_ms: now_ms }, Vec::new());
            self.last_confirmation = batch_id;
            effects.actions.push(Action::ConfirmLeadership { batch_id, waits_for_apply: false });
        }
    }

    /// A confirmation that was requested at this time covers the keep-alives that arrive before the result.
    fn covered_until_ms(&self, requested_ms: u64) -> u64 {
        requested_ms + self.settings.confirmation_valid_ms.max(1)
    }

    fn forward(&mut self, mut all: Vec<KeepAlive<R>>, leader: u64, effects: &mut Effects<R>) {
        while !all.is_empty() {
            let batch = all.drain(..all.len().min(self.settings.batch_max)).collect();
            self.forward_batch(batch, leader, effects);
        }
    }

    /// Forwards each lease in a request of its own, so that its answer waits for no other lease. A lease has
    /// one request at a time: clients repeat an unanswered keep-alive, which must not lengthen the queue for
    /// the connections to etcd.
    fn forward_each(&mut self, all: Vec<KeepAlive<R>>, leader: u64, effects: &mut Effects<R>) {
        let last_sent = self.last_batch_id;
        let lease = |(batch_id, (_, batch)): (&u64, &(Pending, Vec<KeepAlive<R>>))| {
            Some((batch.first()?.id, *batch_id))
        };
        let mut batch_ids: BTreeMap<i64, u64> = self.pending.iter().filter_map(lease).collect();
        for keep_alive in all {
            let has_room = self.pending.len() < self.settings.etcd_requests_max;
            match batch_ids.get(&keep_alive.id).copied() {
                Some(batch_id) if batch_id > last_sent => {
                    self.pending.entry(batch_id).and_modify(|(_, batch)| batch.push(keep_alive));
                }
                None if has_room => {
                    batch_ids.insert(keep_alive.id, self.last_batch_id + 1);
                    self.forward_batch(vec![keep_alive], leader, effects);
                }
                _ => self.delayed.push(keep_alive),
            }
        }
    }

    fn forward_batch(&mut self, batch: Vec<KeepAlive<R>>, leader: u64, effects: &mut Effects<R>) {
        let ids = distinct_ids(&batch);
        let batch_id = self.add_pending(Pending::Answer { leader, ids: ids.clone() }, batch);
        effects.actions.push(Action::Forward { batch_id, leader, ids });
    }

    fn add_pending(&mut self, pending: Pending, batch: Vec<KeepAlive<R>>) -> u64 {
        self.last_batch_id += 1;
        self.pending.insert(self.last_batch_id, (pending, batch));
        self.last_batch_id
    }
}

/// Keep-alives at the leader, by what they wait for.
struct Waiting<R> {
    confirmation: Vec<KeepAlive<R>>,
    log: Vec<KeepAlive<R>>,
    checkpoint: Vec<KeepAlive<R>>,
}

/// The leases of a batch, in ascending order.
fn distinct_ids<R>(batch: &[KeepAlive<R>]) -> Vec<i64> {
    let mut ids: Vec<i64> = batch.iter().map(|keep_alive| keep_alive.id).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}
