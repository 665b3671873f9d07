//! Expiries and checkpoints of leases, ordered by time.

use std::collections::{BTreeMap, BTreeSet};

/// The times of one lease.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lease {
    pub(super) granted_ttl_s: i64,
    /// The remaining TTL according to its last checkpoint in the log; 0 for the whole TTL.
    pub(super) checkpointed_ttl_s: i64,
    /// Its revocation is proposed.
    pub(super) is_revoking: bool,
    /// The epoch in which the following fields were set. They are invalid in later epochs.
    pub(super) epoch: u64,
    /// A checkpoint is proposed and not applied yet.
    pub(super) is_checkpointing: bool,
    pub(super) expires_ms: u64,
    /// When the next checkpoint is due; 0 for never.
    pub(super) checkpoint_ms: u64,
}

impl Lease {
    /// The TTL that a new leader starts with.
    pub(super) fn initial_ttl_ms(&self, uses_checkpoints: bool) -> u64 {
        let has_checkpoint = uses_checkpoints && self.checkpointed_ttl_s > 0;
        let ttl_s = if has_checkpoint { self.checkpointed_ttl_s } else { self.granted_ttl_s };
        u64::try_from(ttl_s).unwrap_or(0).saturating_mul(1000)
    }
}

/// Times in milliseconds and lease ids.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Without leases whose revocation is proposed.
    pub(super) expiries: BTreeSet<(u64, i64)>,
    pub(super) checkpoints: BTreeSet<(u64, i64)>,
}

impl Schedule {
    /// Sets a lease's expiry. Its times of another epoch become invalid.
    pub(super) fn set_expiry(&mut self, id: i64, lease: &mut Lease, epoch: u64, expires_ms: u64) {
        if lease.epoch == epoch {
            self.expiries.remove(&(lease.expires_ms, id));
        } else {
            lease.epoch = epoch;
            lease.is_checkpointing = false;
            lease.checkpoint_ms = 0;
        }
        lease.expires_ms = expires_ms;
        if !lease.is_revoking {
            self.expiries.insert((expires_ms, id));
        }
    }

    /// Sets a lease's next checkpoint, unless the lease expires before it. The expiry must be
    /// set.
    pub(super) fn set_checkpoint(&mut self, id: i64, lease: &mut Lease, at_ms: Option<u64>) {
        if lease.checkpoint_ms > 0 {
            self.checkpoints.remove(&(lease.checkpoint_ms, id));
        }
        lease.checkpoint_ms = at_ms.filter(|at_ms| lease.expires_ms > *at_ms).unwrap_or(0);
        if lease.checkpoint_ms > 0 {
            self.checkpoints.insert((lease.checkpoint_ms, id));
        }
    }

    /// Removes a revoked lease.
    pub(super) fn remove(&mut self, id: i64, lease: &Lease, epoch: u64) {
        if lease.epoch == epoch {
            self.expiries.remove(&(lease.expires_ms, id));
            self.checkpoints.remove(&(lease.checkpoint_ms, id));
        }
    }
}

/// Collections that are no longer used. They are freed in steps, since dropping a million
/// entries at once would delay consensus.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    times: Vec<BTreeSet<(u64, i64)>>,
    leases: Vec<BTreeMap<i64, Lease>>,
}

impl Garbage {
    pub(super) fn is_empty(&self) -> bool {
        self.times.is_empty() && self.leases.is_empty()
    }

    pub(super) fn add_schedule(&mut self, schedule: Schedule) {
        let sets = [schedule.expiries, schedule.checkpoints];
        self.times.extend(sets.into_iter().filter(|set| !set.is_empty()));
    }

    pub(super) fn add_leases(&mut self, leases: BTreeMap<i64, Lease>) {
        if !leases.is_empty() {
            self.leases.push(leases);
        }
    }

    /// Frees up to `entries_max` entries.
    pub(super) fn free(&mut self, entries_max: usize) {
        for _ in 0..entries_max {
            if let Some(times) = self.times.last_mut() {
                times.pop_first();
                self.times.pop_if(|times| times.is_empty());
            } else if let Some(leases) = self.leases.last_mut() {
                leases.pop_first();
                self.leases.pop_if(|leases| leases.is_empty());
            } else {
                return;
            }
        }
    }
}
