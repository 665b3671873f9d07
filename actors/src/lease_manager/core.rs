//! The expiry of leases, as a state machine without I/O. Callers pass the time of a monotonic
//! clock in milliseconds.
//!
//! Expiry times belong to an *epoch*. A new epoch starts when this member gains or loses the
//! leadership, and when a snapshot replaces the leases. Starting an epoch invalidates all expiry
//! times without visiting any lease. A lease without a valid expiry time gets its whole TTL plus a
//! grace period, counted from the start of the epoch.
//!
//! On a leader, [`LeaseCore::step`] then *schedules* a few leases at a time: it stores their expiry
//! times, and adds them to a set that is ordered by time. A lease does not expire before it is
//! scheduled.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::time::Duration;

use castd_proto::etcdserverpb::LeaseCheckpoint;
use castd_storage::mvcc::{LeaseChange, LeaseMeta};
use castd_storage::{InjectedFault, Term, is_injected};

use super::clock::LeaseClock;
use super::schedule::{Garbage, Lease, Schedule, millis};
use crate::messages::lease_manager::{LeaseDeadline, Remaining};

/// Maximum number of expired leases that are revoked in one batch while the cluster has no other
/// writes.
const BATCH_MAX_IDLE: usize = 128;
/// Maximum number of expired leases that are revoked in one batch while the cluster has a light
/// load of other writes. It is lower than [`BATCH_MAX_IDLE`], because a batch delays those writes.
const BATCH_MAX_FEW_WRITES: usize = 64;
/// Maximum number of revocations in any batch.
const BATCH_MAX: usize = 256;

/// Settings for the expiry of leases.
#[derive(Clone, Copy, Debug)]
pub struct LeaseSettings {
    /// Number of revocations in the first batch after leases start to expire. Later batches adapt
    /// their size to the load.
    pub first_batch: usize,
    /// Time that a new leader adds to all leases, because the previous leader may have gone on
    /// renewing them after it lost its leadership. Set to the election timeout.
    pub promotion_grace_ms: u64,
    /// Number of leases that one `LeaseCore::step` handles.
    pub leases_per_step: usize,
    /// Whether lease checkpoints are used. If so, the leader records each lease's remaining TTL in
    /// the raft log. A new leader then continues with that remaining TTL instead of the full TTL.
    ///
    /// Even if this is off, a leader clears a lease's existing checkpoint when it renews the lease.
    /// Otherwise the outdated checkpoint would stay, because a later leader that runs etcd would
    /// never clear it.
    pub uses_checkpoints: bool,
    /// The time between two checkpoints of a lease. A lease with less time left than this gets no
    /// checkpoint.
    pub checkpoint_interval_ms: u64,
    /// Maximum number of leases that are checkpointed in one tick.
    pub checkpoints_per_tick: usize,
    /// If more time than this passes between two readings of the clock, `LeaseCore` assumes that
    /// the process was paused. A pause does not count towards a lease's TTL.
    pub stall_ms: u64,
    /// The minimum TTL; shorter TTLs are raised to it. The raft log can contain shorter TTLs,
    /// because an etcd member proposes the TTL exactly as its client sent it.
    pub ttl_min_s: i64,
}

impl LeaseSettings {
    /// The settings for this election timeout. As in etcd, the shortest TTL is 1.5 election timeouts,
    /// rounded up to whole seconds, so that a lease outlives an election.
    pub fn new(election: Duration) -> Self {
        let election_ms = u64::try_from(election.as_millis()).unwrap_or(u64::MAX);
        let ttl_min_s = (election.as_millis() * 3).div_ceil(2000);
        Self {
            promotion_grace_ms: election_ms,
            ttl_min_s: i64::try_from(ttl_min_s).unwrap_or(i64::MAX),
            ..Self::default()
        }
    }
}

