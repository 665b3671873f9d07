//! The memory that the services may use, and its accounting for large responses.
//!
//! Half of the response budget is for pieces that are being read, and requests wait for that half.
//! The other half is for bytes that connections have not sent yet. A client that does not read
//! keeps its unsent bytes, so nothing waits for the second half: when it is full, responses are
//! sent in small frames instead.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use castd_actors::mvcc::{BLOCK_BYTES, KeyBudget};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const KIB: usize = 1 << 10;

/// The memory that the services may use, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct ServiceBudgets {
    /// All large responses together.
    pub response_bytes: u64,
    /// All large requests together.
    pub request_bytes: u64,
    /// The number of backups that run at a time. Each keeps one state of the store in memory.
    pub backups: usize,
    /// The number of compacted states of the store that unfinished responses may keep.
    pub compacted_views: usize,
    /// The memory for keys. Puts are refused when it is used up.
    pub keys: KeyBudget,
}

/// The budget of large responses. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct ResponseBudget {
    reading: MemoryPool,
    unsent_bytes: Arc<AtomicUsize>,
}

impl ResponseBudget {
    pub(super) fn new(bytes: u64) -> Self {
        Self { reading: MemoryPool::new(bytes / 2), unsent_bytes: Arc::default() }
    }

    /// Waits for memory to read a piece of at most this size.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        self.reading.reserve(bytes).await
    }

    /// Whether connections may be given more large buffers. Each thread that asks can exceed the
    /// budget by one buffer.
    pub(super) fn has_room_to_send(&self) -> bool {
        self.unsent_bytes.load(Relaxed) < self.reading.total_bytes
    }

    /// Counts a buffer until its last byte is sent or dropped.
    pub(super) fn hold(&self, buffer: Vec<u8>) -> Bytes {
        self.count_unsent(buffer.capacity(), buffer)
    }

    /// As [`Self::hold`], for a value of the store. A value also keeps the rest of its block in
    /// memory.
    pub(super) fn hold_value(&self, value: Bytes) -> Bytes {
        self.count_unsent(value.len() + BLOCK_BYTES, value)
    }

    fn count_unsent(&self, bytes: usize, buffer: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        self.unsent_bytes.fetch_add(bytes, Relaxed);
        Bytes::from_owner(Unsent { buffer, bytes, total_bytes: Arc::clone(&self.unsent_bytes) })
    }
}

/// Memory for which requests wait in turn. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct MemoryPool {
    total_bytes: usize,
    free_kib: Arc<Semaphore>,
}

impl MemoryPool {
    pub(super) fn new(bytes: u64) -> Self {
        let total_bytes = bytes.clamp(KIB as u64, u64::from(u32::MAX)) as usize;
        Self { total_bytes, free_kib: Arc::new(Semaphore::new(total_bytes.div_ceil(KIB))) }
    }

    /// Takes this many bytes if they are free.
    pub(super) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let kib = u32::try_from(bytes.div_ceil(KIB)).ok()?;
        Arc::clone(&self.free_kib).try_acquire_many_owned(kib).ok().map(Reservation)
    }

    /// Waits for this many bytes, or for the whole pool if that is smaller.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        let kib = bytes.min(self.total_bytes).div_ceil(KIB) as u32;
        let permit = Arc::clone(&self.free_kib).acquire_many_owned(kib).await;
        Reservation(permit.expect("the semaphore is never closed"))
    }
}

/// Memory of a [`MemoryPool`], released on drop.
#[derive(Debug)]
pub(crate) struct Reservation(OwnedSemaphorePermit);

impl Reservation {
    /// Releases all but this many bytes.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        let excess_kib = self.0.num_permits().saturating_sub(bytes.div_ceil(KIB));
        drop(self.0.split(excess_kib));
    }
}

struct Unsent<B> {
    buffer: B,
    /// The memory that `buffer` keeps.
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
