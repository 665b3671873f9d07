//! Limits how often something happens, such as the same log message.

use std::time::{Duration, Instant};

/// Allows one event per interval.
#[derive(Debug)]
pub struct Throttle {
    interval: Duration,
    last: Option<Instant>,
}

impl Throttle {
    /// Creates a throttle that allows its first event at once, and then one event per `interval`.
    pub fn new(interval: Duration) -> Self {
        Self { interval, last: None }
    }

    /// Returns whether an event at `now` is allowed. An allowed event starts a new interval.
    pub fn pass(&mut self, now: Instant) -> bool {
        let allowed = self.last.is_none_or(|last| now.duration_since(last) >= self.interval);
        if allowed {
            self.last = Some(now);
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn throttle_allows_one_event_per_interval() {
        let start = Instant::now();
        let mut throttle = Throttle::new(100 * MS);
        assert!(throttle.pass(start));
        assert!(!throttle.pass(start + 99 * MS));
        assert!(throttle.pass(start + 100 * MS));
    }
}
