//! Limits the memory of the requests that enter the actor system.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::share::{Share, SharePermit};

/// The memory that a pending request uses in addition to its data, for its stream, the state of its
/// call and its log entry. The measured value was 7 KB per request, with 5,000 puts waiting for a
/// leader.
pub const REQUEST_OVERHEAD_BYTES: usize = 8192;

/// Limits the memory of all pending requests. A request holds a [`Permit`] until it is
/// answered.
#[derive(Clone, Debug)]
pub struct Credits {
    /// Has one permit for each KiB that is still available.
    kib: Arc<Semaphore>,
    total_bytes: usize,
}

/// The memory that one request has reserved from the [`Credits`]. It is released on drop.
#[derive(Debug)]
pub struct Permit {
    _kib: OwnedSemaphorePermit,
    _share: Option<SharePermit>,
}

impl Permit {
    /// Extends this permit, so that its request also counts against the limits of one client
    /// connection (`share`). `bytes` is the size of the request's data.
    ///
    /// Waits while the connection has too many writes proposed to raft. Returns `None` if the
    /// connection's pending writes use too much memory.
    pub async fn within(self, share: &Arc<Share>, bytes: usize) -> Option<Self> {
        let share_permit = share.acquire(bytes + REQUEST_OVERHEAD_BYTES).await?;
        Some(Self { _share: Some(share_permit), ..self })
    }
}

impl Credits {
    /// Creates a memory limit of `bytes` for all pending requests together. Each request counts
    /// with its data plus a fixed overhead.
    pub fn new(bytes: usize) -> Self {
        Self { kib: Arc::new(Semaphore::new(bytes / 1024)), total_bytes: bytes }
    }

    /// Creates the limits for a new client connection. One connection may use three quarters of the
    /// total memory limit, so that a quarter remains for other connections.
    pub fn new_share(&self) -> Arc<Share> {
        Share::new(self.total_bytes / 4 * 3)
    }

    /// A permit for a request with `bytes` of data; `None` when the limit is reached.
    pub fn try_acquire(&self, bytes: usize) -> Option<Permit> {
        let needed_bytes = bytes + REQUEST_OVERHEAD_BYTES;
        let needed_kib = u32::try_from(needed_bytes.div_ceil(1024)).ok()?;
        let reserved = Arc::clone(&self.kib).try_acquire_many_owned(needed_kib).ok()?;
        Some(Permit { _kib: reserved, _share: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credits_limit_bytes_including_overhead() {
        let credits = Credits::new(24 * 1024);
        let first = credits.try_acquire(5000).expect("13 of 24 KiB");
        assert!(credits.try_acquire(5000).is_none(), "24 KiB would be exceeded");
        let second = credits.try_acquire(10).expect("9 more KiB");
        assert!(credits.try_acquire(0).is_none(), "2 KiB are less than the overhead");
        drop((first, second));
        assert!(credits.try_acquire(16 * 1024).is_some());
    }
}
