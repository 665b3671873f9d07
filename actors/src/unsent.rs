//! Counts the bytes of responses that wait for their clients.
//!
//! Nothing waits for room here, because a client that does not read may never release its bytes.
//! While there is no room, responses are sent in small parts instead.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

/// The budget ignores smaller buffers, because they add little to the memory of their gRPC stream.
pub const COUNTED_BYTES_MIN: usize = 1 << 10;

/// The budget for unsent responses. All clones share it.
#[derive(Clone, Debug)]
pub struct UnsentBytes {
    total: Arc<AtomicUsize>,
    max: usize,
}

impl UnsentBytes {
    /// Creates a budget of `max` bytes.
    pub fn new(max: u64) -> Self {
        Self { total: Arc::default(), max: usize::try_from(max).unwrap_or(usize::MAX) }
    }

    /// Whether another large buffer may be passed to a connection. The check reserves nothing, so
    /// each calling thread can exceed the budget by one buffer.
    pub fn has_room(&self) -> bool {
        self.total.load(Relaxed) < self.max
    }

    /// By how many bytes the budget is exceeded.
    pub fn excess_bytes(&self) -> usize {
        self.total.load(Relaxed).saturating_sub(self.max)
    }

    /// Counts `size_bytes` until the result, its clones and its slices are all sent or dropped.
    pub fn count(&self, size_bytes: usize, buffer: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        self.total.fetch_add(size_bytes, Relaxed);
        Bytes::from_owner(Counted { buffer, size_bytes, total: Arc::clone(&self.total) })
    }

    /// Counts `buffer` until it is dropped, unless it is smaller than [`COUNTED_BYTES_MIN`].
    pub fn hold(&self, buffer: Bytes) -> Bytes {
        if buffer.len() < COUNTED_BYTES_MIN { buffer } else { self.count(buffer.len(), buffer) }
    }
}

struct Counted<B> {
    buffer: B,
    size_bytes: usize,
    total: Arc<AtomicUsize>,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Counted<B> {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref()
    }
}

impl<B> Drop for Counted<B> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.size_bytes, Relaxed);
    }
}
