//! The clock of the actors.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The current time as tokio's timers see it. This is the system's monotonic time, unless a test
/// has paused tokio's clock.
pub(crate) fn timer_now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// A monotonic clock. All clones of a clock show the same time.
#[derive(Clone, Debug)]
pub struct Clock {
    start: Instant,
    /// For a manual clock, the milliseconds since `start`. `None` for the system's clock.
    manual_ms: Option<Arc<AtomicU64>>,
}

impl Clock {
    /// The system's monotonic clock. [`Self::now_ms`] counts from the moment of this call.
    pub fn real() -> Self {
        Self { start: timer_now(), manual_ms: None }
    }

    /// A clock that the caller sets by hand. It reads the current time, in milliseconds, from `ms`.
    pub fn manual(ms: Arc<AtomicU64>) -> Self {
        Self { manual_ms: Some(ms), ..Self::real() }
    }

    /// The current time.
    pub fn now(&self) -> Instant {
        match &self.manual_ms {
            Some(ms) => self.start + Duration::from_millis(ms.load(Relaxed)),
            None => timer_now(),
        }
    }

    /// The milliseconds since this clock started.
    pub fn now_ms(&self) -> u64 {
        u64::try_from((self.now() - self.start).as_millis()).unwrap_or(u64::MAX)
    }
}
