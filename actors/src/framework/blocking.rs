//! Moves disk I/O to another thread, so that an actor does not block the actors that share its
//! thread.

use castd_storage::Error;
use castd_storage::block_file::MayWait;
use tokio::runtime::Handle;

/// Runs `work` on tokio's blocking thread pool, and passes it [`MayWait`], the permission to wait
/// for the disk. The simulator has no tokio runtime, so there `work` runs on the calling thread.
///
/// # Errors
/// [`Error::Stopped`] when the member stops.
#[expect(clippy::disallowed_methods, reason = "the thread runs no async tasks")]
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce(MayWait) -> T + Send + 'static,
) -> Result<T, Error> {
    match Handle::try_current() {
        Ok(runtime) => {
            let running = runtime.spawn_blocking(|| work(MayWait::on_this_thread()));
            running.await.map_err(|_| Error::Stopped)
        }
        Err(_) => Ok(work(MayWait::on_this_thread())),
    }
}
