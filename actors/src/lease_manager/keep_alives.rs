//! The queue of keep-alives: which ones this member answers, and which ones it forwards to the
//! leader.
//!
//! A leader answers at once if its leadership was confirmed a moment ago. Otherwise it has a majority
//! confirm that first, which does not wait for writes. It waits until the committed entries are applied
//! only in these cases:
//!
//! | case | the entries may have |
//! |---|---|
//! | the lease is unknown | its grant |
//! | the first keep-alives of a term | revocations and checkpoints of the previous leader |
//! | the first keep-alives after a revocation has failed | that revocation |
//!
//! No lease expires while one of its keep-alives is in the leader's queue. A follower forwards keep-alives
//! in batches, a few at a time. Without a leader and after errors, keep-alives wait until they time out.

use std::collections::BTreeMap;

use super::core::{KeepAliveOutcome, LeaseCore};
use crate::shared::{Error, InjectedFault, is_injected};

/// Limits of the queue.
#[derive(Clone, Copy, Debug)]
pub struct KeepAliveSettings {
    /// How long a keep-alive may wait.
    pub timeout_ms: u64,
    /// How long a confirmed leadership is trusted. Another member may lead a moment after the
    /// confirmation, so this must be well below the time that a new leader adds to each lease.
    pub confirmation_valid_ms: u64,
    /// The pause after a failed request to the leader.
    pub retry_pause_ms: u64,
    /// Leases in one request to the leader.
    pub batch_max: usize,
    /// Concurrent requests to the leader.
    pub requests_max: usize,
    /// Keep-alives that may wait.
    pub capacity: usize,
}

impl Default for KeepAliveSettings {
    fn default() -> Self {
        Self {
            timeout_ms: 7000,
            confirmation_valid_ms: 500,
            retry_pause_ms: 50,
            batch_max: 1024,
            requests_max: 4,
            capacity: 16_384,
        }
    }
}

/// The leader, as far as this member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This member leads, in this term.
    Leader(u64),
    /// The member with this id leads.
    Follower(u64),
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

/// The results of [`KeepAliveQueue::process`]. `R` receives an answer.
#[derive(Debug)]
pub struct Effects<R> {
    /// The answers: a TTL in seconds, or 0 for a lease that does not exist.
    pub answers: Vec<(R, Result<i64, Error>)>,
    /// Number of leases that this member renewed.
    pub renewed: u64,
    /// What other keep-alives need.
    pub actions: Vec<Action>,
}

#[derive(Debug)]
struct KeepAlive<R> {
    id: i64,
    reply: R,
    deadline_ms: u64,
    /// Another member forwarded it. That member retries with the next leader.
    from_peer: bool,
    /// The term in which leadership was confirmed after this keep-alive arrived.
    confirmed_term: Option<u64>,
    /// The term in which all entries that were committed before this keep-alive arrived were applied.
    applied_term: Option<u64>,
}

/// What a batch waits for.
#[derive(Debug)]
enum Pending {
    Confirmation { start_ms: u64, term: u64, waits_for_apply: bool },
    ClearedCheckpoints { term: u64 },
    Answer { leader: u64 },
}

impl Pending {
    /// Whether it can still succeed in this role.
    fn is_valid(&self, role: Role) -> bool {
        match (self, role) {
            (
                Pending::Confirmation { term, .. } | Pending::ClearedCheckpoints { term },
                Role::Leader(current),
            ) => *term == current,
            (Pending::Answer { leader }, Role::Follower(current)) => *leader == current,
            _ => false,
        }
    }
}

/// The queue; see the module's documentation.
#[derive(Debug)]
pub struct KeepAliveQueue<R> {
    settings: KeepAliveSettings,
    waiting: Vec<KeepAlive<R>>,
    /// Batches by their ids.
    pending: BTreeMap<u64, (Pending, Vec<KeepAlive<R>>)>,
    last_batch_id: u64,
    /// Time and term of the last confirmation of leadership.
    confirmed: Option<(u64, u64)>,
    /// The term in which no revocation can be in the log that [`LeaseCore`] does not know of.
    caught_up_term: Option<u64>,
    /// When the leader may be asked again after an error.
    retry_ms: u64,
}

impl<R> KeepAliveQueue<R> {
    /// An empty queue.
    pub fn new(settings: KeepAliveSettings) -> Self {
        Self {
            settings,
            waiting: Vec::new(),
            pending: BTreeMap::new(),
            last_batch_id: 0,
            confirmed: None,
            caught_up_term: None,
            retry_ms: 0,
        }
    }

