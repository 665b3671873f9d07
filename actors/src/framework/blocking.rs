//! Work that may wait for the disk, for actors that share a thread with others.

use castd_storage::block_file::MayWait;
use tokio::runtime::Handle;

use super::Error;

/// Runs `work` on a thread that may wait for the disk. The simulator, which has no runtime, runs it
/// on the calling thread.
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
