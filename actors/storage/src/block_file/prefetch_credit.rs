//! Decides whether single reads are worth a prefetch of their surroundings.
//!
//! On a disk that limits operations, a prefetch costs about as much as one read, and saves many. On a
//! disk that limits bandwidth, it costs hundreds of reads. So prefetches get time in proportion to
//! the time that single reads have taken.
//!
//! Measured with an empty page cache and 5 MB a second: a watch with `prev_kv` lags by 6.5 s, and by
//! 13 s if every read prefetches.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Prefetches may take this many times as long as the single reads.
const TIME_FACTOR: i64 = 3;

/// The limit of the credit and of the debt, so that one stall of the disk is soon forgotten.
const BALANCE_MAX_US: i64 = 300_000;

#[derive(Debug, Default)]
pub(super) struct PrefetchCredit {
    balance_us: AtomicI64,
}

impl PrefetchCredit {
    /// Counts a single read, and returns whether a prefetch may follow.
    pub(super) fn earn(&self, took: Duration) -> bool {
        self.add(TIME_FACTOR * took.as_micros() as i64);
        self.balance_us.load(Relaxed) >= 0
    }

    pub(super) fn spend(&self, took: Duration) {
        self.add(-(took.as_micros() as i64));
    }

    fn add(&self, time_us: i64) {
        let add = |balance_us: i64| (balance_us + time_us).clamp(-BALANCE_MAX_US, BALANCE_MAX_US);
        self.balance_us.update(Relaxed, Relaxed, add);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefetches_in_1000_reads(read_us: u64, prefetch_us: u64) -> usize {
        let credit = PrefetchCredit::default();
        let mut prefetches = 0;
        for _ in 0..1000 {
            if credit.earn(Duration::from_micros(read_us)) {
                credit.spend(Duration::from_micros(prefetch_us));
                prefetches += 1;
            }
        }
        prefetches
    }

    #[test]
    fn prefetches_are_frequent_only_where_they_cost_few_reads() {
        assert_eq!(prefetches_in_1000_reads(10_000, 20_000), 1000);
        assert_eq!(prefetches_in_1000_reads(200, 40_000), 16);
    }
}
