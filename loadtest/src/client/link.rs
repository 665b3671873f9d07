//! One socket of a [`Connection`](super::Connection), with its HTTP/2 session.

use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::Ping;
use h2::client::SendRequest;
use http::Request;
use tokio::task::{AbortHandle, spawn_local};

use super::batching::BatchingSocket;
use super::endpoint::CONNECT_TIMEOUT;
use super::streams::{RequestStream, ResponseChunks};
use super::{CallError, Endpoint};

/// Receive windows and the largest frame, as told to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FlowControl {
    stream_bytes: u32,
    connection_bytes: u32,
    frame_bytes: u32,
}

impl FlowControl {
    /// So large that bulk responses never wait for a window update.
    pub(crate) const UNARY: Self =
        Self { stream_bytes: 16 << 20, connection_bytes: 16 << 20, frame_bytes: 1 << 20 };

    /// For long-lived streams: a server gains nothing from being further ahead, and what is read
    /// is still in the processor's cache.
    pub(crate) const STREAMING: Self =
        Self { stream_bytes: 1 << 20, connection_bytes: 2 << 20, frame_bytes: 32 << 10 };

    /// The windows of Go's gRPC client: 64 KiB for each stream. The connection's window has
    /// room for all `streams` unread and one more, because Go returns the connection's window
    /// whether or not the application reads.
    pub(crate) fn like_go(streams: usize) -> Self {
        const STREAM_BYTES: u32 = 65_535;
        const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
        let streams = u32::try_from(streams).unwrap_or(u32::MAX).saturating_add(1);
        let connection_bytes = STREAM_BYTES.saturating_mul(streams).min(WINDOW_BYTES_MAX);
        Self { stream_bytes: STREAM_BYTES, connection_bytes, ..Self::STREAMING }
    }
}

#[derive(Debug)]
pub(super) struct Link {
    sender: SendRequest<Bytes>,
    /// Each open stream has a clone.
    streams: Rc<()>,
    /// Drives the session.
    pub(super) task: AbortHandle,
}

impl Link {
    /// With `is_verified` it waits for the answer to a ping, which follows the server's limit of
    /// streams. A proxy accepts connections also while the member behind it is down.
    /// The link's task calls `on_end` when the session has ended.
    pub(super) async fn open(
        endpoint: &Endpoint,
        windows: FlowControl,
        is_verified: bool,
        on_end: impl FnOnce() + 'static,
    ) -> Result<Self, CallError> {
        let (sender, mut session) = h2::client::Builder::new()
            .initial_window_size(windows.stream_bytes)
            .initial_connection_window_size(windows.connection_bytes)
            .max_frame_size(windows.frame_bytes)
            // Each of thousands of streams may have a small frame waiting.
            .data_frame_budget(1 << 30)
            .enable_push(false)
            .handshake(BatchingSocket::new(endpoint.socket("h2").await?, endpoint.traffic.clone()))
            .await
            .map_err(|error| endpoint.not_connected(&error))?;
        if is_verified && let Some(mut pings) = session.ping_pong() {
            let answer = tokio::time::timeout(CONNECT_TIMEOUT, pings.ping(Ping::opaque()));
            tokio::select! {
                biased;
                _ = &mut session => None,
                answer = answer => answer.ok().and_then(Result::ok),
            }
            .ok_or_else(|| endpoint.not_connected(&"no answer to a ping"))?;
        }
        let task = spawn_local(async move {
            // The calls on the session fail with its error.
            let _ = session.await;
            on_end();
        });
        Ok(Self { sender, streams: Rc::default(), task: task.abort_handle() })
    }

    /// The server's limit. A stream beyond it would wait until another stream ends.
    pub(super) fn streams_max(&self) -> usize {
        self.sender.current_max_send_streams().max(1)
    }

    pub(super) fn has_room(&self) -> bool {
        Rc::strong_count(&self.streams) <= self.streams_max()
    }

    /// Whether the server has ended the session with a graceful GOAWAY.
    pub(super) fn is_retired(&self) -> bool {
        match self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Err(error)) => matches!(error.into(), CallError::Unprocessed(_)),
            _ => false,
        }
    }

    /// Fails if the session takes no further stream.
    pub(super) fn start(
        &self,
        request: Request<()>,
    ) -> Result<(RequestStream, ResponseChunks), h2::Error> {
        // h2 refuses a sender whose last stream has not been opened yet, so each stream has its
        // own.
        let (response, body) = self.sender.clone().send_request(request, false)?;
        Ok((RequestStream::new(body), ResponseChunks::new(response, Rc::clone(&self.streams))))
    }
}
