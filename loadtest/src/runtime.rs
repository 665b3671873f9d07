//! Single-threaded runtimes: clients share state in `Rc`.

use std::time::Duration;

use tokio::runtime::{Builder, LocalOptions};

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
