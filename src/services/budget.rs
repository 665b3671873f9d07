//! Memory limits of the services, and the accounting of the memory that large responses use.
//!
//! The response budget has two halves:
//! - One half is for the pieces of responses that are being read from the store. When this half is
//!   full, further reads wait.
//! - The other half is for [bytes that connections have not sent yet](castd_actors::unsent), which
//!   include the events of watchers. When this half is full, responses are sent in small frames.

use std::sync::Arc;

use bytes::Bytes;
use castd_actors::mvcc::{BLOCK_BYTES, KeyBudget};
use castd_actors::unsent::UnsentBytes;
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
    unsent: UnsentBytes,
}

impl ResponseBudget {
    pub(super) fn new(reading_bytes: u64, unsent: UnsentBytes) -> Self {
        Self { reading: MemoryPool::new(reading_bytes), unsent }
    }

    /// Waits until `bytes` of memory are free for reading one piece of a response, and reserves
    /// them.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        self.reading.reserve(bytes).await
    }

    pub(super) fn has_room_to_send(&self) -> bool {
        self.unsent.has_room()
    }

    /// Converts `buffer` to `Bytes` that count as unsent until their last byte is sent or dropped.
    pub(super) fn hold(&self, buffer: Vec<u8>) -> Bytes {
        self.unsent.count(buffer.capacity(), buffer)
    }

    /// Counts a stored `value` as unsent until the returned `Bytes` are sent or dropped. The value
    /// points into one of the store's blocks of records, and keeps that whole block in memory. So
    /// the size of a block is counted too.
    pub(super) fn hold_value(&self, value: Bytes) -> Bytes {
        self.unsent.count(value.len() + BLOCK_BYTES, value)
    }
}

/// A memory budget from which requests reserve bytes, first come, first served. Clones share the
/// budget.
#[derive(Clone, Debug)]
pub(crate) struct MemoryPool {
    total_bytes: usize,
    free_kib: Arc<Semaphore>,
}

impl MemoryPool {
    pub(crate) fn new(bytes: u64) -> Self {
        // The semaphore has one permit per KiB. The pool has at least 1 KiB, and less than 4 GiB.
        let total_bytes = bytes.clamp(KIB as u64, u64::from(u32::MAX)) as usize;
        Self { total_bytes, free_kib: Arc::new(Semaphore::new(total_bytes.div_ceil(KIB))) }
    }

    /// Whether at least half of the pool is free. Nothing is free while a reservation waits.
    pub(crate) fn is_half_free(&self) -> bool {
        self.free_kib.available_permits() * KIB >= self.total_bytes / 2
    }

    /// Reserves `bytes` without waiting. Returns `None` if not enough memory is free.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let kib = u32::try_from(bytes.div_ceil(KIB)).ok()?;
        Arc::clone(&self.free_kib).try_acquire_many_owned(kib).ok().map(Reservation)
    }

    /// Waits until `bytes` are free, and reserves them. If `bytes` exceeds the size of the pool,
    /// reserves the whole pool instead.
    pub(crate) async fn reserve(&self, bytes: usize) -> Reservation {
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn unsent_buffer_counts_until_dropped_and_does_not_block_reads() {
        let budget = ResponseBudget::new(4 << 10, UnsentBytes::new(4 << 10));
        let last_byte = budget.hold(vec![0; 4 * KIB]).split_off(4 * KIB - 1);
        assert!(!budget.has_room_to_send());
        assert!(budget.reserve(usize::MAX).now_or_never().is_some());
        drop(last_byte);
        assert!(budget.has_room_to_send());
    }

    #[test]
    fn read_waits_until_another_releases_memory() {
        let budget = ResponseBudget::new(4 << 10, UnsentBytes::new(4 << 10));
        let mut first = budget.reserve(4 * KIB).now_or_never().unwrap();
        assert!(budget.reserve(KIB).now_or_never().is_none());
        first.shrink_to(KIB);
        assert!(budget.reserve(3 * KIB).now_or_never().is_some());
    }
}
