//! Thread pools for blocking work that would otherwise delay the network threads.

use std::sync::Arc;

use castd_storage::Code;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ServiceError;

/// Waits for a permit of a semaphore that is never closed.
pub(crate) async fn acquire(permits: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(permits).acquire_owned().await.expect("the semaphore is never closed")
}

/// A pool of threads for blocking work.
#[derive(Debug)]
pub(crate) struct Threads {
    /// The pool consists of this runtime's blocking threads; no async tasks run on the runtime.
    /// Always `Some`, until `drop` takes the runtime out.
    runtime: Option<Runtime>,
}

impl Threads {
    /// Creates a pool of at most `max` threads. Each thread is named `name`.
    pub(crate) fn new(name: &str, max: usize) -> Self {
        let runtime = Builder::new_current_thread()
            .thread_name(name)
            .max_blocking_threads(max)
            .build()
            .expect("a runtime without I/O and timers needs no system resources");
        Self { runtime: Some(runtime) }
    }

    /// Runs `work`, and releases `permit` when it is done. Once started, `work` completes even if
    /// the future is dropped.
    ///
    /// # Errors
    /// `Internal` when `work` panics or the member stops.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        permit: impl Send + 'static,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let failed = |error: &dyn std::fmt::Display| {
            ServiceError::new(Code::Internal, format!("castd: request failed: {error}"))
        };
        let Some(runtime) = &self.runtime else { return Err(failed(&"the member stops")) };
        let task = runtime.handle().spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        task.await.map_err(|error| failed(&error))
    }
}

impl Drop for Threads {
    /// Shuts the runtime down in the background. Simply dropping the runtime would block, which is
    /// not allowed in an async context.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
