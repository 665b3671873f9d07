//! Limits the pending writes of a member, and those of one client connection, so that it cannot
//! crowd out other connections.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Held, Pool};

/// The memory that a pending request uses in addition to its data, for its stream, the state of its
/// call and its log entry. The measured value was 7 KB per request, with 5,000 puts waiting for a
/// leader.
pub const REQUEST_OVERHEAD_BYTES: usize = 8192;

/// Maximum number of concurrent raft proposals per client connection. Further writes of that
/// connection wait, so that writes of other connections can overtake them. If a commit takes 10 ms,
/// this limit allows about 25,000 writes a second per connection.
const PROPOSED_MAX: usize = 256;

/// The limits of one client connection. Clones share them.
#[derive(Clone, Debug)]
pub struct Share {
    /// Has one permit for each write that may be proposed.
    proposed: Arc<Semaphore>,
    /// Bytes of the writes that are proposed or wait to be proposed.
    pending: Pool,
}

impl Share {
    /// A connection may use three quarters of the member's `pool`.
    pub fn of(pool: &Pool) -> Self {
        Self {
            proposed: Arc::new(Semaphore::new(PROPOSED_MAX)),
            pending: Pool::new(pool.size() / 4 * 3),
        }
    }
}

/// Admits one pending write, until it is dropped.
#[derive(Debug)]
pub struct Permit {
    _memory: Held,
    _share: Option<(Held, OwnedSemaphorePermit)>,
}

impl Permit {
    /// Takes the memory for a write with `data_bytes` from `pool`, and from its connection's `share`.
    /// Waits while the connection has too many writes proposed. Returns `None` if either is full.
    pub async fn acquire(pool: &Pool, share: Option<&Share>, data_bytes: usize) -> Option<Self> {
        let bytes = (data_bytes + REQUEST_OVERHEAD_BYTES) as u64;
        let _memory = pool.try_take(bytes)?;
        let Some(share) = share else { return Some(Self { _memory, _share: None }) };
        // Only the earlier writes must fit, so that a single write may exceed the share.
        let pending = (share.pending.free() > 0).then(|| share.pending.hold(bytes))?;
        let proposed = Arc::clone(&share.proposed).acquire_owned().await.ok()?;
        Some(Self { _memory, _share: Some((pending, proposed)) })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn writes_wait_in_order_and_are_refused_beyond_the_bytes() {
        // Three quarters of the pool are two writes more than may be proposed.
        let pool = Pool::new((344 * REQUEST_OVERHEAD_BYTES) as u64);
        let share = Share::of(&pool);
        let acquire = || Box::pin(Permit::acquire(&pool, Some(&share), 0));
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
        assert_eq!(share.pending.used(), 0);
    }
}
