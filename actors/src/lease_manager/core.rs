//! The expiry of leases, as a state machine without I/O. Callers pass the time of a monotonic
//! clock in milliseconds.
//!
//! Expiry times belong to an *epoch*, which starts when this member's role changes. Those of
//! earlier epochs are invalid, so a new leader has nothing to clean up. A lease without a valid
//! expiry time has its whole TTL from the start of the epoch. On a leader,
//! [`LeaseCore::step`] schedules the expiry of a few leases at a time; a lease does not expire
//! before it is scheduled.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};

use super::Remaining;
use super::clock::LeaseClock;
use super::schedule::{Garbage, Lease, Schedule};
use crate::framework::{InjectedFault, is_injected};
use crate::mvcc::LeaseChange;

/// Limit of a batch of revocations when there are no other writes.
const BATCH_MAX_IDLE: usize = 128;
/// Limit of a batch beside few other writes.
const BATCH_MAX_FEW_WRITES: usize = 64;
/// Limit of any batch.
const BATCH_MAX: usize = 256;

/// Settings for the expiry of leases.
#[derive(Clone, Copy, Debug)]
pub struct LeaseSettings {
    /// Revocations in the first batch, before their cost is known.
    pub first_batch: usize,
    /// Time that a new leader adds to all leases: the previous leader may have renewed them
    /// for that long after it lost its leadership. It is the election timeout.
    pub promotion_grace_ms: u64,
    /// Leases that one [`LeaseCore::step`] handles.
    pub leases_per_step: usize,
    /// Whether a leader writes checkpoints, and starts from them. Otherwise it only clears those that
    /// it finds when it renews a lease: a leader that runs etcd would never clear them.
    pub uses_checkpoints: bool,
    /// The interval of checkpoints, for leases that expire later than that.
    pub checkpoint_interval_ms: u64,
    /// Checkpoints of leases in one tick.
    pub checkpoints_per_tick: usize,
    /// A longer time without a call means that the member was paused. It does not count.
    pub stall_ms: u64,
    /// Shorter TTLs are raised to this one. etcd proposes a TTL as its client sent it.
    pub ttl_min_s: i64,
}

impl Default for LeaseSettings {
    /// Checkpoints are as in etcd: 1000 leases at a time, every five minutes.
    fn default() -> Self {
        Self {
            first_batch: 16,
            promotion_grace_ms: 1000,
            leases_per_step: 2048,
            uses_checkpoints: true,
            checkpoint_interval_ms: 300_000,
            checkpoints_per_tick: 1000,
            stall_ms: 1500,
            ttl_min_s: 0,
        }
    }
}

/// The outcome of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepAliveOutcome {
    /// The lease is renewed, with this TTL in seconds.
    Renewed(i64),
    /// The lease has a checkpoint in the log, which must be cleared first: a new leader would
    /// start with the remaining time of the checkpoint.
    HasCheckpoint,
    /// The lease's revocation is proposed; its outcome is not known yet.
    Revoking,
    /// The lease does not exist.
    NotFound,
}

/// All leases and their expiry; see the module's documentation.
#[derive(Debug)]
pub struct LeaseCore {
    settings: LeaseSettings,
    clock: LeaseClock,
    leases: BTreeMap<i64, Lease>,
    /// The times of this epoch.
    schedule: Schedule,
    epoch: u64,
    epoch_start_ms: u64,
    /// The time that is added to all leases at the start of this epoch.
    grace_ms: u64,
    /// Where the leases start that are not scheduled in this epoch; `None` when all are.
    unscheduled: Option<Bound<i64>>,
    /// The times of earlier epochs.
    garbage: Garbage,
    /// Limit of the next batch of revocations.
    batch_limit: usize,
    /// The term in which this member leads.
    leader_term: Option<u64>,
}

impl LeaseCore {
    /// Starts with the leases of a checkpoint: id, granted TTL in seconds, and remaining
    /// seconds at its last lease checkpoint (0 for none).
    pub fn new(
        settings: LeaseSettings,
        leases: impl IntoIterator<Item = (i64, i64, i64)>,
        now_ms: u64,
    ) -> Self {
        let mut core = Self {
            settings,
            clock: LeaseClock::new(settings.stall_ms, now_ms),
            leases: BTreeMap::new(),
            schedule: Schedule::default(),
            epoch: 0,
            epoch_start_ms: now_ms,
            grace_ms: settings.promotion_grace_ms,
            unscheduled: None,
            garbage: Garbage::default(),
            batch_limit: settings.first_batch,
            leader_term: None,
        };
        core.reset(leases, now_ms);
        core
    }

