//! The encoded responses that wait for one stream. An idle stream keeps no buffer.

use std::mem;

use bytes::{BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

/// The field `watch_id` of a response: number 2, a varint.
const WATCH_ID_TAG: u8 = 2 << 3;
/// Responses of at least this size are not copied: all streams share their memory. Each such
/// response ends an HTTP/2 frame.
const SHARED_BYTES_MIN: usize = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct Outgoing {
    parts: Vec<Bytes>,
    /// The bytes after `parts`.
    tail: Vec<u8>,
    pub(super) size_bytes: usize,
}

impl Outgoing {
    /// Adds a response, with gRPC's message prefix before it and the watch id after it. protobuf
    /// allows fields in any order.
    pub(super) fn push(&mut self, id: i64, response: &Bytes) {
        let id_bytes = if id == 0 { 0 } else { 1 + encoded_len_varint(id as u64) };
        let message_bytes = id_bytes + response.len();
        let is_shared = response.len() >= SHARED_BYTES_MIN;
        self.size_bytes += 5 + message_bytes;
        self.tail.reserve(5 + if is_shared { id_bytes } else { message_bytes });
        self.tail.put_u8(0);
        // gRPC's length prefix has 32 bits.
        self.tail.put_u32(message_bytes as u32);
        if is_shared {
            self.parts.extend([mem::take(&mut self.tail).into(), response.clone()]);
        } else {
            self.tail.put_slice(response);
        }
        if id != 0 {
            self.tail.put_u8(WATCH_ID_TAG);
            encode_varint(id as u64, &mut self.tail);
        }
    }

    /// Removes all bytes.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Bytes> + use<> {
        let Self { parts, tail, .. } = mem::take(self);
        parts.into_iter().chain((!tail.is_empty()).then(|| tail.into()))
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::WatchResponse;
    use prost::Message;

    use super::*;

    #[test]
    fn large_response_is_neither_copied_nor_kept() {
        let response =
            WatchResponse { cancel_reason: "x".repeat(5000), ..WatchResponse::default() };
        let encoded = Bytes::from(response.encode_to_vec());
        let mut outgoing = Outgoing::default();
        outgoing.push(300, &encoded);
        let parts: Vec<Bytes> = outgoing.take().collect();
        assert_eq!(parts[1].as_ptr(), encoded.as_ptr());
        assert_eq!(
            WatchResponse::decode(&parts.concat()[5..]),
            Ok(WatchResponse { watch_id: 300, ..response })
        );
        drop(parts);
        assert!(encoded.is_unique() && outgoing.tail.capacity() == 0);
    }
}
