//! Sends a large response piece by piece, within the member's [pools](crate::memory::Pools).
//!
//! Each response is produced by its own task, because a connection stops polling a response while
//! its client does not read. During such a wait, the task frees memory in two ways:
//! - It drops its piece when other responses need the memory, and reads that piece again later.
//! - It switches to the newest view of the store, because an old view keeps old values in memory
//!   and deleted files on the disk.
//!
//! The JSON gateway has to know the length of a response's text before it sends the first byte. So
//! the gateway first gets a *preview*: an extra copy of all pieces, between two [`PREVIEW_MARK`]s.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_actors::framework::{Held, KeptView};
use castd_actors::messages::watch_hub::Chunk;
use castd_storage::mvcc::{MessagePlan, PIECE_BYTES, Piece, Position, View};
use castd_storage::{Code, Error};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::read_threads::Cost;
use super::reply::{PREFIX_BYTES, SMALL_RESPONSE_BYTES, grpc_message_header};
use super::{Responses, ServiceError, Services};
use crate::threads::acquire;

/// Marks the start and the end of a preview, which is an extra copy of a response from which the
/// JSON gateway computes the length. The mark is the gRPC prefix of an empty message, with a flag
/// bit that gRPC does not use.
pub(crate) const PREVIEW_MARK: [u8; PREFIX_BYTES] = [0x80, 0, 0, 0, 0];

/// The interval at which a waiting response switches to the newest view of the store.
const VIEW_INTERVAL: Duration = Duration::from_millis(250);

/// Streams one large message, which is read from the store piece by piece. `message` describes what
/// to read from `view`. Only the first chunk has a nonzero `responses` count, so that the message
/// is counted once.
///
/// # Errors
/// When the message is too long for gRPC.
pub(super) fn send(
    services: &Arc<Services>,
    view: Arc<View>,
    message: MessagePlan,
) -> Result<Responses<Chunk>, ServiceError> {
    send_all(services, view, vec![message])
}

/// Streams several large messages in order, each with its gRPC header. A separate task reads them
/// from `view` piece by piece.
pub(super) fn send_all(
    services: &Arc<Services>,
    view: Arc<View>,
    messages: Vec<MessagePlan>,
) -> Result<Responses<Chunk>, ServiceError> {
    let responses = messages.len() as u32;
    let mut plan = MessagePlan::default();
    for message in messages {
        let prefix = MessagePlan::from_encoded(grpc_message_header(message.size_bytes())?);
        plan = plan.chain(prefix).chain(message);
    }
    let services = Arc::clone(services);
    let plan = Arc::new(plan);
    let mut task = Task { services, plan, view, kept: None, responses };
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let result = tokio::select! {
            result = task.run(&sender) => result,
            () = sender.closed() => return,
        };
        drop(task);
        if let Err(error) = result {
            // Fails when the client has gone.
            let _ = sender.send(Err(error)).await;
        }
    });
    Ok(ReceiverStream::new(receiver).boxed())
}

/// The error for a response whose key-value pairs were compacted before they were sent. After this
/// error, clients retry their reads and resume their watches.
pub(super) fn compacted() -> ServiceError {
    let text =
        "castd: the revision of a large response was compacted before the client had read it";
    ServiceError::new(Code::Unavailable, text)
}

type Sender = mpsc::Sender<Result<Chunk, ServiceError>>;

/// Reads the pieces of one response from the store, and passes them to the connection.
struct Task {
    services: Arc<Services>,
    plan: Arc<MessagePlan>,
    /// The view of the store from which `plan` is read. It is the newest known view that still has
    /// all key-value pairs of the response.
    view: Arc<View>,
    /// Set once a compaction may have removed some of the response's key-value pairs from the
    /// store. The task then has to keep its old `view`, which is allowed only for a limited time.
    kept: Option<Arc<KeptView>>,
    /// The value for the `responses` field of the next chunk: the number of messages for the first
    /// chunk, and 0 for all later chunks.
    responses: u32,
}

impl Task {
    /// Sends the response. The JSON gateway first gets a preview: an extra copy of the response,
    /// from which it computes the length.
    async fn run(&mut self, sender: &Sender) -> Result<(), ServiceError> {
        let services = Arc::clone(&self.services);
        // Limits the number of large responses that this connection sends at the same time.
        let _permit = self.wait(acquire(&services.large_responses)).await?;
        if services.sends_previews {
            self.send_preview_mark(sender).await?;
            self.send_pieces(sender).await?;
            self.send_preview_mark(sender).await?;
        }
        self.send_pieces(sender).await
    }

