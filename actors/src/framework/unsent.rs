//! Counts the bytes of responses that wait for their clients.
//!
//! Nothing waits for room here, because a client that does not read may never release its bytes.
//! While there is no room, responses are sent in small parts instead.

use bytes::Bytes;

use super::{Held, Pool};

/// The budget ignores smaller buffers, because they add little to the memory of their gRPC stream.
pub const COUNTED_BYTES_MIN: usize = 1 << 10;

/// The budget for unsent responses. All clones share it.
#[derive(Clone, Debug)]
pub struct UnsentBytes(pub Pool);

impl UnsentBytes {
    /// Creates a budget of `max` bytes.
    pub fn new(max: u64) -> Self {
        Self(Pool::new(max))
    }

    /// Whether another large buffer may be passed to a connection. The check reserves nothing, so
    /// each calling thread can exceed the budget by one buffer.
    pub fn has_room(&self) -> bool {
        self.0.free() > 0
    }

    /// Counts `size_bytes` until the result, its clones and its slices are all sent or dropped.
    pub fn count(&self, size_bytes: usize, buffer: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(Counted { buffer, _memory: self.0.hold(size_bytes as u64) })
    }

    /// Counts `buffer` until it is dropped, unless it is smaller than [`COUNTED_BYTES_MIN`].
    pub fn hold(&self, buffer: Bytes) -> Bytes {
        if buffer.len() < COUNTED_BYTES_MIN { buffer } else { self.count(buffer.len(), buffer) }
    }
}

struct Counted<B> {
    buffer: B,
    _memory: Held,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Counted<B> {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref()
    }
}
