//! One connection's share of the pending writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::sync::Semaphore;

/// Maximum number of one connection's writes in raft. Further writes wait, so that other
/// connections can overtake them. With 10 ms for a commit, a connection can write 25,000 times a
/// second.
const PROPOSED_MAX: usize = 256;

/// The pending writes of one connection.
#[derive(Debug)]
pub struct Share {
    proposed: Semaphore,
    pending_bytes: AtomicUsize,
    bytes_max: usize,
}

/// A pending write of a [`Share`], released on drop.
#[derive(Debug)]
pub struct SharePermit {
    share: Arc<Share>,
    bytes: usize,
    is_proposed: bool,
}

impl Share {
    /// A share that refuses writes while more than `bytes_max` are pending.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        let proposed = Semaphore::new(PROPOSED_MAX);
        Arc::new(Self { proposed, pending_bytes: AtomicUsize::new(0), bytes_max })
    }

    /// Waits until a write may be proposed, in the order of the calls. `None` if it is refused.
    pub async fn acquire(self: &Arc<Self>, bytes: usize) -> Option<SharePermit> {
        let before = self.pending_bytes.fetch_add(bytes, Relaxed);
        let mut permit = SharePermit { share: Arc::clone(self), bytes, is_proposed: false };
        if before > self.bytes_max {
            return None;
        }
        self.proposed.acquire().await.ok()?.forget();
        permit.is_proposed = true;
        Some(permit)
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        self.share.pending_bytes.fetch_sub(self.bytes, Relaxed);
        self.share.proposed.add_permits(usize::from(self.is_proposed));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn writes_wait_in_order_and_are_refused_beyond_the_bytes() {
        let share = Share::new(PROPOSED_MAX + 1);
        let acquire = || Box::pin(share.acquire(1));
        let mut proposed = Vec::from_iter((0..PROPOSED_MAX).map(|_| acquire().now_or_never()));
        let mut first = acquire();
        let mut second = acquire();
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert!(matches!(acquire().now_or_never(), Some(None)));
        assert!(matches!(proposed.pop(), Some(Some(Some(_)))));
        assert!((&mut second).now_or_never().is_none());
        drop(first);
        assert!(
            matches!(second.now_or_never(), Some(Some(_))),
            "an abandoned write leaves its place"
        );
        drop(proposed);
        assert_eq!(share.pending_bytes.load(Relaxed), 0);
    }
}
