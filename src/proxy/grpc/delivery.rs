//! Passes encoded responses to a client's connection, within the proxy's [budget](super::budget).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use castd_actors::framework::Held;
use castd_actors::unsent::COUNTED_BYTES_MIN;
use castd_common::go::with_go_text;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use http::HeaderMap;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::sync::mpsc::{self, Permit};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};

use super::budget::{Budget, Size, Source};

/// Capacity of the channel to a client's connection.
const CHUNKS_MAX: usize = 2;

/// The size of what a connection gets at once while there is no room for unsent bytes.
pub(super) const SMALL_CHUNK_BYTES: usize = 4 << 10;

/// A large response is kept until its client has taken nothing for this long.
const KEPT_TIME: Duration = Duration::from_secs(1);

/// Carries the bytes of a response body, and then its status.
pub(super) type Sender = mpsc::Sender<Result<Bytes, Status>>;

/// A response body with its sender.
pub(super) fn body() -> (Sender, Body) {
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let frames = ReceiverStream::new(chunks).map(|chunk| match chunk {
        Ok(chunk) => Ok::<_, Status>(Frame::data(chunk)),
        Err(status) => {
            let mut trailers = HeaderMap::new();
            with_go_text(status).add_header(&mut trailers)?;
            Ok(Frame::trailers(trailers))
        }
    });
    (sender, Body::new(StreamBody::new(frames)))
}

fn client_gone<E>(_: E) -> Status {
    Status::cancelled("the client has gone")
}

/// An encoded message with its memory. Many clients may share it.
#[derive(Debug)]
pub(super) struct Encoded {
    bytes: Bytes,
    size: Size,
    /// `bytes` once a connection has got them. They count once, however many connections follow.
    unsent: OnceLock<Bytes>,
    memory: Arc<Held>,
}

impl Encoded {
    /// `large` is the memory that the response has got at its gate.
    pub(super) async fn new(budget: &Budget, bytes: Bytes, large: Option<Held>) -> Self {
        /// What the proxy keeps beside the bytes of a response.
        const OVERHEAD_BYTES: usize = 400;
        let size = if large.is_some() { Size::Large } else { Size::Small };
        let memory = match large {
            Some(memory) => memory,
            None => budget.pool(size).take(Source::Watch, bytes.len() + OVERHEAD_BYTES).await,
        };
        Self { bytes, size, unsent: OnceLock::new(), memory: Arc::new(memory) }
    }

    /// A part of this message, which shares its memory.
    pub(super) fn part(&self, bytes: Bytes) -> Self {
        Self { bytes, size: self.size, unsent: OnceLock::new(), memory: Arc::clone(&self.memory) }
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(super) fn size(&self) -> Size {
        self.size
    }

    /// The bytes, for a connection to keep. `None` if they are large, and there is no room.
    pub(super) fn for_connection(&self, budget: &Budget) -> Option<Bytes> {
        let fits =
            self.size == Size::Small || self.unsent.get().is_some() || budget.unsent.has_room();
        let count = || budget.unsent.count(budget.room.weigh(self.bytes.len()), self.bytes.clone());
        fits.then(|| self.unsent.get_or_init(count).clone())
    }
}

/// Fetches a message from a member again.
pub(super) type Refetch =
    Box<dyn Fn() -> BoxFuture<'static, Result<Encoded, Status>> + Send + Sync>;

/// A [`Refetch`] that always fails, for a read that the proxy cannot repeat. The client may retry.
pub(super) fn failing_refetch(reason: &'static str) -> Refetch {
    Box::new(move || std::future::ready(Err(Status::unavailable(reason))).boxed())
}

/// A large message that a connection gets in small copies. While its client reads nothing and other
/// responses wait, the message is dropped. It is fetched again when the client has room.
pub(super) struct LargeMessage {
    content: Content,
    size_bytes: usize,
    /// `None` if the message is the result of a write, which must not be repeated.
    refetch: Option<Refetch>,
}

enum Content {
    Kept(Arc<Encoded>),
    Dropped { checksum: u32 },
}

impl LargeMessage {
    pub(super) fn new(message: Arc<Encoded>, refetch: Option<Refetch>) -> Self {
        let size_bytes = message.bytes.len();
        Self { content: Content::Kept(message), size_bytes, refetch }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Sends the whole message.
    pub(super) async fn send(&mut self, sender: &Sender, budget: &Budget) -> Result<(), Status> {
        let mut sent_bytes = 0;
        while sent_bytes < self.size_bytes {
            let permit = self.wait_for_room(sender, budget).await?;
            let message = self.restore().await?;
            let part = match message.for_connection(budget) {
                Some(whole) => whole.slice(sent_bytes..),
                None => {
                    let end = self.size_bytes.min(sent_bytes + SMALL_CHUNK_BYTES);
                    Bytes::copy_from_slice(&message.bytes[sent_bytes..end])
                }
            };
            sent_bytes += part.len();
            permit.send(Ok(part));
        }
        Ok(())
    }

    /// Waits until the client can take more, and gives up the message's memory if that takes long.
    pub(super) async fn wait_for_room<'a>(
        &mut self,
        sender: &'a Sender,
        budget: &Budget,
    ) -> Result<Permit<'a, Result<Bytes, Status>>, Status> {
        if let Content::Kept(message) = &self.content {
            let wanted = async {
                sleep(KEPT_TIME).await;
                budget.pool(Size::Large).wanted().await;
            };
            tokio::select! {
                biased;
                permit = sender.reserve() => return permit.map_err(client_gone),
                () = wanted => {}
            }
            self.content = Content::Dropped { checksum: crc32c::crc32c(&message.bytes) };
        }
        sender.reserve().await.map_err(client_gone)
    }

