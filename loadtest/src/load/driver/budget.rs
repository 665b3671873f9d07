//! What a run may write. Polling the members is not enough to stay within their resources: large values
//! fill a quota between two polls.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Bytes fill the quota and the disk. Changes of keys fill the memory, whatever their values.
#[derive(Debug, Default)]
pub(crate) struct WriteBudget {
    pub(crate) bytes: Account,
    pub(crate) changes: Account,
    /// Beyond this total of bytes, calls wait until the members have reported their sizes again. 0 for no limit.
    pause_bytes: AtomicU64,
    has_paused: AtomicBool,
}

/// The most that a call writes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    pub(super) bytes: u64,
    pub(super) changes: u64,
}

impl WriteBudget {
    /// Stays true once the budget was exceeded.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.bytes.is_exhausted() || self.changes.is_exhausted()
    }

    pub(crate) fn pause_beyond(&self, total_bytes: u64) {
        self.pause_bytes.store(total_bytes.max(1), Relaxed);
    }

    /// Whether any call had to wait.
    pub(crate) fn has_paused(&self) -> bool {
        self.has_paused.load(Relaxed)
    }

    /// Whether the next call has to wait.
    pub(super) fn must_pause(&self) -> bool {
        let pause_bytes = self.pause_bytes.load(Relaxed);
        let must_pause = pause_bytes != 0 && self.bytes.sent.load(Relaxed) > pause_bytes;
        if must_pause {
            self.has_paused.store(true, Relaxed);
        }
        must_pause
    }

    /// Returns whether a call may be sent.
    pub(super) fn take(&self, cost: Cost) -> bool {
        self.bytes.take(cost.bytes);
        self.changes.take(cost.changes);
        !self.is_exhausted()
    }

    /// Ends a call. Refused calls and those without a connection cost nothing, or a dead server would look full.
    pub(super) fn settle(&self, cost: Cost, is_answered: bool) {
        for (account, amount) in [(&self.bytes, cost.bytes), (&self.changes, cost.changes)] {
            if is_answered {
                account.answered.fetch_add(amount, Relaxed)
            } else {
                account.sent.fetch_sub(amount, Relaxed)
            };
        }
    }
}

/// Amounts since the start of the run.
#[derive(Debug, Default)]
pub(crate) struct Account {
    allowed: AtomicU64,
    sent: AtomicU64,
    answered: AtomicU64,
    is_exhausted: AtomicBool,
}

impl Account {
    pub(crate) fn allow(&self, total: u64) {
        self.allowed.store(total, Relaxed);
        self.take(0);
    }

    /// The amount of the calls that have a response.
    pub(crate) fn answered(&self) -> u64 {
        self.answered.load(Relaxed)
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Relaxed)
    }

    fn take(&self, amount: u64) {
        if self.sent.fetch_add(amount, Relaxed) + amount >= self.allowed.load(Relaxed) {
            self.is_exhausted.store(true, Relaxed);
        }
    }
}
