//! Which endpoint gets new requests.

use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use crate::retry::random;

/// When a request has had no response for this long, further requests go to the next endpoint.
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);
/// The same for a request whose caller gives up.
pub(crate) const CANCEL_PATIENCE: Duration = Duration::from_millis(250);

/// A position in a list of endpoints.
#[derive(Debug)]
pub(crate) struct Cursor {
    position: AtomicUsize,
    count: usize,
}

impl Cursor {
    /// At the first of `count` endpoints. `count` must not be zero.
    pub(crate) fn first(count: usize) -> Self {
        Self { position: AtomicUsize::new(0), count }
    }

    /// At a random endpoint. The next cursor of this process begins one endpoint later.
    pub(crate) fn random(count: usize) -> Self {
        static NEXT: LazyLock<AtomicUsize> = LazyLock::new(|| AtomicUsize::new(random() as usize));
        Self { position: AtomicUsize::new(NEXT.fetch_add(1, Ordering::Relaxed) % count), count }
    }

    pub(crate) fn position(&self) -> usize {
        self.position.load(Ordering::Relaxed)
    }

    pub(crate) fn select(&self, position: usize) {
        self.position.store(position, Ordering::Relaxed);
    }

    /// Moves on to the next endpoint, unless another request has left `position` already.
    pub(crate) fn leave(&self, position: usize) {
        let next = (position + 1) % self.count;
        let _ =
            self.position.compare_exchange(position, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// Waits for a request, and calls `leave` if it is slow: its member may have fallen silent.
pub(crate) async fn leave_if_slow<T>(
    mut request: Pin<&mut impl Future<Output = T>>,
    leave: impl FnOnce(),
) -> T {
    if let Ok(result) = timeout(CANCEL_PATIENCE, &mut request).await {
        return result;
    }
    // If the caller gives up from here on, the dropped guard leaves the endpoint.
    let mut departure = Departure(Some(leave));
    if let Ok(result) = timeout(PATIENCE - CANCEL_PATIENCE, &mut request).await {
        departure.0 = None;
        return result;
    }
    drop(departure);
    request.await
}

/// Calls its function when it is dropped.
struct Departure<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> Drop for Departure<F> {
    fn drop(&mut self) {
        if let Some(leave) = self.0.take() {
            leave();
        }
    }
}
