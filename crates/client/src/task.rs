//! Work that goes on while its caller is not polled.

use std::future::poll_fn;
use std::panic::resume_unwind;
use std::task::{Context, Poll, ready};

use tokio::task::JoinSet;

/// A future in a task of its own. Dropping the `Task` cancels the future.
///
/// A stream keeps its unfinished work between calls of `next`, and may not be polled for long. Outside a
/// task, that work would miss its timeouts and block the users of its locks.
#[derive(Debug)]
pub(crate) struct Task<T>(JoinSet<T>);

impl<T: Send + 'static> Task<T> {
    pub(crate) fn spawn(future: impl Future<Output = T> + Send + 'static) -> Self {
        let mut set = JoinSet::new();
        set.spawn(future);
        Self(set)
    }

    /// Waits for the result, which is returned only once. Safe to cancel.
    pub(crate) async fn join(&mut self) -> T {
        poll_fn(|context| self.poll_join(context)).await
    }

    pub(crate) fn poll_join(&mut self, context: &mut Context<'_>) -> Poll<T> {
        match ready!(self.0.poll_join_next(context)) {
            Some(Ok(output)) => Poll::Ready(output),
            Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Some(Err(_)) | None => Poll::Pending,
        }
    }
}
