//! Memory limits of the services, and the accounting of the memory that large responses use.
//!
//! The response budget has two halves:
//! - One half is for the pieces of responses that are being read from the store. When this half is
//!   full, further reads wait.
//! - The other half is for bytes that connections have not sent yet. When this half is full,
//!   responses are sent in small frames. Waiting for room is not an option here, because a client
//!   that does not read may never release its unsent bytes.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use castd_actors::mvcc::{BLOCK_BYTES, KeyBudget};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const KIB: usize = 1 << 10;

/// Limits on the memory that the services may use.
#[derive(Clone, Copy, Debug)]
pub struct ServiceBudgets {
    /// The memory limit for all large responses together.
    pub response_bytes: u64,
    /// The memory limit for all large requests together.
    pub request_bytes: u64,
    /// The maximum number of concurrent backups. Each backup keeps a point-in-time view of the
    /// store in memory.
    pub backups: usize,
    /// The number of outdated views of the store that unfinished responses may keep in memory. A
    /// view is outdated once a compaction has removed the revision that the response reads.
    pub compacted_views: usize,
    /// The memory limits for keys. Puts are refused once a limit is exceeded.
    pub keys: KeyBudget,
}

/// The memory budget for large responses. All clones share one budget.
#[derive(Clone, Debug)]
pub(super) struct ResponseBudget {
    reading: MemoryPool,
    unsent_bytes: Arc<AtomicUsize>,
}

impl ResponseBudget {
    pub(super) fn new(bytes: u64) -> Self {
        Self { reading: MemoryPool::new(bytes / 2), unsent_bytes: Arc::default() }
    }

    /// Waits until `bytes` of memory are free for reading one piece of a response, and reserves
    /// them.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        self.reading.reserve(bytes).await
    }

    /// Whether another large buffer may be passed to a connection. That is the case while unsent
    /// bytes take less than half of the budget. The check reserves nothing, so each calling thread
    /// can exceed the budget by one buffer.
    pub(super) fn has_room_to_send(&self) -> bool {
        // The pool `reading` is half of the budget, so its size is also the limit for unsent bytes.
        self.unsent_bytes.load(Relaxed) < self.reading.total_bytes
    }

    /// Converts `buffer` to `Bytes` that count as unsent until their last byte is sent or dropped.
    pub(super) fn hold(&self, buffer: Vec<u8>) -> Bytes {
        self.count_unsent(buffer.capacity(), buffer)
    }

    /// Counts a stored `value` as unsent until the returned `Bytes` are sent or dropped. The value
    /// points into one of the store's blocks of records, and keeps that whole block in memory. So
    /// the size of a block is counted too.
    pub(super) fn hold_value(&self, value: Bytes) -> Bytes {
        self.count_unsent(value.len() + BLOCK_BYTES, value)
    }

    /// Adds `bytes` to the total of unsent bytes, until the returned wrapper of `buffer` is
    /// dropped.
    fn count_unsent(&self, bytes: usize, buffer: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        self.unsent_bytes.fetch_add(bytes, Relaxed);
        Bytes::from_owner(Unsent { buffer, bytes, total_bytes: Arc::clone(&self.unsent_bytes) })
    }
}

/// A memory budget from which requests reserve bytes, first come, first served. Clones share the
/// budget.
#[derive(Clone, Debug)]
pub(super) struct MemoryPool {
    total_bytes: usize,
    free_kib: Arc<Semaphore>,
}

impl MemoryPool {
    pub(super) fn new(bytes: u64) -> Self {
        // The semaphore has one permit per KiB. The pool has at least 1 KiB, and less than 4 GiB.
        let total_bytes = bytes.clamp(KIB as u64, u64::from(u32::MAX)) as usize;
        Self { total_bytes, free_kib: Arc::new(Semaphore::new(total_bytes.div_ceil(KIB))) }
    }

    /// Reserves `bytes` without waiting. Returns `None` if not enough memory is free.
    pub(super) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let kib = u32::try_from(bytes.div_ceil(KIB)).ok()?;
        Arc::clone(&self.free_kib).try_acquire_many_owned(kib).ok().map(Reservation)
    }

    /// Waits until `bytes` are free, and reserves them. If `bytes` exceeds the size of the pool,
    /// reserves the whole pool instead.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        let kib = bytes.min(self.total_bytes).div_ceil(KIB) as u32;
        let permit = Arc::clone(&self.free_kib).acquire_many_owned(kib).await;
        Reservation(permit.expect("the semaphore is never closed"))
    }
}

/// Memory that is reserved from a [`MemoryPool`]. Dropping the reservation releases the memory.
#[derive(Debug)]
pub(crate) struct Reservation(OwnedSemaphorePermit);

impl Reservation {
    /// Reduces the reservation to `bytes`, and returns the excess to the pool.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        let excess_kib = self.0.num_permits().saturating_sub(bytes.div_ceil(KIB));
        // `split` takes the excess permits out of the reservation, and dropping them releases them.
        drop(self.0.split(excess_kib));
    }
}

/// A buffer that counts toward the total of unsent bytes until it is dropped.
struct Unsent<B> {
    buffer: B,
    /// The amount that was added to `total_bytes` for this buffer.
    bytes: usize,
    total_bytes: Arc<AtomicUsize>,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Unsent<B> {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref()
    }
}

impl<B> Drop for Unsent<B> {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn unsent_buffer_counts_until_dropped_and_does_not_block_reads() {
        let budget = ResponseBudget::new(8 << 10);
        let last_byte = budget.hold(vec![0; 4 * KIB]).split_off(4 * KIB - 1);
        assert!(!budget.has_room_to_send());
        assert!(budget.reserve(usize::MAX).now_or_never().is_some());
        drop(last_byte);
        assert!(budget.has_room_to_send());
    }

    #[test]
    fn read_waits_until_another_releases_memory() {
        let budget = ResponseBudget::new(8 << 10);
        let mut first = budget.reserve(4 * KIB).now_or_never().unwrap();
        assert!(budget.reserve(KIB).now_or_never().is_none());
        first.shrink_to(KIB);
        assert!(budget.reserve(3 * KIB).now_or_never().is_some());
    }
}
