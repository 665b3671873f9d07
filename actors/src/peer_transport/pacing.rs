//! The delays between connection attempts, and the rate limit of snapshots.

use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// Exponential backoff with jitter, so that members that were disconnected at the same time do
/// not reconnect at the same time.
#[derive(Debug)]
pub(super) struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
    rng: SmallRng,
}

impl Backoff {
    pub(super) fn new((min, max): (Duration, Duration), seed: u64) -> Self {
        Self { min, max, next: min, rng: SmallRng::seed_from_u64(seed) }
    }

    /// The delay before the next attempt: between half and all of the current step.
    pub(super) fn delay(&mut self) -> Duration {
        let step = self.next;
        self.next = (step * 2).min(self.max);
        step.mul_f64(self.rng.random_range(0.5..=1.0))
    }

    /// To be called after a successful attempt.
    pub(super) fn reset(&mut self) {
        self.next = self.min;
    }
}

/// A token bucket that holds the tokens of 200 ms.
#[derive(Debug)]
pub(super) struct TokenBucket {
    per_second: f64,
    tokens: f64,
    updated_at: Instant,
}

impl TokenBucket {
    /// A full bucket at `now`.
    pub(super) fn new(per_second: u64, now: Instant) -> Self {
        let per_second = per_second.max(1) as f64;
        Self { per_second, tokens: per_second / 5.0, updated_at: now }
    }

    pub(super) fn rate(&self) -> u64 {
        self.per_second as u64
    }

    pub(super) fn set_rate(&mut self, per_second: u64) {
        self.per_second = per_second.max(1) as f64;
    }

    /// Takes `tokens`, which may leave a debt; returns the time until it is paid.
    pub(super) fn take(&mut self, tokens: usize, now: Instant) -> Duration {
        let earned = now.saturating_duration_since(self.updated_at).as_secs_f64() * self.per_second;
        self.updated_at = now;
        self.tokens = (self.tokens + earned).min(self.per_second / 5.0) - tokens as f64;
        Duration::from_secs_f64((-self.tokens / self.per_second).max(0.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn backoff_grows_to_the_maximum_until_reset() {
        let mut backoff = Backoff::new((50 * MS, 400 * MS), 1);
        let steps = [50, 100, 200, 400, 400];
        for step in steps {
            let delay = backoff.delay();
            assert!(delay >= step * MS / 2 && delay <= step * MS, "{delay:?} of {step} ms");
        }
        backoff.reset();
        assert!(backoff.delay() <= 50 * MS);
    }

    #[test]
    fn token_bucket_limits_the_rate() {
        let start = Instant::now();
        let mut now = start;
        let mut bucket = TokenBucket::new(1000, now);
        for _ in 0..100 {
            now += bucket.take(100, now);
        }
        // 10,000 tokens less the initial 200.
        let elapsed = now - start;
        assert!(elapsed >= 9790 * MS && elapsed <= 9810 * MS, "{elapsed:?}");
    }
}
