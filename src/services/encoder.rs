//! Encodes a response without copying its large values.

use bytes::buf::UninitSlice;
use bytes::{Buf, BufMut, Bytes};
use castd_actors::framework::UnsentBytes;
use castd_storage::mvcc::BLOCK_BYTES;

/// Values of at least this size are sent directly from the store's memory, without a copy. Smaller
/// values are copied, because each uncopied value forces an HTTP/2 frame to end.
const SHARED_BYTES_MIN: usize = 128 << 10;

/// An output buffer for prost that keeps references to large values instead of copying them. This
/// works because prost passes each field of type `Bytes` to [`BufMut::put`].
pub(super) struct Encoder {
    /// The message without its large values.
    copied: Vec<u8>,
    /// The large values, each with the offset in `copied` at which it belongs.
    shared: Vec<(usize, Bytes)>,
}

impl Encoder {
    /// Creates an encoder whose output begins with the bytes in `prefix`.
    pub(super) fn new(prefix: Vec<u8>) -> Self {
        Self { copied: prefix, shared: Vec::new() }
    }

    /// Returns the encoded message as consecutive buffers. The buffers count in `unsent` until
    /// they are sent.
    pub(super) fn into_parts(self, unsent: &UnsentBytes) -> Vec<Bytes> {
        if self.shared.is_empty() {
            return vec![unsent.count(self.copied.capacity(), self.copied)];
        }
        // `self.copied` was allocated for the whole message, including the large values. Copy it
        // into a buffer of the exact size, in order to free the unused capacity.
        let copied = unsent.count(self.copied.len(), self.copied.as_slice().to_vec());
        let mut start = 0;
        let mut parts = Vec::new();
        // Alternate between slices of the copied bytes and the large values.
        for (position, value) in self.shared {
            // A stored value keeps its whole block of records in memory.
            let value = unsent.count(value.len() + BLOCK_BYTES, value);
            parts.extend([copied.slice(start..position), value]);
            start = position;
        }
        parts.push(copied.slice(start..));
        parts.retain(|part| !part.is_empty());
        parts
    }
}

// SAFETY: the three required methods delegate to `Vec<u8>`.
unsafe impl BufMut for Encoder {
    fn remaining_mut(&self) -> usize {
        self.copied.remaining_mut()
    }

    unsafe fn advance_mut(&mut self, count: usize) {
        // SAFETY: the caller has initialized these bytes of `chunk_mut`.
        unsafe { self.copied.advance_mut(count) }
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.copied.chunk_mut()
    }

    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.copied.extend_from_slice(bytes);
    }

    fn put<T: Buf>(&mut self, mut field: T) {
        let length = field.remaining();
        if length < SHARED_BYTES_MIN {
            self.copied.put(field);
        } else {
            let position = self.copied.len();
            // Despite its name, `copy_to_bytes` does not copy if `field` is a `Bytes`.
            let value = field.copy_to_bytes(length);
            self.shared.push((position, value));
        }
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::RangeResponse;
    use castd_proto::mvccpb::KeyValue;
    use prost::Message;

    use super::*;

    #[test]
    fn large_values_are_not_copied_and_count_in_budget() {
        let lengths = [SHARED_BYTES_MIN, 0, SHARED_BYTES_MIN - 1, 3, 2 * SHARED_BYTES_MIN];
        let pair = |length: usize| KeyValue {
            key: Bytes::from_static(b"key"),
            value: (0..length).map(|at| (at % 251) as u8).collect(),
            ..KeyValue::default()
        };
        let message = RangeResponse { kvs: lengths.map(pair).into(), ..RangeResponse::default() };
        let budget = UnsentBytes::new(2 * SHARED_BYTES_MIN as u64);
        let mut encoder = Encoder::new(Vec::new());
        message.encode_raw(&mut encoder);
        let mut parts = encoder.into_parts(&budget);
        assert!(parts.concat() == message.encode_to_vec());
        assert_eq!(parts.len(), 4);
        let last = parts.pop().unwrap();
        assert_eq!(last.as_ptr(), message.kvs[4].value.as_ptr());
        drop(parts);
        assert!(!budget.has_room());
        drop(last);
        assert!(budget.has_room());
    }
}
