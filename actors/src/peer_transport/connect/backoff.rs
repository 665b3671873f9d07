//! The delays between connection attempts.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::peer_transport::settings::BackoffLimits;

/// Exponential backoff with jitter, so that members that were disconnected at the same time do
/// not reconnect at the same time.
#[derive(Debug)]
pub(super) struct Backoff {
    min: Duration,
    max: Duration,
    /// The upper bound of the next delay.
    next: Duration,
    rng: SmallRng,
}

impl Backoff {
    pub(super) fn new(BackoffLimits { min, max }: BackoffLimits, seed: u64) -> Self {
        Self { min, max, next: min, rng: SmallRng::seed_from_u64(seed) }
    }

    /// Returns the delay before the next attempt: a random time between 50 % and 100 % of an upper
    /// bound. Each call doubles that bound, up to `max`.
    pub(super) fn delay(&mut self) -> Duration {
        let upper_bound = self.next;
        self.next = (upper_bound * 2).min(self.max);
        upper_bound.mul_f64(self.rng.random_range(0.5..=1.0))
    }

    /// Resets the delay to the minimum, and sets a new maximum.
    pub(super) fn restart(&mut self, max: Duration) {
        self.next = self.min;
        self.max = max;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn backoff_grows_to_the_maximum_until_reset() {
        let mut backoff = Backoff::new(BackoffLimits { min: 50 * MS, max: 400 * MS }, 1);
        let steps = [50, 100, 200, 400, 400];
        for step in steps {
            let delay = backoff.delay();
            assert!(delay >= step * MS / 2 && delay <= step * MS, "{delay:?} of {step} ms");
        }
        backoff.restart(400 * MS);
        assert!(backoff.delay() <= 50 * MS);
    }
}
