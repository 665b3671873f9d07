//! Single-threaded runtimes: clients share state in `Rc`.

use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, LocalOptions};

use crate::error::LoadError;

/// How often conditions that other threads change are checked.
pub(crate) const POLL: Duration = Duration::from_millis(20);

/// Runs a future on a new runtime of the calling thread, on which `spawn_local` works.
pub(crate) fn block_on<T>(
    future: impl Future<Output = Result<T, LoadError>>,
) -> Result<T, LoadError> {
    Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .map_err(LoadError::Runtime)?
        .block_on(future)
}

/// Waits for a condition that another thread changes.
pub(crate) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(POLL).await;
    }
}

/// Measures how much of its time the current runtime has work to do. Unlike CPU time, this
/// includes the time in which the thread was preempted.
pub(crate) struct BusyClock {
    start: Instant,
    busy_before: Duration,
}

impl BusyClock {
    pub(crate) fn start() -> Self {
        Self { start: Instant::now(), busy_before: Self::busy() }
    }

    /// From 0 to 1.
    pub(crate) fn share(&self) -> f64 {
        (Self::busy() - self.busy_before).div_duration_f64(self.start.elapsed()).min(1.0)
    }

    fn busy() -> Duration {
        Handle::current().metrics().worker_total_busy_duration(0)
    }
}
