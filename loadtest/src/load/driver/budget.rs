//! Bytes that a run may write. Polling the size of the store is not enough to stay below its
//! quota: large values fill it between two polls.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// All counts are bytes since the start of the run.
#[derive(Debug, Default)]
pub(crate) struct WriteBudget {
    allowed: AtomicU64,
    sent: AtomicU64,
    answered: AtomicU64,
    is_exhausted: AtomicBool,
}

impl WriteBudget {
    pub(crate) fn allow(&self, total_bytes: u64) {
        self.allowed.store(total_bytes, Relaxed);
        self.take(0);
    }

    /// Bytes of the calls that have a response.
    pub(crate) fn answered_bytes(&self) -> u64 {
        self.answered.load(Relaxed)
    }

    /// Stays true once the budget was exceeded.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Relaxed)
    }

    /// Returns whether a call that writes `bytes` may be sent.
    pub(super) fn take(&self, bytes: u64) -> bool {
        if self.sent.fetch_add(bytes, Relaxed) + bytes >= self.allowed.load(Relaxed) {
            self.is_exhausted.store(true, Relaxed);
        }
        !self.is_exhausted()
    }

    /// Ends a call. Calls without a connection cost nothing, or a dead server would look full.
    pub(super) fn settle(&self, bytes: u64, is_answered: bool) {
        match is_answered {
            true => self.answered.fetch_add(bytes, Relaxed),
            false => self.sent.fetch_sub(bytes, Relaxed),
        };
    }
}
