//! The pace of new connections to one endpoint.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::ConnectError;
use crate::retry::random;

const DELAY_FIRST: Duration = Duration::from_millis(20);
const DELAY_GROWTH: f64 = 1.6;
pub(crate) const DELAY_MAX: Duration = Duration::from_secs(2);
/// The longest delay while a lease may be about to end.
pub(crate) const URGENT_DELAY: Duration = Duration::from_millis(200);
/// An older failure does not count, because successful calls on `Client::channel` do not reset the delay.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// A delay that grows with each failure of an endpoint, until the endpoint answers a request.
#[derive(Debug)]
pub(crate) struct Backoff(watch::Sender<Option<Failure>>);

#[derive(Debug)]
struct Failure {
    at: Instant,
    /// Without the jitter.
    delay: Duration,
    retry_at: Instant,
    /// `None` if a connection was made, and has then broken.
    error: Option<ConnectError>,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    /// All failures within one delay count as one.
    pub(crate) fn record_failure(&self, error: Option<ConnectError>) {
        let at = Instant::now();
        self.0.send_modify(|last| match last {
            Some(last) if at < last.retry_at => last.error = error.or(last.error.take()),
            _ => {
                let recent = last.as_ref().filter(|last| at < last.at + FAILURE_AGE_MAX);
                let grown = recent.map(|last| last.delay.mul_f64(DELAY_GROWTH));
                let delay = grown.unwrap_or(DELAY_FIRST).min(DELAY_MAX);
                *last = Some(Failure { at, delay, retry_at: at + with_jitter(delay), error });
            }
        });
    }

    pub(crate) fn reset(&self) {
        if self.is_active() {
            self.0.send_replace(None);
        }
    }

    /// Shortens the current delay to [`URGENT_DELAY`].
    pub(crate) fn hurry(&self) {
        self.0.send_if_modified(|last| match last {
            Some(last) if last.retry_at > last.at + URGENT_DELAY => {
                last.retry_at = last.at + URGENT_DELAY;
                true
            }
            _ => false,
        });
    }

    /// Whether the endpoint has failed since its last answer.
    pub(crate) fn is_active(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// The end of the current delay, unless that has passed.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        self.0.borrow().as_ref().map(|last| last.retry_at).filter(|end| Instant::now() < *end)
    }

    pub(crate) fn last_error(&self) -> Option<ConnectError> {
        self.0.borrow().as_ref()?.error.clone()
    }

    pub(crate) async fn wait(&self) {
        let mut changes = self.0.subscribe();
        while let Some(end) = self.retry_at() {
            let _ = timeout_at(end, changes.changed()).await;
        }
    }
}

/// Takes up to a third off `delay`.
pub(crate) fn with_jitter(delay: Duration) -> Duration {
    delay - delay / 3 * random() / u32::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn delay_after_failures(backoff: &Backoff, count: usize) -> Duration {
        let start = Instant::now();
        for _ in 0..count {
            backoff.record_failure(None);
        }
        backoff.wait().await;
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn delay_grows_with_each_round_until_an_answer() {
        let backoff = Backoff::new();
        assert!(delay_after_failures(&backoff, 1000).await <= DELAY_FIRST);
        for _ in 0..20 {
            assert!(delay_after_failures(&backoff, 1).await <= DELAY_MAX);
        }
        let hurry = async { backoff.hurry() };
        assert_eq!(tokio::join!(delay_after_failures(&backoff, 1), hurry).0, URGENT_DELAY);
        assert!(delay_after_failures(&backoff, 1).await > DELAY_MAX / 2);
        backoff.reset();
        assert!(delay_after_failures(&backoff, 1).await <= DELAY_FIRST);
    }
}
