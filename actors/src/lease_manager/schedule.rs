//! Expiries and checkpoints of leases, ordered by time.

use std::collections::{BTreeMap, BTreeSet};

use crate::messages::lease_manager::LeaseDeadline;

/// The TTL, the expiry time and the checkpoint state of one lease.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lease {
    pub(super) granted_ttl_s: i64,
    /// The remaining TTL in the lease's last checkpoint in the log; 0 if it has no checkpoint.
    pub(super) checkpointed_ttl_s: i64,
    /// Whether this member has proposed to revoke the lease.
    pub(super) is_revoking: bool,
    /// The epoch in which the fields below were set; they are invalid in any later epoch. A new
    /// epoch starts when this member gains or loses the leadership, or installs a snapshot.
    pub(super) epoch: u64,
    /// Whether a checkpoint is proposed and not applied yet.
    pub(super) is_checkpointing: bool,
    pub(super) expires_ms: u64,
    /// When the next checkpoint is due; 0 for never.
    pub(super) checkpoint_ms: u64,
}

impl Lease {
    /// The TTL that a new leader gives this lease: the checkpointed time if checkpoints are used
    /// and the lease has one, and otherwise the granted TTL.
    pub(super) fn initial_ttl_ms(&self, uses_checkpoints: bool) -> u64 {
        let has_checkpoint = uses_checkpoints && self.checkpointed_ttl_s > 0;
        let ttl_s = if has_checkpoint { self.checkpointed_ttl_s } else { self.granted_ttl_s };
        millis(ttl_s)
    }
}

/// Converts a TTL to milliseconds. A negative TTL counts as 0.
pub(super) fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

/// The times at which leases expire or are due for a checkpoint, the earliest first. Valid for one
/// epoch (see [`Lease::epoch`]).
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The expiry times of the leases. A lease is left out while its revocation is proposed.
    pub(super) expiries: BTreeSet<LeaseDeadline>,
    /// The next checkpoint of each lease that lives long enough to need one.
    pub(super) checkpoints: BTreeSet<LeaseDeadline>,
}

impl Schedule {
    /// Sets a lease's expiry time. If the lease was last scheduled in an earlier epoch (before a
    /// leader change or a snapshot), also resets the lease's checkpoint state.
    pub(super) fn set_expiry(&mut self, id: i64, lease: &mut Lease, epoch: u64, expires_ms: u64) {
        if lease.epoch == epoch {
            self.expiries.remove(&LeaseDeadline { at_ms: lease.expires_ms, id });
        } else {
            lease.epoch = epoch;
            lease.is_checkpointing = false;
            lease.checkpoint_ms = 0;
        }
        lease.expires_ms = expires_ms;
        if !lease.is_revoking {
            self.expiries.insert(LeaseDeadline { at_ms: expires_ms, id });
        }
    }

    /// Schedules a lease's next checkpoint for `at_ms`. The lease gets no checkpoint if `at_ms` is
    /// `None`, or if the lease expires first. Call [`Self::set_expiry`] for the current epoch
    /// before this.
    pub(super) fn set_checkpoint(&mut self, id: i64, lease: &mut Lease, at_ms: Option<u64>) {
        if lease.checkpoint_ms > 0 {
            self.checkpoints.remove(&LeaseDeadline { at_ms: lease.checkpoint_ms, id });
        }
        lease.checkpoint_ms = match at_ms {
            Some(at_ms) if at_ms < lease.expires_ms => at_ms,
            _ => 0,
        };
        if lease.checkpoint_ms > 0 {
            self.checkpoints.insert(LeaseDeadline { at_ms: lease.checkpoint_ms, id });
        }
    }

    /// Removes the deadlines of a revoked lease. The schedule contains them only if they were set
    /// in the current `epoch`.
    pub(super) fn remove(&mut self, id: i64, lease: &Lease, epoch: u64) {
        if lease.epoch == epoch {
            self.expiries.remove(&LeaseDeadline { at_ms: lease.expires_ms, id });
            self.checkpoints.remove(&LeaseDeadline { at_ms: lease.checkpoint_ms, id });
        }
    }
}

/// Collections that are no longer used. They are freed in small steps, because dropping a million
/// entries at once would block the thread that LeaseManager shares with RaftNode.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    times: Vec<BTreeSet<LeaseDeadline>>,
    leases: Vec<BTreeMap<i64, Lease>>,
}

impl Garbage {
    pub(super) fn is_empty(&self) -> bool {
        self.times.is_empty() && self.leases.is_empty()
    }

    /// Takes over an outdated schedule, to free it later.
    pub(super) fn add_schedule(&mut self, schedule: Schedule) {
        for times in [schedule.expiries, schedule.checkpoints] {
            if !times.is_empty() {
                self.times.push(times);
            }
        }
    }

    /// Takes over outdated leases, to free them later.
    pub(super) fn add_leases(&mut self, leases: BTreeMap<i64, Lease>) {
        if !leases.is_empty() {
            self.leases.push(leases);
        }
    }

    /// Frees up to `entries_max` entries: first deadlines, then leases. Drops each collection that
    /// becomes empty.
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
