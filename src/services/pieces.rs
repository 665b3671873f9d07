//! Sends a large response piece by piece, within the member's [budget](super::budget).
//!
//! Each response has a task, because a connection does not poll a response that its client does not
//! read. While the client does not read, the task drops its piece, which it can read again later.
//! It also switches to newer views, because an old view keeps values in memory and deleted files on
//! the disk.
//!
//! The JSON gateway has to know the length of a response's text before it sends the first byte. So
//! the gateway first gets a *preview*: an extra copy of all pieces, between two [`PREVIEW_MARK`]s.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_actors::mvcc::{MessagePlan, PIECE_BYTES, Piece, Position};
use castd_actors::{Chunk, Code, Error, View};
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;

use super::budget::Reservation;
use super::compacted_views::KeptView;
use super::read_threads::Cost;
use super::reply::{PREFIX_BYTES, SMALL_RESPONSE_BYTES, prefix};
use super::{Responses, ServiceError, Services};
use crate::threads::acquire;

/// Begins and ends a preview. It is the prefix of an empty message, with a flag that gRPC does not
/// use.
pub(crate) const PREVIEW_MARK: [u8; PREFIX_BYTES] = [0x80, 0, 0, 0, 0];

/// How long a piece waits for its client while other requests may wait for its memory.
const PIECE_TIMEOUT: Duration = Duration::from_millis(100);

/// How often a waiting response moves on to the newest view.
const VIEW_INTERVAL: Duration = Duration::from_millis(250);

/// Sends one message, which was planned in `view`. Only the first chunk counts as a response.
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

/// As [`send`], for several messages.
pub(super) fn send_all(
    services: &Arc<Services>,
    view: Arc<View>,
    messages: Vec<MessagePlan>,
) -> Result<Responses<Chunk>, ServiceError> {
    let responses = messages.len() as u32;
    let mut plan = MessagePlan::default();
    for message in messages {
        let prefix = MessagePlan::from_encoded(prefix(message.size_bytes())?);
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

/// The error of a response whose key-value pairs were compacted. Clients repeat reads and resume
/// watches after this error.
pub(super) fn compacted() -> ServiceError {
    let text =
        "castd: the revision of a large response was compacted before the client had read it";
    ServiceError::new(Code::Unavailable, text)
}

type Sender = mpsc::Sender<Result<Chunk, ServiceError>>;

struct Task {
    services: Arc<Services>,
    plan: Arc<MessagePlan>,
    /// The newest known view in which the plan is readable.
    view: Arc<View>,
    /// Set once the plan is not readable in the newest view.
    kept: Option<KeptView>,
    /// Number of messages that no chunk has counted yet.
    responses: u32,
}

impl Task {
    async fn run(&mut self, sender: &Sender) -> Result<(), ServiceError> {
        let services = Arc::clone(&self.services);
        let _turn = self.wait(acquire(&services.large_responses)).await?;
        if services.sends_previews {
            self.send_mark(sender).await?;
            self.send_pieces(sender).await?;
            self.send_mark(sender).await?;
        }
        self.send_pieces(sender).await
    }

    async fn send_mark(&mut self, sender: &Sender) -> Result<(), ServiceError> {
        let room = self.wait(sender.reserve()).await?.map_err(|_| Error::Canceled)?;
        room.send(Ok(Chunk::new(vec![Bytes::from_static(&PREVIEW_MARK)], 0)));
        Ok(())
    }

    async fn send_pieces(&mut self, sender: &Sender) -> Result<(), ServiceError> {
        let services = Arc::clone(&self.services);
        // The first `sent_bytes` of the piece at `next` were already passed to the connection.
        let mut next = Some(Position::default());
        let mut sent_bytes = 0;
        while let Some(position) = next.clone() {
            let room = self.wait(sender.reserve()).await?.map_err(|_| Error::Canceled)?;
            let (piece, _reservation) = self.read(position).await?;
            if services.budget.has_room_to_send() {
                room.send(Ok(self.chunk(services.budget.hold(piece.bytes).slice(sent_bytes..))));
            } else {
                drop(room);
                sent_bytes += self.send_frames(sender, &piece.bytes[sent_bytes..]).await;
                if sent_bytes < piece.bytes.len() {
                    continue;
                }
            }
            next = piece.next;
            sent_bytes = 0;
        }
        Ok(())
    }

    async fn read(&mut self, position: Position) -> Result<(Piece, Reservation), ServiceError> {
        let services = Arc::clone(&self.services);
        // The last event of a piece may have two values.
        let most_bytes =
            services.options.max_request_bytes.saturating_mul(2).saturating_add(PIECE_BYTES);
        let mut reservation = self.wait(services.budget.reserve(most_bytes)).await?;
        let thread = self.wait(services.read_threads.permit(Cost::Page)).await?;
        let plan = Arc::clone(&self.plan);
        let view = Arc::clone(&self.view);
        let read = move |wait| {
            let piece = plan.read_piece(&view, position, wait);
            reservation.shrink_to(piece.bytes.capacity());
            (piece, reservation)
        };
        services.read_threads.run_with(thread, read).await
    }

    /// Sends small copies of `bytes` until the piece times out. Returns the number of bytes sent.
    async fn send_frames(&mut self, sender: &Sender, bytes: &[u8]) -> usize {
        let deadline = Instant::now() + PIECE_TIMEOUT;
        let mut sent_bytes = 0;
        for frame in bytes.chunks(SMALL_RESPONSE_BYTES) {
            let Ok(Ok(room)) = timeout_at(deadline, sender.reserve()).await else { break };
            room.send(Ok(self.chunk(Bytes::copy_from_slice(frame))));
            sent_bytes += frame.len();
        }
        sent_bytes
    }

    fn chunk(&mut self, part: Bytes) -> Chunk {
        Chunk::new(vec![part], std::mem::take(&mut self.responses))
    }

    /// Waits for `event`, and switches to newer views meanwhile.
    async fn wait<T>(&mut self, event: impl Future<Output = T>) -> Result<T, ServiceError> {
        let mut event = pin!(event);
        loop {
            self.renew_view()?;
            if let Ok(outcome) = timeout(VIEW_INTERVAL, &mut event).await {
                return Ok(outcome);
            }
        }
    }

    fn renew_view(&mut self) -> Result<(), ServiceError> {
        let newest = self.services.actors.view();
        if self.plan.is_readable_in(&newest) {
            self.view = newest;
            return Ok(());
        }
        let views = &self.services.compacted_views;
        let now = Instant::now();
        let kept = self.kept.get_or_insert_with(|| views.keep(self.view.compact_revision(), now));
        if views.has_expired(kept, self.services.options.budgets.compacted_views, now) {
            Err(compacted())
        } else {
            Ok(())
        }
    }
}
