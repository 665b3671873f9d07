//! Limits the rate of repeated log lines, like zap's sampler.

use super::Level;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// Number of equal lines per second that are all written.
const LINES_PER_SECOND: u64 = 100;
/// After those, one of this many lines is written.
const SAMPLE_INTERVAL: u64 = 100;
/// Number of counters.
const COUNTERS: usize = 1024;
const SECOND_MICROS: i64 = 1_000_000;

/// Counts lines per second by the hash of level and message. Different lines may share a counter,
/// and are then dropped earlier.
pub(super) struct Sampler {
    counters: Box<[Counter]>,
}

#[derive(Default)]
struct Counter {
    ends_at: AtomicI64,
    count: AtomicU64,
}

impl Sampler {
    pub(super) fn new() -> Self {
        Self { counters: std::iter::repeat_with(Counter::default).take(COUNTERS).collect() }
    }

    /// Whether to write a line. `now` is in microseconds since 1970. Lines of level `dpanic` and
    /// above are always written.
    pub(super) fn admits(&self, level: Level, message: &str, now: i64) -> bool {
        if level >= Level::Dpanic {
            return true;
        }
        let mut hasher = DefaultHasher::new();
        (level, message).hash(&mut hasher);
        let index = usize::try_from(hasher.finish() % COUNTERS as u64).unwrap_or(0);
        let count = self.counters[index].next(now);
        count <= LINES_PER_SECOND || (count - LINES_PER_SECOND).is_multiple_of(SAMPLE_INTERVAL)
    }
}

impl Counter {
    /// The number of this line in the current second, starting at 1. Relaxed ordering is
    /// sufficient: a race at the end of a second only miscounts a few lines.
    fn next(&self, now: i64) -> u64 {
        let ends_at = self.ends_at.load(Ordering::Relaxed);
        if now < ends_at {
            return self.count.fetch_add(1, Ordering::Relaxed) + 1;
        }
        self.count.store(1, Ordering::Relaxed);
        self.ends_at.store(now.saturating_add(SECOND_MICROS), Ordering::Relaxed);
        1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lines_are_sampled_and_counted_anew_each_second() {
        let sampler = Sampler::new();
        let admitted = |from: i64, lines: i64| {
            (0..lines).filter(|i| sampler.admits(Level::Warn, "slow", from + i)).count()
        };
        assert_eq!(admitted(0, 1000), 100 + 9);
        assert_eq!(admitted(SECOND_MICROS, 50), 50);
        assert!((0..1000).all(|i| sampler.admits(Level::Fatal, "slow", i)));
    }
}