    /// Replaces all leases, in the form of [`LeaseCore::new`].
    pub fn reset(&mut self, leases: impl IntoIterator<Item = (i64, i64, i64)>, now_ms: u64) {
        let lease = |(id, granted_ttl_s, checkpointed_ttl_s)| {
            let granted_ttl_s = self.settings.ttl_min_s.max(granted_ttl_s);
            (id, Lease { granted_ttl_s, checkpointed_ttl_s, ..Lease::default() })
        };
        let leases = leases.into_iter().map(lease).collect();
        self.garbage.add_leases(std::mem::replace(&mut self.leases, leases));
        let now_ms = self.clock.at(now_ms);
        self.start_epoch(now_ms);
    }

    /// Follows a change that Mvcc has applied.
    pub fn apply_change(&mut self, change: LeaseChange, now_ms: u64) {
        let now_ms = self.clock.at(now_ms);
        match change {
            LeaseChange::Granted { id, ttl_s } => {
                let ttl_s = ttl_s.max(self.settings.ttl_min_s);
                self.leases.insert(id, Lease { granted_ttl_s: ttl_s, ..Lease::default() });
                self.set_expiry(id, now_ms.saturating_add(millis(ttl_s)), now_ms);
            }
            LeaseChange::Revoked { id, keys } => {
                if let Some(lease) = self.leases.remove(&id) {
                    self.schedule.remove(id, &lease, self.epoch);
                }
                // Revoking a lease with many keys takes as long as revoking many leases.
                self.batch_limit = self.batch_limit.min(BATCH_MAX / keys.max(1)).max(1);
            }
            LeaseChange::Remaining { id, remaining_s } => {
                self.ensure_scheduled(id);
                let Some(lease) = self.leases.get_mut(&id) else { return };
                lease.checkpointed_ttl_s = remaining_s;
                lease.is_checkpointing = false;
                let expires_ms = now_ms.saturating_add(millis(lease.granted_ttl_s));
                // The previous leader may have cleared the checkpoint in order to renew the
                // lease, and this one may apply that after it became leader.
                if remaining_s == 0 && self.leader_term.is_some() && expires_ms > lease.expires_ms {
                    self.set_expiry(id, expires_ms, now_ms);
                }
            }
        }
    }

    /// Renews a lease, if nothing has to happen before that. Only for a leader. An expired
    /// lease can be renewed until its revocation is proposed.
    pub fn keep_alive(&mut self, id: i64, now_ms: u64) -> KeepAliveOutcome {
        debug_assert!(self.leader_term.is_some(), "only a leader renews leases");
        let now_ms = self.clock.at(now_ms);
        let Some(lease) = self.leases.get(&id) else { return KeepAliveOutcome::NotFound };
        if lease.is_revoking {
            return KeepAliveOutcome::Revoking;
        }
        let is_checkpointing = lease.is_checkpointing && lease.epoch == self.epoch;
        if lease.checkpointed_ttl_s > 0 || is_checkpointing {
            return KeepAliveOutcome::HasCheckpoint;
        }
        let ttl_s = lease.granted_ttl_s;
        self.set_expiry(id, now_ms.saturating_add(millis(ttl_s)), now_ms);
        KeepAliveOutcome::Renewed(ttl_s)
    }

    /// Whether a lease has expired whose revocation is not proposed yet.
    pub fn has_expired(&mut self, now_ms: u64) -> bool {
        let now_ms = self.clock.at(now_ms);
        self.schedule.expiries.first().is_some_and(|(expires_ms, _)| *expires_ms <= now_ms)
    }

    /// Gives an expired lease its TTL again, for a keep-alive that cannot be answered yet. That
    /// promises nothing, so it needs no confirmed leadership.
    pub fn postpone(&mut self, id: i64, now_ms: u64) {
        let now_ms = self.clock.at(now_ms);
        if let Some(lease) = self.leases.get(&id)
            && !lease.is_revoking
            && self.expires_ms(lease) <= now_ms
        {
            self.set_expiry(id, now_ms.saturating_add(millis(lease.granted_ttl_s)), now_ms);
        }
    }