    /// Sends [`PREVIEW_MARK`], which marks the start or the end of a preview.
    async fn send_preview_mark(&mut self, sender: &Sender) -> Result<(), ServiceError> {
        let permit = self.wait(sender.reserve()).await?.map_err(|_| Error::Canceled)?;
        permit.send(Ok(Chunk::new(vec![Bytes::from_static(&PREVIEW_MARK)], 0)));
        Ok(())
    }

    /// Reads and sends all pieces of the plan, in order.
    async fn send_pieces(&mut self, sender: &Sender) -> Result<(), ServiceError> {
        let services = Arc::clone(&self.services);
        // `next` is the position of the piece to send. A piece that was sent only in part is read
        // again, and `sent_bytes` is the number of its bytes that were already sent.
        let mut next = Some(Position::default());
        let mut sent_bytes = 0;
        while let Some(position) = next.clone() {
            let permit = self.wait(sender.reserve()).await?.map_err(|_| Error::Canceled)?;
            let (piece, memory) = self.read(position).await?;
            let unsent = &services.pools().unsent;
            if unsent.has_room() {
                let bytes = unsent.count(piece.bytes.capacity(), piece.bytes);
                permit.send(Ok(self.chunk(bytes.slice(sent_bytes..))));
            } else {
                drop(permit);
                // Only a whole piece is progress, so that slow readers take turns with the pool.
                let sending = self.send_frames(sender, &piece.bytes, &mut sent_bytes);
                let Some(sent) = memory.wait_for(sending).await else { continue };
                sent?;
            }
            next = piece.next;
            sent_bytes = 0;
        }
        Ok(())
    }

    /// Reads the piece at `position` on a read thread. Returns the piece and its memory.
    async fn read(&mut self, position: Position) -> Result<(Piece, Held), ServiceError> {
        let services = Arc::clone(&self.services);
        // A piece can exceed `PIECE_BYTES` by its last item. At worst, that item is a watch event
        // with a value and a previous value, each as large as a request.
        let piece_bytes_max =
            services.options.max_request_bytes.saturating_mul(2).saturating_add(PIECE_BYTES);
        let mut memory = self.wait(services.pools().pieces.take(piece_bytes_max as u64)).await?;
        let thread_permit = self.wait(services.read_threads.permit(Cost::Page)).await?;
        let plan = Arc::clone(&self.plan);
        let view = Arc::clone(&self.view);
        let read = move |wait| {
            let piece = plan.read_piece(&view, position, wait)?;
            memory.shrink_to(piece.bytes.capacity() as u64);
            Ok((piece, memory))
        };
        let read = services.read_threads.run_with(thread_permit, read).await?;
        read.map_err(|damage| services.damaged(damage))
    }

    /// Sends `bytes` as small, copied chunks, and advances `sent_bytes` with each.
    async fn send_frames(
        &mut self,
        sender: &Sender,
        bytes: &[u8],
        sent_bytes: &mut usize,
    ) -> Result<(), ServiceError> {
        for frame in bytes[*sent_bytes..].chunks(SMALL_RESPONSE_BYTES) {
            let permit = self.wait(sender.reserve()).await?.map_err(|_| Error::Canceled)?;
            permit.send(Ok(self.chunk(Bytes::copy_from_slice(frame))));
            *sent_bytes += frame.len();
        }
        Ok(())
    }

    /// Wraps `part` in a chunk. Only the first chunk carries the count of responses.
    fn chunk(&mut self, part: Bytes) -> Chunk {
        Chunk::new(vec![part], std::mem::take(&mut self.responses))
    }

    /// Waits for `event`. Meanwhile, regularly switches to the newest view of the store, so that a
    /// long wait keeps no old view in memory.
    async fn wait<T>(&mut self, event: impl Future<Output = T>) -> Result<T, ServiceError> {
        let mut event = pin!(event);
        loop {
            self.renew_view()?;
            if let Ok(outcome) = timeout(VIEW_INTERVAL, &mut event).await {
                return Ok(outcome);
            }
        }
    }

    /// Switches to the newest view of the store, unless a compaction may have removed some of the
    /// response's key-value pairs. In that case keeps the old view, and fails once that view has
    /// expired.
    fn renew_view(&mut self) -> Result<(), ServiceError> {
        let newest = self.services.actors.view();
        if self.plan.is_readable_in(&newest) {
            self.view = newest;
            return Ok(());
        }
        let views = &self.services.pools().compacted_views;
        let now = Instant::now().into_std();
        let kept = self.kept.get_or_insert_with(|| views.keep(&self.view, now));
        if kept.has_expired(now) { Err(compacted()) } else { Ok(()) }
    }
}