    /// Adds a keep-alive.
    ///
    /// # Errors
    /// Returns the reply when the queue is full.
    pub fn add(&mut self, id: i64, from_peer: bool, reply: R, now_ms: u64) -> Result<(), R> {
        if self.waiting.len() >= self.settings.capacity {
            return Err(reply);
        }
        let deadline_ms = now_ms + self.settings.timeout_ms;
        let (confirmed_term, applied_term) = (None, None);
        self.waiting.push(KeepAlive {
            id,
            reply,
            deadline_ms,
            from_peer,
            confirmed_term,
            applied_term,
        });
        Ok(())
    }

    /// Whether there are no keep-alives. Otherwise [`KeepAliveQueue::process`] must be called
    /// again.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.pending.is_empty()
    }

    /// Postpones the expiry of each lease that has a keep-alive in the queue. Must be called before
    /// expired leases are taken.
    pub fn postpone_expiry(&self, core: &mut LeaseCore, now_ms: u64) {
        if core.has_expired(now_ms) {
            let pending = self.pending.values().flat_map(|(_, batch)| batch);
            self.waiting
                .iter()
                .chain(pending)
                .for_each(|keep_alive| core.postpone(keep_alive.id, now_ms));
        }
    }

    /// A revocation has an unknown outcome, so it may still be applied.
    pub fn revocation_failed(&mut self) {
        self.caught_up_term = None;
    }

    /// The requested read index arrived or failed.
    pub fn leadership_confirmed(&mut self, batch_id: u64, is_confirmed: bool, now_ms: u64) {
        let Some((Pending::Confirmation { start_ms, term, waits_for_apply }, mut batch)) =
            self.pending.remove(&batch_id)
        else {
            return;
        };
        if is_confirmed && waits_for_apply {
            self.caught_up_term = Some(term);
            batch.iter_mut().for_each(|keep_alive| keep_alive.applied_term = Some(term));
        }
        // A late confirmation does not prove the leadership: the member may have been paused meanwhile.
        let elapsed_ms = now_ms.saturating_sub(start_ms);
        if is_confirmed && elapsed_ms <= 2 * self.settings.confirmation_valid_ms {
            self.confirmed = Some((start_ms, term));
            batch.iter_mut().for_each(|keep_alive| keep_alive.confirmed_term = Some(term));
        }
        self.waiting.append(&mut batch);
    }

    /// The leases' checkpoints in the log were cleared, or that failed.
    pub fn checkpoints_cleared(&mut self, batch_id: u64, is_cleared: bool, core: &mut LeaseCore) {
        let Some((Pending::ClearedCheckpoints { term }, mut batch)) =
            self.pending.remove(&batch_id)
        else {
            return;
        };
        if is_cleared && core.leader_term() == Some(term) {
            for keep_alive in &mut batch {
                core.checkpoint_cleared(keep_alive.id);
                keep_alive.confirmed_term = Some(term);
            }
        }
        self.waiting.append(&mut batch);
    }

    /// The leader answered forwarded keep-alives, or that failed. Returns the answers.
    pub fn leader_answered(
        &mut self,
        batch_id: u64,
        answer: Result<Vec<i64>, Error>,
        now_ms: u64,
    ) -> Vec<(R, Result<i64, Error>)> {
        let Some((Pending::Answer { .. }, mut batch)) = self.pending.remove(&batch_id) else {
            return Vec::new();
        };
        match answer {
            Ok(ttls_s) if ttls_s.len() == batch.len() => batch
                .into_iter()
                .zip(ttls_s)
                .map(|(keep_alive, ttl_s)| (keep_alive.reply, Ok(ttl_s)))
                .collect(),
            _ => {
                self.retry_ms = now_ms + self.settings.retry_pause_ms;
                self.waiting.append(&mut batch);
                Vec::new()
            }
        }
    }

    /// Answers, forwards or times out the waiting keep-alives.
    pub fn process(&mut self, core: &mut LeaseCore, role: Role, now_ms: u64) -> Effects<R> {
        let mut effects = Effects { answers: Vec::new(), renewed: 0, actions: Vec::new() };
        self.cancel_outdated(role);
        match role {
            Role::Leader(term) => self.renew(core, term, now_ms, &mut effects),
            Role::Follower(leader) => {
                self.reject_peers(&mut effects);
                self.forward(leader, now_ms, &mut effects);
            }
            Role::Leaderless => self.reject_peers(&mut effects),
        }
        let error = match role {
            Role::Leaderless => Error::NoLeader,
            _ => Error::Timeout,
        };
        for expired in self.waiting.extract_if(.., |keep_alive| keep_alive.deadline_ms <= now_ms) {
            effects.answers.push((expired.reply, Err(error)));
        }
        effects
    }

    /// Stops waiting for results of an earlier role or leader. Renewing a lease twice is
    /// harmless.
    fn cancel_outdated(&mut self, role: Role) {
        let outdated = self.pending.extract_if(.., |_, (pending, _)| !pending.is_valid(role));
        for (_, (_, mut batch)) in outdated {
            self.waiting.append(&mut batch);
        }
    }

    fn renew(&mut self, core: &mut LeaseCore, term: u64, now_ms: u64, effects: &mut Effects<R>) {
        debug_assert_eq!(core.leader_term(), Some(term), "expiry times belong to another term");
        debug_assert!(
            2 * self.settings.confirmation_valid_ms <= core.promotion_grace_ms(),
            "a deposed leader could renew a lease beyond the grace that its successor gives"
        );
        let is_recent = self.confirmed.is_some_and(|(at_ms, in_term)| {
            in_term == term && now_ms.saturating_sub(at_ms) < self.settings.confirmation_valid_ms
        });
        let (mut unapplied, mut unconfirmed, mut with_checkpoint) =
            (Vec::new(), Vec::new(), Vec::new());
        for mut keep_alive in std::mem::take(&mut self.waiting) {
            let skips_confirmation = is_injected(InjectedFault::LeaseRenewedUnconfirmed);
            let is_confirmed = keep_alive.confirmed_term == Some(term) || skips_confirmation;
            if self.caught_up_term != Some(term) && !skips_confirmation {
                unapplied.push(keep_alive);
                continue;
            }
            if !is_confirmed && !is_recent {
                unconfirmed.push(keep_alive);
                continue;
            }
            match core.keep_alive(keep_alive.id, now_ms) {
                KeepAliveOutcome::Renewed(ttl_s) => {
                    effects.renewed += 1;
                    effects.answers.push((keep_alive.reply, Ok(ttl_s)));
                }
                KeepAliveOutcome::NotFound
                    if keep_alive.applied_term == Some(term) || skips_confirmation =>
                {
                    effects.answers.push((keep_alive.reply, Ok(0)));
                }
                KeepAliveOutcome::NotFound => unapplied.push(keep_alive),
                KeepAliveOutcome::HasCheckpoint => with_checkpoint.push(keep_alive),
                KeepAliveOutcome::Revoking => {
                    keep_alive.confirmed_term = None;
                    self.waiting.push(keep_alive);
                }
            }
        }
        self.confirm_leadership(unapplied, true, term, now_ms, effects);
        self.confirm_leadership(unconfirmed, false, term, now_ms, effects);
        if !with_checkpoint.is_empty() {
            let ids = with_checkpoint.iter().map(|keep_alive| keep_alive.id).collect();
            let batch_id = self.add_pending(Pending::ClearedCheckpoints { term }, with_checkpoint);
            effects.actions.push(Action::ClearCheckpoints { batch_id, term, ids });
        }
    }

    /// Requests one read index for all `unconfirmed` keep-alives. If another one of its kind is pending,
    /// they wait for the next: it may have started before they arrived.
    fn confirm_leadership(
        &mut self,
        mut unconfirmed: Vec<KeepAlive<R>>,
        waits_for_apply: bool,
        term: u64,
        now_ms: u64,
        effects: &mut Effects<R>,
    ) {
        let is_confirming = self
            .pending
            .values()
            .any(|(pending, _)| matches!(pending, Pending::Confirmation { waits_for_apply: other, .. } if *other == waits_for_apply));
        if is_confirming || unconfirmed.is_empty() {
            return self.waiting.append(&mut unconfirmed);
        }
        let batch_id = self.add_pending(
            Pending::Confirmation { start_ms: now_ms, term, waits_for_apply },
            unconfirmed,
        );
        effects.actions.push(Action::ConfirmLeadership { batch_id, waits_for_apply });
    }

    fn forward(&mut self, leader: u64, now_ms: u64, effects: &mut Effects<R>) {
        let is_request = |(pending, _): &&(Pending, _)| matches!(pending, Pending::Answer { .. });
        let requests = self.pending.values().filter(is_request).count();
        let mut requests_left = self.settings.requests_max.saturating_sub(requests);
        while requests_left > 0 && now_ms >= self.retry_ms && !self.waiting.is_empty() {
            let count = self.waiting.len().min(self.settings.batch_max);
            let batch: Vec<KeepAlive<R>> = self.waiting.drain(..count).collect();
            let ids = batch.iter().map(|keep_alive| keep_alive.id).collect();
            let batch_id = self.add_pending(Pending::Answer { leader }, batch);
            effects.actions.push(Action::Forward { batch_id, leader, ids });
            requests_left -= 1;
        }
    }

    fn reject_peers(&mut self, effects: &mut Effects<R>) {
        for keep_alive in self.waiting.extract_if(.., |keep_alive| keep_alive.from_peer) {
            effects.answers.push((keep_alive.reply, Err(Error::NotLeader)));
        }
    }

    fn add_pending(&mut self, pending: Pending, batch: Vec<KeepAlive<R>>) -> u64 {
        self.last_batch_id += 1;
        self.pending.insert(self.last_batch_id, (pending, batch));
        self.last_batch_id
    }
}
