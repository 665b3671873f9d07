//! Writes the responses of a client's watch stream.
//!
//! A stream that waits for its client keeps no event of the log. In the middle of a large revision it keeps
//! only its offset, and the revision is read from the member again if the log has dropped it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use bytes::{BufMut, Bytes};
use castd_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message;
use prost::encoding::int64;
use tokio::sync::mpsc;
use tonic::Status;

use super::batch::{Batch, Span};
use super::history::{End, GroupId, Step, Waker};
use super::topic::Cursor;
use crate::proxy::grpc::outgoing::Outgoing;
use crate::services::PREFIX_BYTES;

/// Events up to this size are copied, because shared bytes end an HTTP/2 frame.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// The compression flag of a message that is not compressed.
const UNCOMPRESSED: u8 = 0;
const WATCH_ID_FIELD: u32 = 2;

/// After this error, clients resume their watches.
const LOST: &str = "castd: a large event was compacted before the client had read it";

pub(super) struct Delivery {
    pub(super) outgoing: Outgoing,
    /// The groups whose cursors may have something to read.
    pub(super) woken: mpsc::UnboundedReceiver<GroupId>,
    wake: mpsc::UnboundedSender<GroupId>,
}

/// The events of one revision, which a client gets in parts.
struct Large {
    revision: i64,
    size_bytes: usize,
    checksum: u32,
    /// The batch that is known to have these bytes.
    checked: Weak<Batch>,
}

impl Delivery {
    pub(super) fn new(outgoing: Outgoing) -> Self {
        #[expect(clippy::disallowed_methods, reason = "only a cursor that waits is woken")]
        let (wake, woken) = mpsc::unbounded_channel();
        Self { outgoing, woken, wake }
    }

    pub(super) fn waker(&self, group: GroupId) -> Waker {
        Waker { session: self.wake.clone(), group }
    }

    /// Begins a message with the encoded `fields` and the watch id, which `event_bytes` will follow.
    fn begin(&mut self, id: i64, fields: &[u8], event_bytes: usize) {
        let chunk = &mut self.outgoing.chunk;
        let field_bytes = fields.len() + int64::encoded_len(WATCH_ID_FIELD, &id);
        let copied_bytes = if event_bytes <= COPIED_BYTES_MAX { event_bytes } else { 0 };
        chunk.reserve(PREFIX_BYTES + field_bytes + copied_bytes);
        chunk.put_u8(UNCOMPRESSED);
        chunk.put_u32((field_bytes + event_bytes) as u32);
        chunk.put_slice(fields);
        int64::encode(WATCH_ID_FIELD, &id, chunk);
    }

    /// Sends a response without events to each of `ids`.
    pub(super) async fn send(&mut self, ids: &[i64], header: ResponseHeader, rest: WatchResponse) {
        let header = rest.header.or(Some(header));
        let fields = WatchResponse { header, watch_id: 0, ..rest }.encode_to_vec();
        for id in ids {
            self.begin(*id, &fields, 0);
            self.outgoing.flush_if_full().await;
        }
    }

    /// Sends one response with the first of `revisions`, and perhaps more of them, to each of `ids`.
    /// Returns its last revision.
    pub(super) async fn send_events(
        &mut self,
        ids: &[i64],
        cursor: &Cursor,
        batch: Arc<Batch>,
        revisions: RangeInclusive<i64>,
    ) -> Result<i64, Status> {
        let (Span { bytes, last_revision }, whole) = self.take_whole(&batch, &revisions);
        // All events up to the revision in a header have been sent.
        let header = Some(ResponseHeader { revision: last_revision, ..batch.header });
        let fields = WatchResponse { header, ..WatchResponse::default() }.encode_to_vec();
        let size_bytes = bytes.len();
        let checksum = if whole.is_none() { batch.checksum(bytes) } else { 0 };
        let checked = Arc::downgrade(&batch);
        let mut large = Large { revision: last_revision, size_bytes, checksum, checked };
        drop(batch);
        for id in ids {
            self.begin(*id, &fields, size_bytes);
            match &whole {
                Some(small) if size_bytes <= COPIED_BYTES_MAX => {
                    self.outgoing.chunk.put_slice(small)
                }
                Some(shared) => self.outgoing.send_shared(shared.clone()).await,
                None => Box::pin(self.send_large(cursor, &mut large)).await?,
            }
            self.outgoing.flush_if_full().await;
        }
        Ok(last_revision)
    }

    /// Chooses the events of a response. Also returns their bytes, if the stream may keep them.
    fn take_whole(&self, batch: &Batch, revisions: &RangeInclusive<i64>) -> (Span, Option<Bytes>) {
        let all = batch.span(revisions, usize::MAX);
        if all.bytes.len() > COPIED_BYTES_MAX
            && let Some(shared) = batch.share(all.bytes.clone(), &self.outgoing.unsent)
            && shared.len() == all.bytes.len()
        {
            return (all, Some(shared));
        }
        let few = batch.span(revisions, self.outgoing.chunk_bytes().min(COPIED_BYTES_MAX));
        let copy =
            (few.bytes.len() <= COPIED_BYTES_MAX).then(|| batch.copy(few.bytes.clone()).into());
        (few, copy)
    }

    async fn send_large(&mut self, cursor: &Cursor, large: &mut Large) -> Result<(), Status> {
        let mut sent_bytes = 0;
        while sent_bytes < large.size_bytes {
            let batch = self.wait_for_revision(cursor, large.revision).await?;
            let whole = batch.span(&(large.revision..=large.revision), 0).bytes;
            let is_same = large.checked.as_ptr() == Arc::as_ptr(&batch)
                || whole.len() == large.size_bytes
                    && batch.checksum(whole.clone()) == large.checksum;
            if !is_same {
                return Err(Status::unavailable(LOST));
            }
            large.checked = Arc::downgrade(&batch);
            let start = whole.start + sent_bytes;
            let copy = || batch.copy(start..whole.end.min(start + COPIED_BYTES_MAX)).into();
            let part = batch.share(start..whole.end, &self.outgoing.unsent).unwrap_or_else(copy);
            drop(batch);
            sent_bytes += part.len();
            self.outgoing.send_shared(part).await;
        }
        Ok(())
    }

    async fn wait_for_revision(
        &mut self,
        cursor: &Cursor,
        revision: i64,
    ) -> Result<Arc<Batch>, Status> {
        let mut woken = BTreeSet::new();
        let found = loop {
            match cursor.seek(0) {
                (found, Step::Events(batch)) if found == revision => break Ok(batch),
                (found, Step::Gap) if found == revision => woken.extend(self.woken.recv().await),
                (_, Step::End(End::Failed(status))) => break Err(status),
                _ => break Err(Status::unavailable(LOST)),
            }
        };
        for group in woken {
            self.waker(group).wake();
        }
        found
    }
}
