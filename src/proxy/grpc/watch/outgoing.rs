//! The responses that wait to be sent on a client's watch stream. They are encoded for each watch
//! id only when the client has room. An idle stream holds no buffer memory.

use std::mem;

use bytes::{BufMut, Bytes};
use castd_actors::unsent::COUNTED_BYTES_MIN;
use prost::encoding::{encode_varint, encoded_len_varint};
use smallvec::SmallVec;
use tonic::Status;

use crate::proxy::grpc::budget::Budget;
use crate::proxy::grpc::delivery::{self, LargeMessage, Sender};
use crate::services::PREFIX_BYTES;

/// Responses that are ready at the same time are sent together, in chunks of about this size.
const CHUNK_BYTES: usize = 32 << 10;
/// The chunk size while the budget for unsent bytes is full. Such a chunk allocates 4 KiB at most.
const SCARCE_CHUNK_BYTES: usize = 2 << 10;
/// The protobuf tag of `WatchResponse.watch_id`: field number 2, with wire type 0 (varint).
const WATCH_ID_TAG: u8 = 2 << 3;
/// A response of at least this size is not copied into a chunk: all streams share its memory.
/// Smaller responses are copied, because each shared response is sent separately, which ends an
/// HTTP/2 frame.
const SHARED_BYTES_MIN: usize = 4 << 10;
/// The same while there is no room for unsent bytes.
const SCARCE_SHARED_BYTES_MIN: usize = 1 << 10;
/// The compression flag of a message that is not compressed.
const UNCOMPRESSED: u8 = 0;

#[derive(Default)]
pub(super) struct Outgoing {
    entries: Vec<Entry>,
    /// Holds memory that other responses may need. No further response is taken beside it.
    large: Option<Box<LargeMessage>>,
    size_bytes: usize,
}

/// A response for several watches. It is encoded without a watch id.
struct Entry {
    ids: SmallVec<i64, 1>,
    /// `None` stands for [`Outgoing::large`].
    response: Option<Bytes>,
}

impl Outgoing {
    pub(super) fn push(&mut self, ids: &[i64], response: Bytes) {
        self.size_bytes += ids.len() * (PREFIX_BYTES + response.len());
        self.entries.push(Entry { ids: ids.into(), response: Some(response) });
    }

    pub(super) fn push_large(&mut self, ids: &[i64], response: LargeMessage) {
        assert!(self.large.is_none(), "a full buffer takes no response");
        self.large = Some(Box::new(response));
        self.entries.push(Entry { ids: ids.into(), response: None });
    }

    /// Whether the responses must be sent before more are taken.
    pub(super) fn is_full(&self, budget: &Budget) -> bool {
        self.large.is_some() || self.size_bytes >= chunk_bytes(budget)
    }

    /// Sends all responses as gRPC messages. A watch id is appended to its response, which works
    /// because protobuf allows fields in any order.
    pub(super) async fn flush(&mut self, sender: &Sender, budget: &Budget) -> Result<(), Status> {
        let mut chunk = Vec::new();
        self.size_bytes = 0;
        // A full buffer exceeds the usual size by its last response, which should not need a chunk of its own.
        let chunk_bytes_max =
            if budget.unsent.has_room() { 2 * CHUNK_BYTES } else { SCARCE_CHUNK_BYTES };
        let shared_bytes_min =
            if budget.unsent.has_room() { SHARED_BYTES_MIN } else { SCARCE_SHARED_BYTES_MIN };
        for Entry { ids, response } in mem::take(&mut self.entries) {
            let large_bytes = self.large.as_ref().map_or(0, |large| large.size_bytes());
            let response_bytes = response.as_ref().map_or(large_bytes, Bytes::len);
            let copied = response.as_ref().filter(|bytes| bytes.len() < shared_bytes_min);
            for &id in &ids {
                // protobuf omits a field whose value is 0. Any other id takes a tag and a varint.
                let id_bytes = if id == 0 { 0 } else { 1 + encoded_len_varint(id as u64) };
                chunk.reserve(PREFIX_BYTES + copied.map_or(0, Bytes::len) + id_bytes);
                chunk.push(UNCOMPRESSED);
                chunk.put_u32((response_bytes + id_bytes) as u32);
                match copied {
                    Some(bytes) => chunk.put_slice(bytes),
                    None => {
                        Box::pin(self.send_uncopied(&mut chunk, response.clone(), sender, budget))
                            .await?
                    }
                }
                if id != 0 {
                    chunk.push(WATCH_ID_TAG);
                    encode_varint(id as u64, &mut chunk);
                }
                if chunk.len() >= chunk_bytes_max {
                    self.send_chunk(&mut chunk, sender, budget).await?;
                }
            }
            if response.is_none() {
                self.large = None;
            }
        }
        self.send_chunk(&mut chunk, sender, budget).await
    }

    /// Sends `chunk`, and then `response` or else the large response.
    async fn send_uncopied(
        &mut self,
        chunk: &mut Vec<u8>,
        response: Option<Bytes>,
        sender: &Sender,
        budget: &Budget,
    ) -> Result<(), Status> {
        self.send_chunk(chunk, sender, budget).await?;
        match (response, self.large.as_deref_mut()) {
            (Some(bytes), large) => delivery::send(sender, bytes, large, budget).await,
            (None, Some(large)) => large.send(sender, budget).await,
            (None, None) => unreachable!("`push_large` has set the response"),
        }
    }

    async fn send_chunk(
        &mut self,
        chunk: &mut Vec<u8>,
        sender: &Sender,
        budget: &Budget,
    ) -> Result<(), Status> {
        if chunk.is_empty() {
            return Ok(());
        }
        let chunk = mem::take(chunk);
        let bytes = if chunk.len() < COUNTED_BYTES_MIN {
            chunk.into()
        } else {
            budget.unsent.count(budget.room.weigh(chunk.capacity()), chunk)
        };
        delivery::send(sender, bytes, self.large.as_deref_mut(), budget).await
    }
}

fn chunk_bytes(budget: &Budget) -> usize {
    if budget.unsent.has_room() { CHUNK_BYTES } else { SCARCE_CHUNK_BYTES }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::WatchResponse;
    use prost::Message;

    use super::*;

    #[tokio::test]
    async fn large_response_is_neither_copied_nor_kept() {
        let response =
            WatchResponse { cancel_reason: "x".repeat(5000), ..WatchResponse::default() };
        let encoded = Bytes::from(response.encode_to_vec());
        let mut outgoing = Outgoing::default();
        outgoing.push(&[300], encoded.clone());
        let (sender, mut receiver) = tokio::sync::mpsc::channel(3);
        outgoing.flush(&sender, &Budget::alone(None)).await.unwrap();
        let parts = [(); 3].map(|()| receiver.try_recv().unwrap().unwrap());
        assert_eq!(parts[1].as_ptr(), encoded.as_ptr());
        assert_eq!(
            WatchResponse::decode(&parts.concat()[5..]),
            Ok(WatchResponse { watch_id: 300, ..response })
        );
        drop(parts);
        assert!(encoded.is_unique() && outgoing.entries.capacity() == 0);
    }
}
