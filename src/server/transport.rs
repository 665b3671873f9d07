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
    // Responses are written whole, so waiting for more data only delays them.
    socket.set_nodelay(true)?;
    // Otherwise the kernel takes megabytes for a client that does not read, and that buffer counts
    // as the process's memory. Data in flight is not limited. The connection also works without the
    // option.
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(64 << 10);
    Ok(())
}

/// What the socket of a connection shares with its requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transport {
    half_close: Arc<HalfClose>,
    chunks: ChunkWriter,
    window: SendWindow,
}

impl Transport {
    /// A transport that makes larger writes while `window` has room.
    pub(super) fn new(window: SendWindow) -> Self {
        Self { window, ..Self::default() }
    }

    /// The socket as hyper uses it. The client must have begun to speak HTTP when `preface_timeout`
    /// completes, and may ping once in `keepalive_min_time`.
    pub(crate) fn wrap<S, T>(
        &self,
        socket: S,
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
        let socket = CoalescingSocket::new(FilteredSocket::new(socket, AuthorityFilter::new()));
        let socket = PacedSocket::new(socket.with_window(self.window), keepalive_min_time);
        let socket = FilteredSocket::new(socket, Arc::clone(&self.half_close));
        TokioIo::new(FlushingSocket { socket, transport: self.clone() })
    }

    /// Answers a request that is not gRPC with `respond`. Must be called as soon as hyper has the
    /// request.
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
        let ends_by_itself = request.version() != Version::HTTP_2 && !is_open_ended(request.uri());
        let answering = if ends_by_itself { Some(self.half_close.hide_end()) } else { None };
        let wrap = |body| RequestBody::new(body, Arc::clone(&self.half_close));
        let response = respond(DrainedBody::wrap(request).map(wrap));
        async move {
            // The closure keeps `answering` until hyper has taken the whole body.
            let keep = move |error| {
                let _ = &answering;
                error
            };
            response.await.map(|body| Body::new(body.map_err(keep)))
        }
    }
}

/// A socket that acts on each flush, when hyper has written all its output. It sends the pieces of
/// the [`ChunkWriter`], and tells [`HalfClose`] that an answer is complete.
struct FlushingSocket<S> {
    socket: S,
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
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { socket, transport } = self.get_mut();
        ready!(transport.chunks.poll_send(socket, context))?;
        ready!(Pin::new(socket).poll_flush(context))?;
        transport.half_close.flushed();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
