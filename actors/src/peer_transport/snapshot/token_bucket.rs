//! A token bucket, which limits the rate at which snapshots are sent.

use std::time::{Duration, Instant};

/// The bucket's capacity is its tokens per second divided by this number: 200 ms worth of tokens.
const CAPACITY_DIVISOR: f64 = 5.0;

/// A token bucket. It holds at most as many tokens as it earns in 200 ms.
#[derive(Debug)]
pub(super) struct TokenBucket {
    per_second: f64,
    tokens: f64,
    updated_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket that earns `per_second` tokens per second, starting at `now`.
    pub(super) fn new(per_second: u64, now: Instant) -> Self {
        let per_second = per_second.max(1) as f64;
        Self { per_second, tokens: per_second / CAPACITY_DIVISOR, updated_at: now }
    }

    pub(super) fn rate(&self) -> u64 {
        self.per_second as u64
    }

    pub(super) fn set_rate(&mut self, per_second: u64) {
        self.per_second = per_second.max(1) as f64;
    }

    /// Takes `tokens`, even if the balance becomes negative. Returns the time until the balance is
    /// no longer negative.
    pub(super) fn take(&mut self, tokens: usize, now: Instant) -> Duration {
        let elapsed = now.saturating_duration_since(self.updated_at);
        let earned = elapsed.as_secs_f64() * self.per_second;
        self.updated_at = now;
        let capacity = self.per_second / CAPACITY_DIVISOR;
        let available = (self.tokens + earned).min(capacity);
        self.tokens = available - tokens as f64;
        let missing_tokens = -self.tokens;
        let wait_s = (missing_tokens / self.per_second).max(0.0);
        Duration::from_secs_f64(wait_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn token_bucket_limits_the_rate() {
        let start = Instant::now();
        let mut now = start;
        let mut bucket = TokenBucket::new(1000, now);
        for _ in 0..100 {
            now += bucket.take(100, now);
        }
        // The bucket starts with 200 tokens, so earning the other 9,800 takes 9.8 seconds.
        let elapsed = now - start;
        assert!(elapsed >= 9790 * MS && elapsed <= 9810 * MS, "{elapsed:?}");
    }
}