impl Default for LeaseSettings {
    /// The checkpoint settings match etcd's: 1000 leases at a time, every five minutes.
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
    /// The lease is not renewed, because it has a checkpoint in the raft log. The caller must clear
    /// the checkpoint first. Otherwise a new leader would use the checkpoint's remaining time, and
    /// the renewal would be lost.
    HasCheckpoint,
    /// The lease's revocation is proposed; its outcome is not known yet.
    Revoking,
    /// The lease does not exist.
    NotFound,
}

/// Tracks all leases and decides when they expire. The module's documentation explains how.
#[derive(Debug)]
pub struct LeaseCore {
    settings: LeaseSettings,
    clock: LeaseClock,
    leases: BTreeMap<i64, Lease>,
    /// The upcoming expiries and lease checkpoints, ordered by time.
    schedule: Schedule,
    /// The number of the current *epoch*. A new epoch starts when this member gains or loses the
    /// leadership, or installs a snapshot. It invalidates all stored expiry times.
    epoch: u64,
    epoch_start_ms: u64,
    /// Extra time that is added to the TTL of each lease that already existed at `epoch_start_ms`.
    grace_ms: u64,
    /// The lease id at which [`Self::step`] continues to add leases to `schedule`; `None` when no
    /// leases are left to add.
    next_to_schedule: Option<Bound<i64>>,
    /// Obsolete schedules and leases. [`Self::step`] frees them a few at a time.
    garbage: Garbage,
    /// Maximum number of revocations in the next batch.
    batch_limit: usize,
    /// The term in which this member is the leader; `None` if it is not the leader.
    leader_term: Option<Term>,
}

