//! Limits the pending writes of a member, and those of one client connection, so that it cannot
//! crowd out other connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::sync::Semaphore;

use super::{Held, Pool};

/// The memory that a pending request uses in addition to its data, for its stream, the state of its
/// call and its log entry. The measured value was 7 KB per request, with 5,000 puts waiting for a
/// leader.
pub const REQUEST_OVERHEAD_BYTES: usize = 8192;

/// The memory of one pending write. It is released on drop.
#[derive(Debug)]
pub struct Permit {
    _memory: Held,
    _share: Option<SharePermit>,
}

impl Permit {
    /// Takes the memory for a write with `data_bytes` from `pool`, and from its connection's `share`.
    /// Waits while the connection has too many writes proposed. Returns `None` if either is full.
    pub async fn acquire(
        pool: &Pool,
        share: Option<&Arc<Share>>,
        data_bytes: usize,
    ) -> Option<Self> {
        let bytes = data_bytes + REQUEST_OVERHEAD_BYTES;
        let mut permit = Self { _memory: pool.try_take(bytes as u64)?, _share: None };
        if let Some(share) = share {
            permit._share = Some(share.acquire(bytes).await?);
        }
        Some(permit)
    }
}

/// Maximum number of concurrent raft proposals per client connection. Further writes of that
/// connection wait, so that writes of other connections can overtake them. If a commit takes 10 ms,
/// this limit allows about 25,000 writes a second per connection.
const PROPOSED_MAX: usize = 256;

/// Counts and limits the pending writes of one client connection.
#[derive(Debug)]
pub struct Share {
    /// Limits the connection's concurrent raft proposals. Each proposed write holds one permit.
    proposed: Semaphore,
    /// The total size of the writes that are proposed or wait to be proposed.
    pending_bytes: AtomicUsize,
    bytes_max: usize,
}

/// Counts one pending write in a [`Share`] until the permit is dropped.
#[derive(Debug)]
struct SharePermit {
    share: Arc<Share>,
    bytes: usize,
    /// Whether the write holds a permit of `Share::proposed`, which must be returned on drop.
    is_proposed: bool,
}

impl Share {
    /// Creates the limits of a connection. Its writes are refused while its pending writes exceed
    /// `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        let proposed = Semaphore::new(PROPOSED_MAX);
        Arc::new(Self { proposed, pending_bytes: AtomicUsize::new(0), bytes_max })
    }

    /// Waits until a write of `bytes` may be proposed. Callers are served in order. Returns `None`
    /// at once if the connection's pending writes already exceed the byte limit.
    async fn acquire(self: &Arc<Self>, bytes: usize) -> Option<SharePermit> {
        let bytes_before = self.pending_bytes.fetch_add(bytes, Relaxed);
        // The permit is created first, so that its drop subtracts `bytes` again if the write is
        // refused or the wait is cancelled.
        let mut permit = SharePermit { share: Arc::clone(self), bytes, is_proposed: false };
        if bytes_before > self.bytes_max {
            return None;
        }
        let semaphore_permit = self.proposed.acquire().await.ok()?;
        // Keep the semaphore's permit taken. Dropping the `SharePermit` gives it back.
        semaphore_permit.forget();
        permit.is_proposed = true;
        Some(permit)
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        self.share.pending_bytes.fetch_sub(self.bytes, Relaxed);
        if self.is_proposed {
            self.share.proposed.add_permits(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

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
