//! Reads a member's watch stream, and never waits for memory: a response without room is skipped.
//!
//! Each watch asks for fragments. So a response is about as large as the largest request, even if etcd
//! sends a thousand revisions at once.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use castd_client::relay::{Messages, SMALL_BYTES_MAX};
use castd_proto::etcdserverpb::WatchResponse;
use futures_util::stream::{self, BoxStream, StreamExt};
use prost::Message;
use tonic::Status;

use super::batch::Batch;
use super::hub::WatchHub;
use crate::proxy::grpc::wire::{Field, Shape, fields, number_at};

/// The numbers of `WatchResponse.events`, `Event.kv` and `KeyValue.mod_revision`.
const EVENT_REVISION: [u32; 3] = [11, 2, 3];

const NO_REVISION: &str = "castd: an event has no revision";

/// A batch takes no further revision beyond this size.
const BATCH_BYTES: usize = 32 << 10;

/// The other fields of a response, and its events.
type Response = (WatchResponse, Received);

pub(super) enum Received {
    Nothing,
    /// Without the last revision of a fragment, which may go on in the next fragment.
    Batches(Vec<Arc<Batch>>),
    Skipped {
        /// Begins at 0 if a very long key hides the first revision.
        revisions: Range<i64>,
        /// The memory that was missing.
        size_bytes: usize,
    },
}

struct Reader {
    messages: Messages,
    hub: Arc<WatchHub>,
    promised_bytes: usize,
    /// The last revision of the previous fragment.
    unfinished: Option<Batch>,
    /// The previous fragment was skipped, so the rest of its response is of no use.
    is_skipping: bool,
}

/// The end of the call arrives as an error. A revision of up to `promised_bytes` may push out unread events.
pub(super) fn read(
    messages: Messages,
    hub: &Arc<WatchHub>,
    promised_bytes: usize,
) -> BoxStream<'static, Result<Response, Status>> {
    let hub = Arc::clone(hub);
    let reader = Reader { messages, hub, promised_bytes, unfinished: None, is_skipping: false };
    stream::unfold(reader, async |mut reader| Some((reader.next().await, reader))).boxed()
}

impl Reader {
    async fn next(&mut self) -> Result<Response, Status> {
        // During a burst, the watchers run between its responses.
        tokio::task::coop::consume_budget().await;
        let message_bytes = self.messages.size_bytes().await?;
        let message_bytes =
            message_bytes.ok_or_else(|| Status::unavailable("the watch stream has ended"))?;
        let own_bytes = self.unfinished.as_ref().map_or(0, Batch::counted_bytes);
        let size_bytes = own_bytes + message_bytes;
        let mut memory = None;
        if self.is_skipping || size_bytes > SMALL_BYTES_MAX {
            if !self.is_skipping && size_bytes <= self.hub.revision_bytes_max() {
                memory = self.hub.log.try_make_room(size_bytes, own_bytes, self.promised_bytes);
            }
            if memory.is_none() {
                return self.skip(size_bytes).await;
            }
        }
        let message = self.hub.prefix.strip(self.messages.take().await?, Shape::Watch);
        drop(memory);
        self.split(&message.into_boxed_slice().into())
    }

    async fn skip(&mut self, size_bytes: usize) -> Result<Response, Status> {
        let unfinished = self.unfinished.take().map(|batch| batch.last_revision());
        self.messages.receive_start(SMALL_BYTES_MAX).await?;
        let fields = other_fields(self.messages.start())?;
        let first =
            unfinished.or_else(|| number_at(self.messages.start(), &EVENT_REVISION)).unwrap_or(0);
        self.messages.skip().await?;
        self.is_skipping = fields.fragment;
        // In a fragment from castd, the header's revision can be lower than that of the first event.
        let end = fields.header.unwrap_or_default().revision.max(first) + 1;
        Ok((fields, Received::Skipped { revisions: first..end, size_bytes }))
    }

    fn split(&mut self, message: &Bytes) -> Result<Response, Status> {
        let response = other_fields(message)?;
        let events = || fields(message).filter(|field| field.tag == EVENT_REVISION[0]);
        let revision_of = |event: &Field| {
            let bytes = message.get(event.whole.clone()).unwrap_or_default();
            number_at(bytes, &EVENT_REVISION).ok_or_else(|| Status::internal(NO_REVISION))
        };
        let Some(last) = events().last() else { return Ok((response, Received::Nothing)) };
        let unfinished = if response.fragment { revision_of(&last)? } else { 0 };
        let mut batches = Vec::from_iter(self.unfinished.take());
        for event in events() {
            let revision = revision_of(&event)?;
            let joins = |batch: &&mut Batch| {
                let has_room = batch.size_bytes() + event.whole.len() <= BATCH_BYTES;
                batch.last_revision() == revision || has_room && revision != unfinished
            };
            match batches.last_mut().filter(joins) {
                Some(batch) => batch.push(revision, message, event.whole),
                None => batches.push_mut(Batch::default()).push(revision, message, event.whole),
            }
        }
        let pools = &self.hub.log.pools;
        if let Some(mut unfinished) = batches.pop_if(|_| response.fragment) {
            unfinished.count_in(&pools.arriving);
            self.unfinished = Some(unfinished);
        }
        let header = response.header.unwrap_or_default();
        let batches =
            batches.into_iter().map(|events| events.complete(header, &pools.log)).collect();
        Ok((response, Received::Batches(batches)))
    }
}

/// Decodes all but the events. The start of a message is enough, because members send its events last.
fn other_fields(message: &[u8]) -> Result<WatchResponse, Status> {
    let mut response = WatchResponse::default();
    for field in fields(message).filter(|field| field.tag != EVENT_REVISION[0]) {
        let bytes = message.get(field.whole).unwrap_or_default();
        response.merge(bytes).map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(response)
}
