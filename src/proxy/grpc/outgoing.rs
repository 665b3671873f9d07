//! Passes the bytes of a response to a client's connection.
//!
//! Bytes that were passed to hyper cannot be freed, and count as [`UnsentBytes`]. While that pool is
//! full, a stream gets one small chunk at a time.

use bytes::Bytes;
use castd_actors::framework::{COUNTED_BYTES_MIN, UnsentBytes};
use castd_common::go::with_go_text;
use futures_util::StreamExt;
use http::HeaderMap;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

/// Capacity of the channel to a client's connection.
const CHUNKS_MAX: usize = 2;

/// What is ready at the same time is sent together, in chunks of about this size.
const CHUNK_BYTES: usize = 32 << 10;
/// The size of a chunk while there is no room for unsent bytes.
const SCARCE_CHUNK_BYTES: usize = 2 << 10;

pub(super) struct Outgoing {
    sender: mpsc::Sender<Frame<Bytes>>,
    pub(super) unsent: UnsentBytes,
    /// The next chunk. An idle stream holds no buffer.
    pub(super) chunk: Vec<u8>,
}

/// The frame that ends a response with this status.
pub(super) fn trailers(status: Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Fails only for details, which the proxy does not set.
    let _ = with_go_text(status).add_header(&mut trailers);
    Frame::trailers(trailers)
}

impl Outgoing {
    pub(super) fn new(unsent: UnsentBytes) -> (Self, Body) {
        let (sender, frames) = mpsc::channel(CHUNKS_MAX);
        let body = StreamBody::new(ReceiverStream::new(frames).map(Ok::<_, Status>));
        (Self { sender, unsent, chunk: Vec::new() }, Body::new(body))
    }

    pub(super) fn chunk_bytes(&self) -> usize {
        if self.unsent.has_room() { CHUNK_BYTES } else { SCARCE_CHUNK_BYTES }
    }

    /// Resolves when the client has gone. From then on, all bytes are dropped.
    pub(super) fn closed(&self) -> impl Future<Output = ()> + use<> {
        let sender = self.sender.clone();
        async move { sender.closed().await }
    }

    pub(super) async fn flush_if_full(&mut self) {
        if self.chunk.len() >= self.chunk_bytes() {
            self.flush().await;
        }
    }

    pub(super) async fn flush(&mut self) {
        let chunk = std::mem::take(&mut self.chunk);
        match chunk.len() {
            0 => {}
            1..COUNTED_BYTES_MIN => self.send(chunk.into()).await,
            _ => self.send(self.unsent.count(chunk.capacity(), chunk)).await,
        }
    }

    /// Sends bytes without copying them. If they are large, they must count as unsent already.
    pub(super) async fn send_shared(&mut self, bytes: Bytes) {
        self.flush().await;
        self.send(bytes).await;
    }

    pub(super) async fn end(mut self, status: Status) {
        self.flush().await;
        let _ = self.sender.send(trailers(status)).await;
    }

    async fn send(&self, bytes: Bytes) {
        if bytes.len() < COUNTED_BYTES_MIN || self.unsent.has_room() {
            let _ = self.sender.send(Frame::data(bytes)).await;
            return;
        }
        let (_unwritten, written) = oneshot::channel();
        let _ =
            self.sender.send(Frame::data(Bytes::from_owner(Awaited { bytes, _unwritten }))).await;
        let Err(_dropped) = written.await;
    }
}

/// Bytes whose sender learns when the connection has written them.
struct Awaited {
    bytes: Bytes,
    _unwritten: oneshot::Sender<!>,
}

impl AsRef<[u8]> for Awaited {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
