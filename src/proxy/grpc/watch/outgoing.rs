//! The buffer of encoded responses that wait to be sent on a client's watch stream. An idle stream
//! holds no buffer memory.

use std::mem;

use bytes::{BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

/// The protobuf tag of `WatchResponse.watch_id`: field number 2, with wire type 0 (varint).
const WATCH_ID_TAG: u8 = 2 << 3;
/// A response of at least this size is not copied into the buffer: all streams share its memory.
/// Smaller responses are copied, because each shared response is sent separately, which ends an
/// HTTP/2 frame.
const SHARED_BYTES_MIN: usize = 4 << 10;
/// The prefix of a gRPC message consists of a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;
/// The compression flag of a message that is not compressed.
const UNCOMPRESSED: u8 = 0;

#[derive(Debug, Default)]
pub(super) struct Outgoing {
    /// The beginning of the output, as a sequence of byte strings that no longer grow.
    parts: Vec<Bytes>,
    /// The output that follows `parts`. Small responses are appended here.
    tail: Vec<u8>,
    pub(super) size_bytes: usize,
}

impl Outgoing {
    /// Adds a response for the watch `id`, as a gRPC message. `response` is encoded without a watch
    /// id. The id is appended after it, which works because protobuf allows fields in any order.
    pub(super) fn push(&mut self, id: i64, response: &Bytes) {
        // protobuf omits a field whose value is 0. Any other id takes one tag byte and a varint.
        let id_bytes = if id == 0 { 0 } else { 1 + encoded_len_varint(id as u64) };
        let message_bytes = id_bytes + response.len();
        let is_shared = response.len() >= SHARED_BYTES_MIN;
        self.size_bytes += PREFIX_BYTES + message_bytes;
        let copied_bytes = if is_shared { id_bytes } else { message_bytes };
        self.tail.reserve(PREFIX_BYTES + copied_bytes);
        self.tail.put_u8(UNCOMPRESSED);
        // gRPC's length prefix has 32 bits.
        self.tail.put_u32(message_bytes as u32);
        if is_shared {
            let finished_tail = Bytes::from(mem::take(&mut self.tail));
            self.parts.extend([finished_tail, response.clone()]);
        } else {
            self.tail.put_slice(response);
        }
        if id != 0 {
            self.tail.put_u8(WATCH_ID_TAG);
            encode_varint(id as u64, &mut self.tail);
        }
    }

    /// Empties the buffer, and returns its content as a sequence of parts.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Bytes> + use<> {
        let Self { parts, tail, .. } = mem::take(self);
        let last_part = (!tail.is_empty()).then(|| Bytes::from(tail));
        parts.into_iter().chain(last_part)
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