    /// The lease's checkpoint in the log was cleared.
    pub fn checkpoint_cleared(&mut self, id: i64) {
        self.ensure_scheduled(id);
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.checkpointed_ttl_s = 0;
            lease.is_checkpointing = false;
        }
    }

    /// A lease's remaining time.
    pub fn time_to_live(&mut self, id: i64, now_ms: u64) -> Option<Remaining> {
        let now_ms = self.clock.at(now_ms);
        let lease = self.leases.get(&id)?;
        let left_ms = self.expires_ms(lease).saturating_sub(now_ms);
        // Part of the current millisecond has passed, so the result is always below the TTL.
        let ttl_s = i64::try_from(left_ms.saturating_sub(1) / 1000).unwrap_or(i64::MAX);
        Some(Remaining { granted_ttl_s: lease.granted_ttl_s, ttl_s })
    }

    /// Expiry times and ids of up to `count` leases with ids above `after` (`None`: all), in
    /// order of their ids. The times are precise only on the leader.
    pub fn list(&self, after: Option<i64>, count: usize) -> Vec<(u64, i64)> {
        let range = (after.map_or(Unbounded, Excluded), Unbounded);
        let leases = self.leases.range::<i64, _>(range).take(count);
        leases.map(|(id, lease)| (self.expires_ms(lease), *id)).collect()
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Number of leases.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }

    /// See [`LeaseSettings::promotion_grace_ms`].
    pub(super) fn promotion_grace_ms(&self) -> u64 {
        self.settings.promotion_grace_ms
    }

    /// The term in which this member leads; `None` when it does not.
    pub fn leader_term(&self) -> Option<u64> {
        self.leader_term
    }

    /// Sets the term in which this member leads. A new leader gives every lease its whole TTL,
    /// or the remaining time of its last checkpoint, since it does not know which leases the
    /// previous leader renewed. The same applies to a leader that leads again after another
    /// one.
    pub fn set_leader_term(&mut self, term: Option<u64>, now_ms: u64) {
        self.change_term(term, self.settings.promotion_grace_ms, now_ms);
    }

    /// As [`Self::set_leader_term`], for a leader whose election has not waited for the election timeout.
    /// Leases get that time too, so that their holders have as long to reconnect as with etcd.
    pub fn set_early_leader_term(&mut self, term: Option<u64>, now_ms: u64) {
        self.change_term(term, 2 * self.settings.promotion_grace_ms, now_ms);
    }

    fn change_term(&mut self, term: Option<u64>, grace_ms: u64, now_ms: u64) {
        if self.leader_term == term {
            return;
        }
        self.leader_term = term;
        self.grace_ms = grace_ms;
        let now_ms = self.clock.at(now_ms);
        match term {
            Some(_) if is_injected(InjectedFault::LeaseNotRenewedByLeader) => {}
            _ => self.start_epoch(now_ms),
        }
    }

    fn start_epoch(&mut self, now_ms: u64) {
        self.epoch += 1;
        self.epoch_start_ms = now_ms;
        self.garbage.add_schedule(std::mem::take(&mut self.schedule));
        self.unscheduled = self.schedules_expiry().then_some(Unbounded);
        self.step();
    }

    /// Whether [`LeaseCore::step`] has work left.
    pub fn has_work(&self) -> bool {
        self.unscheduled.is_some() || !self.garbage.is_empty()
    }

    /// Does a limited part of the work that a new epoch brings: schedules leases and frees data
    /// of earlier epochs.
    pub fn step(&mut self) {
        self.schedule_leases();
        self.garbage.free(self.settings.leases_per_step.max(1));
    }

    fn schedule_leases(&mut self) {
        let Some(mut start) = self.unscheduled.take() else { return };
        let epoch = self.epoch;
        let from_ms = self.epoch_start_ms + self.grace_ms;
        let checkpoint_ms = self.next_checkpoint_ms(self.epoch_start_ms);
        let mut left = self.settings.leases_per_step.max(1);
        for (id, lease) in self.leases.range_mut::<i64, _>((start, Unbounded)).take(left) {
            start = Excluded(*id);
            left -= 1;
            if lease.epoch != epoch {
                let expires_ms =
                    from_ms.saturating_add(lease.initial_ttl_ms(self.settings.uses_checkpoints));
                self.schedule.set_expiry(*id, lease, epoch, expires_ms);
                self.schedule.set_checkpoint(*id, lease, checkpoint_ms);
            }
        }
        if left == 0 {
            self.unscheduled = Some(start);
        }
    }

    /// Whether expiry is scheduled: only on a leader.
    fn schedules_expiry(&self) -> bool {
        self.leader_term.is_some()
            || is_injected(InjectedFault::LeaseEndedByFollower)
            || is_injected(InjectedFault::LeaseNotRenewedByLeader)
    }

    fn expires_ms(&self, lease: &Lease) -> u64 {
        if lease.epoch == self.epoch {
            return lease.expires_ms;
        }
        let from_ms = self.epoch_start_ms + self.grace_ms;
        from_ms.saturating_add(lease.initial_ttl_ms(self.settings.uses_checkpoints))
    }

    /// Schedules a lease before the values change from which its expiry is computed.
    fn ensure_scheduled(&mut self, id: i64) {
        let Some(lease) = self.leases.get(&id) else { return };
        if lease.epoch != self.epoch {
            self.set_expiry(id, self.expires_ms(lease), self.epoch_start_ms);
        }
    }

    /// The next batch of expired leases, which this member must revoke. For each of them,
    /// [`LeaseCore::apply_change`] or [`LeaseCore::revoke_failed`] must follow.
    pub fn take_expired(&mut self, now_ms: u64) -> Vec<i64> {
        let now_ms = self.clock.at(now_ms);
        if self.leader_term.is_none() && !is_injected(InjectedFault::LeaseEndedByFollower) {
            return Vec::new();
        }
        let mut expired = Vec::new();
        while expired.len() < self.batch_limit
            && let Some((expires_ms, id)) = self.schedule.expiries.first().copied()
            && expires_ms <= now_ms
        {
            self.schedule.expiries.pop_first();
            if let Some(lease) = self.leases.get_mut(&id) {
                debug_assert!(self.leader_term.is_some(), "only a leader lets leases expire");
                debug_assert!(!lease.is_revoking, "lease {id:x} is revoked twice");
                debug_assert_eq!(
                    (lease.epoch, lease.expires_ms),
                    (self.epoch, expires_ms),
                    "lease {id:x} expires at a time that a renewal or an election has replaced"
                );
                lease.is_revoking = true;
                expired.push(id);
            }
        }
        if expired.is_empty() {
            self.batch_limit = self.settings.first_batch;
        }
        expired
    }

    /// Adjusts the size of the next batch after one was applied. `other_entries` is the number
    /// of entries that were committed meanwhile beside the revocations. A batch delays them, so
    /// it is small beside few entries; beside many it is a third of the log.
    pub fn batch_applied(&mut self, other_entries: u64) {
        let limit = match usize::try_from(other_entries).unwrap_or(usize::MAX) {
            0 => BATCH_MAX_IDLE,
            others => (others / 2).clamp(BATCH_MAX_FEW_WRITES, BATCH_MAX),
        };
        self.batch_limit = (2 * self.batch_limit).min(limit);
    }

    /// A revocation failed. The lease is still expired.
    pub fn revoke_failed(&mut self, id: i64) {
        if let Some(lease) = self.leases.get_mut(&id)
            && lease.is_revoking
        {
            lease.is_revoking = false;
            if lease.epoch == self.epoch {
                self.schedule.expiries.insert((lease.expires_ms, id));
            }
        }
    }

    /// The leases that are due for a checkpoint, with their remaining seconds.
    pub fn take_due_checkpoints(&mut self, now_ms: u64) -> Vec<(i64, i64)> {
        let now_ms = self.clock.at(now_ms);
        let due: Vec<(u64, i64)> = self
            .schedule
            .checkpoints
            .iter()
            .take_while(|(at_ms, _)| *at_ms <= now_ms)
            .take(self.settings.checkpoints_per_tick)
            .copied()
            .collect();
        let mut checkpoints = Vec::with_capacity(due.len());
        for (_, id) in due {
            self.schedule_checkpoint(id, now_ms);
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            let left_s = lease.expires_ms.saturating_sub(now_ms).div_ceil(1000);
            let left_s = i64::try_from(left_s).unwrap_or(i64::MAX);
            // After an election a lease may have more time left than its TTL.
            if left_s < lease.granted_ttl_s && !lease.is_revoking {
                lease.is_checkpointing = true;
                checkpoints.push((id, left_s));
            }
        }
        checkpoints
    }

    fn set_expiry(&mut self, id: i64, expires_ms: u64, now_ms: u64) {
        if !self.schedules_expiry() {
            return;
        }
        if let Some(lease) = self.leases.get_mut(&id) {
            self.schedule.set_expiry(id, lease, self.epoch, expires_ms);
        }
        self.schedule_checkpoint(id, now_ms);
    }

    /// Schedules a lease's next checkpoint, if this member leads and the lease expires later.
    fn schedule_checkpoint(&mut self, id: i64, now_ms: u64) {
        let at_ms = self.next_checkpoint_ms(now_ms);
        let Some(lease) = self.leases.get_mut(&id) else { return };
        self.schedule.set_checkpoint(id, lease, at_ms);
    }

    fn next_checkpoint_ms(&self, now_ms: u64) -> Option<u64> {
        let writes_checkpoints = self.settings.uses_checkpoints && self.leader_term.is_some();
        writes_checkpoints.then_some(now_ms + self.settings.checkpoint_interval_ms)
    }
}

fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}