impl LeaseCore {
    /// Creates the state of a follower. `leases` are the leases that were loaded from disk.
    pub fn new(
        settings: LeaseSettings,
        leases: impl IntoIterator<Item = LeaseMeta>,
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
            next_to_schedule: None,
            garbage: Garbage::default(),
            batch_limit: settings.first_batch,
            leader_term: None,
        };
        core.reset(leases, now_ms);
        core
    }

    /// Replaces all leases, after a snapshot was installed.
    pub fn reset(&mut self, leases: impl IntoIterator<Item = LeaseMeta>, now_ms: u64) {
        let ttl_min_s = self.settings.ttl_min_s;
        let new_leases = leases.into_iter().map(|LeaseMeta { id, ttl_s, remaining_s }| {
            let granted_ttl_s = ttl_s.max(ttl_min_s);
            (id, Lease { granted_ttl_s, checkpointed_ttl_s: remaining_s, ..Lease::default() })
        });
        let old_leases = std::mem::replace(&mut self.leases, new_leases.collect());
        // The old leases are freed in small steps, because dropping them at once could take long.
        self.garbage.add_leases(old_leases);
        let now_ms = self.clock.subtract_pauses(now_ms);
        self.start_epoch(now_ms);
    }

    /// Updates the leases after Mvcc has applied a grant, a revocation or a lease checkpoint.
    pub fn apply_change(&mut self, change: LeaseChange, now_ms: u64) {
        let now_ms = self.clock.subtract_pauses(now_ms);
        match change {
            LeaseChange::Granted { id, ttl_s } => self.apply_grant(id, ttl_s, now_ms),
            LeaseChange::Revoked { id, keys } => self.apply_revocation(id, keys),
            LeaseChange::Remaining { id, remaining_s } => {
                self.apply_checkpoint(id, remaining_s, now_ms)
            }
        }
    }

    fn apply_grant(&mut self, id: i64, ttl_s: i64, now_ms: u64) {
        let granted_ttl_s = ttl_s.max(self.settings.ttl_min_s);
        self.leases.insert(id, Lease { granted_ttl_s, ..Lease::default() });
        self.restart_ttl(id, granted_ttl_s, now_ms);
    }

    /// Removes a revoked lease, and adapts the size of the next batch of revocations.
    fn apply_revocation(&mut self, id: i64, deleted_keys: usize) {
        if let Some(lease) = self.leases.remove(&id) {
            self.schedule.remove(id, &lease, self.epoch);
        }
        // A revocation takes longer the more keys it deletes. Assume that the next leases have as
        // many keys as this lease, and shrink the next batch so that it deletes at most about
        // `BATCH_MAX` keys.
        let affordable_leases = BATCH_MAX / deleted_keys.max(1);
        self.batch_limit = self.batch_limit.min(affordable_leases).max(1);
    }

    /// Records a lease checkpoint. A `remaining_s` of 0 clears the checkpoint.
    fn apply_checkpoint(&mut self, id: i64, remaining_s: i64, now_ms: u64) {
        self.ensure_scheduled(id);
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.checkpointed_ttl_s = remaining_s;
        lease.is_checkpointing = false;
        if remaining_s != 0 || self.leader_term.is_none() {
            return;
        }
        // This member is the leader, and the entry clears the checkpoint. A leader clears a
        // checkpoint in order to renew the lease. The previous leader may have done so just before
        // this member was elected, so treat the entry as a renewal.
        let renewed_expiry_ms = now_ms.saturating_add(millis(lease.granted_ttl_s));
        if renewed_expiry_ms > lease.expires_ms {
            self.set_expiry(id, renewed_expiry_ms, now_ms);
        }
    }

    /// Renews a lease, unless it has a checkpoint or is being revoked. Only for a leader. An
    /// expired lease can be renewed until its revocation is proposed.
    pub fn keep_alive(&mut self, id: i64, now_ms: u64) -> KeepAliveOutcome {
        debug_assert!(self.leader_term.is_some(), "only a leader renews leases");
        let now_ms = self.clock.subtract_pauses(now_ms);
        let Some(lease) = self.leases.get(&id) else { return KeepAliveOutcome::NotFound };
        if lease.is_revoking {
            return KeepAliveOutcome::Revoking;
        }
        // Whether a checkpoint is proposed but not applied yet. The lease's flag is outdated if it
        // was set in an earlier epoch, that is, before the last leadership change or snapshot.
        let is_checkpointing = lease.is_checkpointing && lease.epoch == self.epoch;
        if lease.checkpointed_ttl_s > 0 || is_checkpointing {
            return KeepAliveOutcome::HasCheckpoint;
        }
        let ttl_s = lease.granted_ttl_s;
        self.restart_ttl(id, ttl_s, now_ms);
        KeepAliveOutcome::Renewed(ttl_s)
    }

    /// Whether any lease has expired and still needs its revocation to be proposed.
    pub fn has_expired(&mut self, now_ms: u64) -> bool {
        let now_ms = self.clock.subtract_pauses(now_ms);
        self.schedule.expiries.first().is_some_and(|expiry| expiry.at_ms <= now_ms)
    }

    /// Restarts the TTL of an expired lease, so that it is not revoked while its keep-alive waits
    /// for an answer. Unlike a renewal, this needs no confirmation of the leadership, because the
    /// client gets no answer that it could rely on.
    pub fn postpone(&mut self, id: i64, now_ms: u64) {
        let now_ms = self.clock.subtract_pauses(now_ms);
        if let Some(lease) = self.leases.get(&id)
            && !lease.is_revoking
            && self.expires_ms(lease) <= now_ms
        {
            self.restart_ttl(id, lease.granted_ttl_s, now_ms);
        }
    }

    /// Records that the lease's checkpoint in the log was cleared.
    pub fn checkpoint_cleared(&mut self, id: i64) {
        self.ensure_scheduled(id);
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.checkpointed_ttl_s = 0;
            lease.is_checkpointing = false;
        }
    }

    /// A lease's remaining time; `None` if the lease does not exist.
    pub fn time_to_live(&mut self, id: i64, now_ms: u64) -> Option<Remaining> {
        let now_ms = self.clock.subtract_pauses(now_ms);
        let lease = self.leases.get(&id)?;
        let left_ms = self.expires_ms(lease).saturating_sub(now_ms);
        // Part of the current millisecond has already passed, so subtract 1 ms. As a result, a
        // lease that was just renewed for 10 s reports 9 s.
        let ttl_s = i64::try_from(left_ms.saturating_sub(1) / 1000).unwrap_or(i64::MAX);
        Some(Remaining { granted_ttl_s: lease.granted_ttl_s, ttl_s })
    }

    /// Returns the expiry times of up to `count` leases, in order of their ids. The list starts
    /// after the id `after`, or at the first lease if `after` is `None`. The times are precise only
    /// on the leader.
    pub fn list(&self, after: Option<i64>, count: usize) -> Vec<LeaseDeadline> {
        let start = after.map_or(Unbounded, Excluded);
        let page = self.leases.range::<i64, _>((start, Unbounded)).take(count);
        page.map(|(&id, lease)| LeaseDeadline { at_ms: self.expires_ms(lease), id }).collect()
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Number of leases.
    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }

    /// The extra time that a new leader gives all leases; see
    /// [`LeaseSettings::promotion_grace_ms`].
    pub(super) fn promotion_grace_ms(&self) -> u64 {
        self.settings.promotion_grace_ms
    }

    /// Stops or resumes the countdown of all leases.
    pub(super) fn set_clock_stopped(&mut self, is_stopped: bool, now_ms: u64) {
        self.clock.set_stopped(is_stopped, now_ms);
    }

    /// The term in which this member leads; `None` when it does not.
    pub fn leader_term(&self) -> Option<Term> {
        self.leader_term
    }

    /// Sets the term in which this member leads; `None` if it does not lead.
    ///
    /// A new leader does not know which leases the previous leader has renewed. So it gives every
    /// lease its whole TTL, or the remaining time of the lease's last checkpoint. This also applies
    /// when the same member is re-elected in a later term.
    pub fn set_leader_term(&mut self, term: Option<Term>, now_ms: u64) {
        self.change_term(term, self.settings.promotion_grace_ms, now_ms);
    }

    /// Sets the term in which this member leads, after it won an *early* election: one that ended
    /// before the election timeout had passed.
    ///
    /// Unlike [`Self::set_leader_term`], this extends the leases by two election timeouts instead
    /// of one. Clients then have as much time to reconnect as after etcd's slower election.
    pub fn set_early_leader_term(&mut self, term: Option<Term>, now_ms: u64) {
        self.change_term(term, 2 * self.settings.promotion_grace_ms, now_ms);
    }

    /// Records the term in which this member leads. If the term has changed, restarts the TTLs of
    /// all leases, and adds `grace_ms` to each.
    fn change_term(&mut self, term: Option<Term>, grace_ms: u64, now_ms: u64) {
        if self.leader_term == term {
            return;
        }
        self.leader_term = term;
        self.grace_ms = grace_ms;
        let now_ms = self.clock.subtract_pauses(now_ms);
        // A deliberate bug that tests can switch on: a new leader keeps the old expiry times.
        if term.is_some() && is_injected(InjectedFault::LeaseNotRenewedByLeader) {
            return;
        }
        self.start_epoch(now_ms);
    }

    /// Invalidates the expiry times of all leases. On a leader, also begins to compute the new
    /// expiry times; [`Self::step`] continues that work.
    fn start_epoch(&mut self, now_ms: u64) {
        self.epoch += 1;
        self.epoch_start_ms = now_ms;
        self.garbage.add_schedule(std::mem::take(&mut self.schedule));
        // `Unbounded` means that scheduling begins with the first lease.
        self.next_to_schedule = if self.schedules_expiry() { Some(Unbounded) } else { None };
        self.step();
    }

    /// Whether [`LeaseCore::step`] has work left.
    pub fn has_work(&self) -> bool {
        self.next_to_schedule.is_some() || !self.garbage.is_empty()
    }

    /// Does a small part of the work that follows a leadership change or a snapshot. It computes
    /// the new expiry times of a few leases, and frees some obsolete data.
    pub fn step(&mut self) {
        self.schedule_leases();
        self.garbage.free(self.settings.leases_per_step.max(1));
    }

    /// Schedules the expiry and the first checkpoint of the next few leases.
    fn schedule_leases(&mut self) {
        let Some(start) = self.next_to_schedule.take() else { return };
        let ttl_start_ms = self.ttl_start_ms();
        let checkpoint_ms = self.next_checkpoint_ms(self.epoch_start_ms);
        let mut leases_left = self.settings.leases_per_step.max(1);
        for (&id, lease) in self.leases.range_mut::<i64, _>((start, Unbounded)) {
            // A grant or a keep-alive may have scheduled the lease already.
            let is_scheduled = lease.epoch == self.epoch;
            if !is_scheduled {
                let ttl_ms = lease.initial_ttl_ms(self.settings.uses_checkpoints);
                let expires_ms = ttl_start_ms.saturating_add(ttl_ms);
                self.schedule.set_expiry(id, lease, self.epoch, expires_ms);
                self.schedule.set_checkpoint(id, lease, checkpoint_ms);
            }
            leases_left -= 1;
            if leases_left == 0 {
                self.next_to_schedule = Some(Excluded(id));
                break;
            }
        }
    }

    /// Whether this member schedules the expiry of leases. Only a leader does, unless a test has
    /// injected a fault.
    fn schedules_expiry(&self) -> bool {
        self.leader_term.is_some()
            || is_injected(InjectedFault::LeaseEndedByFollower)
            || is_injected(InjectedFault::LeaseNotRenewedByLeader)
    }

    /// The time from which a lease's TTL counts, unless the lease was granted or renewed after the
    /// last leadership change or snapshot.
    fn ttl_start_ms(&self) -> u64 {
        self.epoch_start_ms + self.grace_ms
    }

    /// When a lease expires. If the lease is not in `schedule` yet, computes its expiry time.
    fn expires_ms(&self, lease: &Lease) -> u64 {
        let is_scheduled = lease.epoch == self.epoch;
        if is_scheduled {
            return lease.expires_ms;
        }
        let ttl_ms = lease.initial_ttl_ms(self.settings.uses_checkpoints);
        self.ttl_start_ms().saturating_add(ttl_ms)
    }

    /// Adds a lease to `schedule`, which fixes its expiry time, unless it was added already. Call
    /// this before changing the lease's checkpoint, because until then the expiry time is computed
    /// from that checkpoint.
    fn ensure_scheduled(&mut self, id: i64) {
        let Some(lease) = self.leases.get(&id) else { return };
        let is_scheduled = lease.epoch == self.epoch;
        if !is_scheduled {
            let expires_ms = self.expires_ms(lease);
            self.set_expiry(id, expires_ms, self.epoch_start_ms);
        }
    }

    /// Returns the ids of the next batch of expired leases, and marks these leases as being
    /// revoked. The caller must propose the revocations, and report each outcome with
    /// [`LeaseCore::apply_change`] or [`LeaseCore::revoke_failed`].
    pub fn take_expired(&mut self, now_ms: u64) -> Vec<i64> {
        let now_ms = self.clock.subtract_pauses(now_ms);
        // Only a leader lets leases expire, unless a test has injected a fault.
        if self.leader_term.is_none() && !is_injected(InjectedFault::LeaseEndedByFollower) {
            return Vec::new();
        }
        let mut expired = Vec::new();
        while expired.len() < self.batch_limit {
            let Some(&LeaseDeadline { at_ms, id }) = self.schedule.expiries.first() else { break };
            if at_ms > now_ms {
                break;
            }
            self.schedule.expiries.pop_first();
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            debug_assert!(self.leader_term.is_some(), "only a leader lets leases expire");
            debug_assert!(!lease.is_revoking, "lease {id:x} is revoked twice");
            debug_assert_eq!(
                (lease.epoch, lease.expires_ms),
                (self.epoch, at_ms),
                "lease {id:x} expires at a time that a renewal or an election has replaced"
            );
            lease.is_revoking = true;
            expired.push(id);
        }
        if expired.is_empty() {
            // The backlog is cleared. When leases expire again, start with a small batch.
            self.batch_limit = self.settings.first_batch;
        }
        expired
    }

    /// Doubles the size of the next batch of revocations, up to a limit. Call it after a batch was
    /// applied.
    ///
    /// The limit depends on `other_entries`, the number of other log entries that were committed
    /// during that batch. Revocations delay other writes, so a light load of other writes gets a
    /// lower limit than an idle cluster. Under a heavy load, the limit is half of `other_entries`,
    /// so that revocations make up a third of the new log entries.
    pub fn batch_applied(&mut self, other_entries: u64) {
        let other_entries = usize::try_from(other_entries).unwrap_or(usize::MAX);
        let limit = if other_entries == 0 {
            BATCH_MAX_IDLE
        } else {
            (other_entries / 2).clamp(BATCH_MAX_FEW_WRITES, BATCH_MAX)
        };
        self.batch_limit = (2 * self.batch_limit).min(limit);
    }

    /// Records that a revocation has failed, and cannot take effect while this member leads in its
    /// term. The lease stays expired, so it is revoked again.
    pub fn revoke_failed(&mut self, id: i64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        if !lease.is_revoking {
            return;
        }
        lease.is_revoking = false;
        let has_valid_expiry = lease.epoch == self.epoch;
        if has_valid_expiry {
            self.schedule.expiries.insert(LeaseDeadline { at_ms: lease.expires_ms, id });
        }
    }

    /// Returns the lease checkpoints that are due, and schedules the next checkpoint of these
    /// leases. The caller must propose the returned checkpoints.
    pub fn take_due_checkpoints(&mut self, now_ms: u64) -> Vec<LeaseCheckpoint> {
        let now_ms = self.clock.subtract_pauses(now_ms);
        let due = self.schedule.checkpoints.iter().take_while(|next| next.at_ms <= now_ms);
        let due_ids: Vec<i64> =
            due.take(self.settings.checkpoints_per_tick).map(|next| next.id).collect();
        let mut checkpoints = Vec::with_capacity(due_ids.len());
        for id in due_ids {
            self.schedule_checkpoint(id, now_ms);
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            let left_ms = lease.expires_ms.saturating_sub(now_ms);
            let left_s = i64::try_from(left_ms.div_ceil(1000)).unwrap_or(i64::MAX);
            // Because of the grace period after an election, a lease may have more time left than
            // its TTL. Such a lease needs no checkpoint.
            if left_s < lease.granted_ttl_s && !lease.is_revoking {
                lease.is_checkpointing = true;
                checkpoints.push(LeaseCheckpoint { id, remaining_ttl: left_s });
            }
        }
        checkpoints
    }

    /// Sets a lease's expiry to `ttl_s` seconds from now.
    fn restart_ttl(&mut self, id: i64, ttl_s: i64, now_ms: u64) {
        self.set_expiry(id, now_ms.saturating_add(millis(ttl_s)), now_ms);
    }

    /// Schedules a lease's expiry and its next checkpoint. Does nothing on a follower.
    fn set_expiry(&mut self, id: i64, expires_ms: u64, now_ms: u64) {
        if !self.schedules_expiry() {
            return;
        }
        if let Some(lease) = self.leases.get_mut(&id) {
            self.schedule.set_expiry(id, lease, self.epoch, expires_ms);
        }
        self.schedule_checkpoint(id, now_ms);
    }

    /// Schedules a lease's next checkpoint one checkpoint interval from now. No checkpoint is
    /// scheduled if this member writes no checkpoints, or if the lease expires before then.
    fn schedule_checkpoint(&mut self, id: i64, now_ms: u64) {
        let at_ms = self.next_checkpoint_ms(now_ms);
        let Some(lease) = self.leases.get_mut(&id) else { return };
        self.schedule.set_checkpoint(id, lease, at_ms);
    }

    /// When a lease's next checkpoint is due: one checkpoint interval after `now_ms`. `None` if
    /// this member writes no lease checkpoints.
    fn next_checkpoint_ms(&self, now_ms: u64) -> Option<u64> {
        let writes_checkpoints = self.settings.uses_checkpoints && self.leader_term.is_some();
        writes_checkpoints.then_some(now_ms + self.settings.checkpoint_interval_ms)
    }
}
