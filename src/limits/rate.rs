//! A limit for each second, with a burst of one second.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

const SECOND_NS: u64 = 1_000_000_000;

/// The generic cell rate algorithm, which needs no lock. Unlike the crate `governor`, it admits an
/// amount above the burst, and checks without taking.
#[derive(Debug)]
pub(super) struct Rate {
    per_second: u64,
    started: Instant,
    /// When the whole burst is available again, counted from `started`.
    refilled_ns: AtomicU64,
}

impl Rate {
    pub(super) fn new(per_second: u64) -> Self {
        Self { per_second, started: Instant::now(), refilled_ns: AtomicU64::new(0) }
    }

    /// Whether `amount` is left. An amount above the burst needs the whole burst, and later calls pay
    /// for the excess.
    pub(super) fn has_room(&self, amount: u64, now: Instant) -> bool {
        let now_ns = (now - self.started).as_nanos() as u64;
        let used_ns = self.refilled_ns.load(Relaxed).saturating_sub(now_ns);
        self.per_second > 0 && used_ns <= SECOND_NS.saturating_sub(self.cost_ns(amount))
    }

    /// Call this only after [`Self::has_room`].
    pub(super) fn take(&self, amount: u64, now: Instant) {
        let now_ns = (now - self.started).as_nanos() as u64;
        let cost_ns = self.cost_ns(amount);
        self.refilled_ns
            .update(Relaxed, Relaxed, |at_ns| at_ns.max(now_ns).saturating_add(cost_ns));
    }

    fn cost_ns(&self, amount: u64) -> u64 {
        amount.saturating_mul(SECOND_NS) / self.per_second
    }
}