    async fn restore(&mut self) -> Result<Arc<Encoded>, Status> {
        let checksum = match &self.content {
            Content::Kept(message) => return Ok(Arc::clone(message)),
            Content::Dropped { checksum } => *checksum,
        };
        let lost = |code: Code, reason: &str| {
            let text = format!(
                "castd: the client was slow to read a large response, which the proxy cannot fetch again: {reason}"
            );
            Status::new(code, text)
        };
        let Some(refetch) = &self.refetch else {
            // After `Unavailable`, some clients would repeat the write.
            return Err(lost(Code::DataLoss, "it is the result of a write, which was applied"));
        };
        let fetched = refetch().await.map_err(|status| lost(Code::Unavailable, status.message()));
        let message = Arc::new(fetched?);
        if message.bytes.len() != self.size_bytes || crc32c::crc32c(&message.bytes) != checksum {
            return Err(lost(Code::Unavailable, "a compaction has changed it"));
        }
        self.content = Content::Kept(Arc::clone(&message));
        Ok(message)
    }
}

/// Sends `bytes`. Meanwhile `waiting`, a message that follows them, may have to give up its memory.
pub(super) async fn send(
    sender: &Sender,
    bytes: Bytes,
    waiting: Option<&mut LargeMessage>,
    budget: &Budget,
) -> Result<(), Status> {
    let permit = match waiting {
        Some(message) => Box::pin(message.wait_for_room(sender, budget)).await?,
        None if bytes.len() >= COUNTED_BYTES_MIN && !budget.unsent.has_room() => {
            return send_and_wait(sender, bytes).await;
        }
        None => sender.reserve().await.map_err(client_gone)?,
    };
    permit.send(Ok(bytes));
    Ok(())
}

/// Returns only after the connection has written `bytes`, so that a stream buffers one chunk at most.
async fn send_and_wait(sender: &Sender, bytes: Bytes) -> Result<(), Status> {
    let (_unsent, sent) = oneshot::channel();
    let permit = sender.reserve().await.map_err(client_gone)?;
    permit.send(Ok(Bytes::from_owner(Awaited { bytes, _unsent })));
    let Err(_dropped) = sent.await;
    Ok(())
}

/// Dropping these bytes wakes [`send_and_wait`].
struct Awaited {
    bytes: Bytes,
    _unsent: oneshot::Sender<!>,
}

impl AsRef<[u8]> for Awaited {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a message whose memory is wanted to a client with this pause after each chunk.
    async fn deliver(pause: Duration, refetch: Option<Refetch>) -> Result<(), Code> {
        let budget = Budget::alone(Some(48 << 20));
        let _full = budget.unsent.count(48 << 20, []);
        let take_all = || budget.pool(Size::Large).take(Source::Call, 8 << 20);
        let encoded = Encoded::new(&budget, vec![0; 1 << 20].into(), Some(take_all().await)).await;
        let mut message = LargeMessage::new(Arc::new(encoded), refetch);
        let (sender, mut chunks) = mpsc::channel(1);
        let client = async {
            while chunks.recv().await.is_some() {
                sleep(pause).await;
            }
        };
        tokio::select! {
            sent = message.send(&sender, &budget) => sent.map_err(|status| status.code()),
            _ = async { tokio::join!(client, take_all()) } => unreachable!("the channel is open"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_stops_reading_loses_its_message() {
        let compacted = || Some(failing_refetch("compacted"));
        assert_eq!(deliver(KEPT_TIME / 2, compacted()).await, Ok(()));
        assert_eq!(deliver(KEPT_TIME * 2, compacted()).await, Err(Code::Unavailable));
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_result_fails_a_write_with_data_loss() {
        assert_eq!(deliver(KEPT_TIME * 2, None).await, Err(Code::DataLoss));
    }
}
