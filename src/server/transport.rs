//! The layers between an accepted socket and hyper. Members and `grpc-proxy` use the same layers,
//! so that they accept the same clients.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use castd_actors::peer_transport::http2::{SilenceLimits, SilenceTimeout};
use http::{Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::body::Body;

use super::authority::AuthorityFilter;
use super::backlogs::Backlog;
use super::coalescing::CoalescingSocket;
use super::half_close::{HalfClose, RequestBody};
use super::pacing::PacedSocket;
use super::preface_timeout::PrefaceTimeout;
use super::read_filter::FilteredSocket;
use super::send_window::SendWindow;
use super::unread_body::DrainedBody;
use crate::api::http::is_open_ended;
use crate::api::json::ChunkWriter;

/// Sets the options of an accepted TCP connection.
///
/// # Errors
/// When the connection is closed already.
pub(crate) fn set_tcp_options(socket: &TcpStream) -> io::Result<()> {
    // Turn off Nagle's algorithm. Responses are written whole, so waiting for more data would only
    // delay them.
    socket.set_nodelay(true)?;
    // Limit the unsent data in the kernel to 64 KiB. Without a limit, the kernel buffers megabytes
    // for a client that does not read, and that buffer counts as memory of this process. Data that
    // is sent but not yet acknowledged is not limited. An error is ignored, because the connection
    // also works without this option.
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(64 << 10);
    Ok(())
}

/// Wraps a connection's socket in the layers that run below hyper, and holds the state that these
/// layers share with the connection's requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transport {
    half_close: Arc<HalfClose>,
    chunks: ChunkWriter,
    window: SendWindow,
}

impl Transport {
    /// Creates a transport that combines output into larger writes while the TCP send `window` has
    /// room for them.
    pub(super) fn new(window: SendWindow) -> Self {
        Self { window, ..Self::default() }
    }

    /// Wraps an accepted socket in all layers, and returns the socket to pass to hyper.
    ///
    /// The connection fails if the client has not begun to speak HTTP when `preface_timeout`
    /// completes. `keepalive_min_time` is the minimum time between two pings of the client.
    pub(super) fn wrap<S, T>(
        &self,
        socket: S,
        backlog: Arc<Backlog>,
        preface_timeout: T,
        silence: SilenceLimits,
        keepalive_min_time: Duration,
    ) -> TokioIo<impl AsyncRead + AsyncWrite + Send + Unpin + use<S, T>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin,
        T: Future<Output = ()> + Send + 'static,
    {
        let socket = SilenceTimeout::accepted(socket, silence);
        let socket = FilteredSocket::new(socket, PrefaceTimeout::new(preface_timeout));
        let socket = FilteredSocket::new(socket, AuthorityFilter::new());
        let socket = CoalescingSocket::new(socket).with_window(self.window);
        let socket = PacedSocket::new(socket, keepalive_min_time);
        let socket = FilteredSocket::new(socket, Arc::clone(&self.half_close));
        TokioIo::new(FlushingSocket { socket, backlog, transport: self.clone() })
    }

    /// Serves a non-gRPC request by calling `respond`.
    ///
    /// Must be called as soon as hyper has parsed the request. The client may close its sending
    /// side right after the request, and this call has to hide that EOF before hyper reads again.
    pub(crate) fn serve_http<R, F>(
        &self,
        mut request: Request<Incoming>,
        respond: R,
    ) -> impl Future<Output = Response<Body>> + use<R, F>
    where
        R: FnOnce(Request<RequestBody<DrainedBody>>) -> F,
        F: Future<Output = Response<Body>>,
    {
        if request.version() == Version::HTTP_11 {
            request.extensions_mut().insert(self.chunks.clone());
        }
        // An open-ended request, such as a watch, must end when its client closes the connection.
        let hides_half_close =
            request.version() != Version::HTTP_2 && !is_open_ended(request.uri());
        let answering = if hides_half_close { Some(self.half_close.hide_end()) } else { None };
        let request = DrainedBody::wrap(request);
        let request = request.map(|body| RequestBody::new(body, Arc::clone(&self.half_close)));
        let response = respond(request);
        async move {
            // This closure leaves errors unchanged. Its only purpose is to make the response body
            // own the `answering` guard, so that the guard lives until hyper drops the body.
            let hold_guard = move |error| {
                let _ = &answering;
                error
            };
            response.await.map(|body| Body::new(body.map_err(hold_guard)))
        }
    }
}

/// A socket that does extra work whenever hyper has written all its output and flushes. It sends
/// the response data that waits in the [`ChunkWriter`], and then tells [`HalfClose`] that the
/// output is flushed.
struct FlushingSocket<S> {
    socket: S,
    /// Holds writes back while the memory is short.
    backlog: Arc<Backlog>,
    transport: Transport,
}

impl<S: AsyncRead + Unpin> AsyncRead for FlushingSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FlushingSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self { socket, backlog, .. } = self.get_mut();
        backlog.poll_write(socket, context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, backlog, transport } = self.get_mut();
        ready!(transport.chunks.poll_send(|bytes| backlog.poll_write(socket, context, bytes)))?;
        ready!(Pin::new(socket).poll_flush(context))?;
        transport.half_close.flushed();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
