//! Serves a single connection: negotiates TLS and the HTTP version, and passes each request to a
//! [`Handler`].

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use castd_actors::peer_transport::http2::{self, SilenceLimits};
use castd_actors::peer_transport::{ASK_PATH, PeerSettings, SILENCE_TIMEOUT};
use futures_util::{FutureExt, TryFutureExt};
use http::{Request, Response};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::sync::{Notify, watch};
use tonic::body::Body;

use super::backlogs::{Backlog, TrackedBody};
use super::connection_limits::ConnectionPermit;
use super::listeners::{Role, Security};
use super::options::ServerOptions;
use super::send_window::SendWindow;
use super::socket::Socket;
use super::transport::Transport;
use crate::api::grpc::WireBody;
use crate::api::json::WebSocketTask;
use crate::services::Phase;

/// The HTTP/2 flow control window of a connection, in bytes.
///
/// The window is this large because h2 also uses it to limit the number of unread small DATA
/// frames. h2 counts each such frame as up to 256 bytes, and closes the connection when the sum
/// exceeds half the window. That limit must not be reached even if a client fills the largest
/// possible stream window with watch requests of only 15 bytes each.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// Maximum number of response bytes that h2 buffers for a stream while its client is not reading.
const SEND_BUFFER_BYTES: usize = 16 << 10;

/// The maximum size of an HTTP/1 connection's read buffer, and of its write buffer, in bytes. The
/// headers of a request must fit into the read buffer.
const HTTP1_BUFFER_BYTES: usize = 112 << 10;

/// Maximum total size of a request's HTTP/2 headers, in bytes. Go's HTTP server has the same limit.
const HEADER_LIST_BYTES_MAX: u32 = 1 << 20;

/// The maximum number of streams that a client has opened and reset again before the server could
/// accept them. Beyond this limit h2 closes the connection, but a [`Transport`] pauses reading long
/// before that.
const PENDING_RESETS_MAX: usize = 16_384;

/// Timeout for a TLS handshake. etcd uses the same value.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may take to send the first bytes of a connection, and to send the headers of
/// each HTTP/1 request. The idle time before an HTTP/1 request counts towards this timeout.
const HEADER_TIMEOUT: Duration = Duration::from_secs(300);

/// Replaces [`HEADER_TIMEOUT`] for metrics scrapers and peers, which need less time. Scrapers send
/// their next request within a minute, and peers send only one HTTP/1 request per connection.
const SHORT_HEADER_TIMEOUT: Duration = Duration::from_secs(90);

/// An evicted connection gets this much time to read its last response.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The server pings a client at most this often, whatever the configured interval is. etcd has the
/// same minimum.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

pub(crate) type HandlerResponse = Response<Either<WireBody, Body>>;

/// Answers the requests of a server: a member, or `grpc-proxy`.
pub(crate) trait Handler: Send + Sync + 'static {
    /// The handler's state for one connection.
    type State: Clone + Send + Sync + 'static;

    /// Maximum total size of the HTTP/2 headers of a client's request.
    const HEADER_LIST_BYTES_MAX: u32 = HEADER_LIST_BYTES_MAX;

    /// `common_name` is that of the client's certificate.
    fn connect(&self, remote: Option<SocketAddr>, common_name: Option<String>) -> Self::State;

    fn respond(
        self: &Arc<Self>,
        connection: &Connection<Self::State>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<HandlerResponse, Infallible>> + Send + use<Self>;

    /// Whether other tasks must run before the connection reads more requests.
    fn is_flooded(_state: &Self::State) -> bool {
        false
    }
}

/// The state that all requests on one connection share.
#[derive(Clone)]
pub(crate) struct Connection<S> {
    pub(super) role: Role,
    pub(super) is_encrypted: bool,
    pub(super) websocket: WebSocketTask,
    pub(crate) transport: Transport,
    pub(crate) state: S,
}

/// The handler and the settings that all connections of one worker share.
pub(super) struct ConnectionContext<H> {
    handler: Arc<H>,
    phase: watch::Receiver<Phase>,
    keepalive_min_time: Duration,
    client_silence: SilenceLimits,
    peer_silence: SilenceLimits,
    client_builder: auto::Builder<TokioExecutor>,
    peer_builder: auto::Builder<TokioExecutor>,
    metrics_builder: auto::Builder<TokioExecutor>,
}

impl<H: Handler> ConnectionContext<H> {
    /// The timeouts of incoming peer connections are derived from `peers`, the settings for outgoing
    /// peer connections.
    pub(super) fn new(
        handler: Arc<H>,
        phase: watch::Receiver<Phase>,
        options: &ServerOptions,
        peers: Option<&PeerSettings>,
    ) -> Arc<Self> {
        let peer_timeout = peers.map_or(SILENCE_TIMEOUT, |settings| settings.keepalive_timeout);
        let (keepalive_interval, silence_max) = http2::called_timeouts(peer_timeout);
        let http1_write = peers.map(|settings| settings.etcd.write_timeout);
        let mut client_builder = client_builder(options);
        client_builder.http2().max_header_list_size(H::HEADER_LIST_BYTES_MAX);
        Arc::new(Self {
            handler,
            phase,
            keepalive_min_time: options.keepalive_min_time,
            client_silence: client_silence(options),
            peer_silence: SilenceLimits { http2: Some(silence_max), http1_write },
            client_builder,
            peer_builder: peer_builder(keepalive_interval),
            metrics_builder: metrics_builder(),
        })
    }

    fn builder(&self, role: Role) -> &auto::Builder<TokioExecutor> {
        match role {
            Role::Client | Role::GrpcOnly | Role::HttpOnly => &self.client_builder,
            Role::Peer => &self.peer_builder,
            Role::Metrics => &self.metrics_builder,
        }
    }

    /// The minimum time that a client must leave between its pings; zero means no limit. etcd
    /// enforces no limit on a TLS port that serves both gRPC and HTTP, so castd does not either.
    fn keepalive_min_time(&self, role: Role, is_encrypted: bool) -> Duration {
        let counts_pings = role == Role::GrpcOnly || (role == Role::Client && !is_encrypted);
        if counts_pings { self.keepalive_min_time } else { Duration::ZERO }
    }
}

/// How often the server pings an idle client; `None` for never. As in etcd, a keepalive timeout of
/// zero turns the pings off.
fn client_ping_interval(options: &ServerOptions) -> Option<Duration> {
    if options.keepalive_timeout.is_zero() {
        return None;
    }
    options.keepalive_interval.map(|interval| interval.max(KEEPALIVE_INTERVAL_MIN))
}

/// How long a client may stay silent, without even answering pings, before its connection is
/// closed. hyper's own keepalive is not enough for this: it sends a GOAWAY frame before closing,
/// and that write waits forever if the socket's buffer is full.
fn client_silence(options: &ServerOptions) -> SilenceLimits {
    let http2 = client_ping_interval(options).map(|interval| interval + options.keepalive_timeout);
    SilenceLimits { http2, http1_write: None }
}

/// The HTTP settings for client connections. The socket of each such connection must be wrapped by
/// a [`Transport`].
fn client_builder(options: &ServerOptions) -> auto::Builder<TokioExecutor> {
    // As in etcd, 0 stands for no limit.
    let streams_max = match options.max_concurrent_streams {
        0 => u32::MAX,
        streams => streams,
    };
    let mut builder = builder(Role::Client);
    builder
        .http2()
        .initial_stream_window_size(options.stream_window_bytes)
        .max_concurrent_streams(streams_max)
        .keep_alive_interval(client_ping_interval(options))
        .keep_alive_timeout(options.keepalive_timeout);
    builder
}

/// The HTTP settings for peer connections. The limits for clients do not apply to peers.
fn peer_builder(keepalive_interval: Duration) -> auto::Builder<TokioExecutor> {
    let mut builder = builder(Role::Peer);
    builder
        .http2()
        .initial_stream_window_size(http2::STREAM_WINDOW_BYTES)
        .max_concurrent_streams(http2::STREAMS_MAX)
        .keep_alive_interval(Some(keepalive_interval))
        .keep_alive_timeout(http2::PING_TIMEOUT);
    builder
}

/// The HTTP settings for the metrics listeners. As in etcd, they serve only HTTP/1, because idle
/// HTTP/2 connections would never time out.
fn metrics_builder() -> auto::Builder<TokioExecutor> {
    builder(Role::Metrics).http1_only()
}

/// Creates an HTTP server builder with the settings that all listeners have in common.
fn builder(role: Role) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout(role))
        // Write header names as Go does, such as `Content-Type`, because some scripts search
        // responses for that spelling.
        .title_case_headers(true)
        .max_buf_size(HTTP1_BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        // Turn this limit off. It counts refused streams over the whole life of a connection, so a
        // long-lived connection would eventually reach it.
        .max_local_error_reset_streams(None)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX);
    builder
}

fn header_timeout(role: Role) -> Duration {
    match role {
        Role::Client | Role::GrpcOnly | Role::HttpOnly => HEADER_TIMEOUT,
        Role::Peer | Role::Metrics => SHORT_HEADER_TIMEOUT,
    }
}

/// Returns the last [`Phase`] in which the server accepts new requests on connections of this role.
fn last_phase(role: Role) -> Phase {
    // During a shutdown, peers stay connected while the remaining client requests complete.
    if role == Role::Peer { Phase::Draining } else { Phase::Serving }
}

/// Performs the TLS handshake, if the connection uses TLS. On a listener that allows both TLS and
/// plain text, the client's first bytes decide. Returns the socket and the common name of the
/// client's certificate, if any. Returns `None` if the handshake fails or times out.
pub(super) async fn negotiate<H: Handler>(
    socket: Socket,
    security: Security,
    role: Role,
    remote: Option<SocketAddr>,
    context: &ConnectionContext<H>,
    permit: &ConnectionPermit,
) -> Option<(Socket, Option<String>)> {
    let timeout = |limit| setup_timeout(limit, role, context, permit);
    let tls = match security {
        Security::Plain => None,
        Security::Tls(tls) => Some(tls),
        Security::Either(tls) => tokio::select! {
            biased;
            result = socket.is_starting_tls() => {
                let is_tls = result.ok()?;
                is_tls.then_some(tls)
            }
            () = timeout(header_timeout(role)) => return None,
        },
    };
    let Some(tls) = tls else { return Some((socket, None)) };
    let (socket, certificate) =
        tls.accept(role, socket, remote, || timeout(HANDSHAKE_TIMEOUT)).await?;
    Some((socket, certificate.map(|certificate| certificate.common_name)))
}

/// Resolves when the server must stop waiting for a new connection to finish its setup. That is
/// when [`preface_timeout`] expires, or when the member shuts down.
fn setup_timeout<H>(
    limit: Duration,
    role: Role,
    context: &ConnectionContext<H>,
    permit: &ConnectionPermit,
) -> impl Future<Output = ()> + Send + use<H> {
    let mut phase = context.phase.clone();
    let timeout = preface_timeout(limit, permit);
    async move {
        tokio::select! {
            () = timeout => {}
            _ = phase.wait_for(|phase| *phase > last_phase(role)) => {}
        }
    }
}

/// Why [`serve`] stops accepting HTTP requests on a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EndReason {
    /// The connection has closed, has failed, or was upgraded to a WebSocket.
    HttpEnded,
    /// The member is shutting down.
    Shutdown,
    /// The connection limit is reached, and a new connection is waiting.
    Evicted,
}

/// Serves a connection until the client closes it, the member shuts down, or the connection is
/// evicted to make room for a new one.
pub(super) async fn serve<H: Handler>(
    socket: Socket,
    remote: Option<SocketAddr>,
    common_name: Option<String>,
    role: Role,
    shared: Arc<ConnectionContext<H>>,
    permit: ConnectionPermit,
    backlog: Arc<Backlog>,
) {
    let mut phase = shared.phase.clone();
    let mut shutdown_phase = shared.phase.clone();
    let handler = Arc::clone(&shared.handler);
    let websocket = WebSocketTask::default();
    let transport = Transport::new(SendWindow::of(&socket));
    let state = handler.connect(remote, common_name);
    let connection = Connection {
        role,
        is_encrypted: socket.is_encrypted(),
        state: state.clone(),
        websocket: websocket.clone(),
        transport: transport.clone(),
    };
    let keepalive_min_time = shared.keepalive_min_time(role, connection.is_encrypted);
    // Notified when a peer sends a lease request or an `ASK_PATH` request on this connection. Peers
    // keep many connections open for these requests, so such a connection may be evicted.
    let lease_request = (role == Role::Peer).then(|| Arc::new(Notify::new()));
    let eviction = eviction(role, &permit, lease_request.clone());
    let socket_backlog = Arc::clone(&backlog);
    let service = service_fn(move |request: Request<Incoming>| {
        if let Some(lease_request) = &lease_request
            && (request.uri().path().starts_with("/leases") || request.uri().path() == ASK_PATH)
        {
            lease_request.notify_one();
        }
        let backlog = Arc::clone(&backlog);
        let track = |response: HandlerResponse| response.map(|body| TrackedBody { body, backlog });
        handler.respond(&connection, request).map_ok(track)
    });
    let timeout = preface_timeout(header_timeout(role), &permit);
    let silence = if role == Role::Peer { shared.peer_silence } else { shared.client_silence };
    let io = transport.wrap(socket, socket_backlog, timeout, silence, keepalive_min_time);
    let mut connection = pin!(shared.builder(role).serve_connection_with_upgrades(io, service));
    let serving = poll_fn(|context| {
        // Polling `yield_now` once makes tokio wake this task again after other tasks have run.
        if H::is_flooded(&state) && pin!(tokio::task::yield_now()).poll(context).is_pending() {
            return Poll::Pending;
        }
        // A connection error affects only this client, so it is ignored.
        connection.as_mut().poll(context).map(drop)
    });
    let end_reason = tokio::select! {
        biased;
        () = serving => EndReason::HttpEnded,
        _ = phase.wait_for(|phase| *phase > last_phase(role)) => EndReason::Shutdown,
        () = eviction => EndReason::Evicted,
    };
    if end_reason == EndReason::HttpEnded {
        // If HTTP has ended with an upgrade to a WebSocket, go on serving the WebSocket.
        if let Some(websocket) = websocket.take() {
            tokio::select! {
                () = websocket => {}
                _ = shutdown_phase.wait_for(|phase| *phase == Phase::Closed) => {}
            }
        }
        return;
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        biased;
        _ = connection.as_mut() => {}
        _ = shutdown_phase.wait_for(|phase| *phase == Phase::Closed) => {}
        () = tokio::time::sleep(GRACE_PERIOD), if end_reason == EndReason::Evicted => {}
    }
}

/// Resolves when a new connection has run out of time to send its first bytes: after `timeout`, or
/// when another connection needs its place.
fn preface_timeout(
    timeout: Duration,
    permit: &ConnectionPermit,
) -> impl Future<Output = ()> + use<> {
    tokio::time::timeout(timeout, permit.offer()).map(drop)
}

/// Resolves when a connection must be closed, because other connections wait for its permit. Client
/// connections are never evicted.
///
/// A metrics connection may always be evicted. Scrapers can reconnect at any time,
/// and health checks must get through.
///
/// A peer's connection may be evicted once it has carried a lease request, which `lease_request`
/// signals. etcd keeps up to 1,024 connections open for lease requests, and they must not lock out
/// the connections for raft messages.
async fn eviction(role: Role, permit: &ConnectionPermit, lease_request: Option<Arc<Notify>>) {
    if role.is_for_clients() {
        return std::future::pending().await;
    }
    // Boxed, so that client connections, which never get here, need no memory for this future.
    Box::pin(async {
        if let Some(lease_request) = lease_request {
            lease_request.notified().await;
        }
        permit.offer().await;
    })
    .await;
}

#[cfg(test)]
mod tests {
    use http_body_util::Empty;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::Instant;

    use super::*;

    /// Measures how long the server keeps a connection open when the client sends nothing after its
    /// first frames.
    async fn idle_lifetime(builder: auto::Builder<TokioExecutor>, limit: Duration) -> Duration {
        let (server, mut client) = tokio::io::duplex(1 << 16);
        let limits = SilenceLimits { http2: Some(limit), http1_write: None };
        let server = http2::SilenceTimeout::accepted(server, limits);
        let handler =
            |_| async { Ok::<_, Infallible>(Response::new(Empty::<bytes::Bytes>::new())) };
        let serving = tokio::spawn(async move {
            let connection = builder.serve_connection(TokioIo::new(server), service_fn(handler));
            let _ = connection.await;
        });
        // The preface, an empty SETTINGS frame, and an acknowledgement.
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        client.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 4, 1, 0, 0, 0, 0]).await.unwrap();
        let started = Instant::now();
        client.read_to_end(&mut Vec::new()).await.unwrap();
        serving.await.unwrap();
        started.elapsed()
    }

    #[tokio::test]
    async fn connection_ends_when_too_many_small_frames_are_unread() {
        const STREAMS: u8 = 24;
        const FRAMES: usize = 8000;
        let (server, client) = tokio::io::duplex(1 << 16);
        let never_reads = |request: Request<Incoming>| async move {
            std::future::pending::<()>().await;
            drop(request);
            Ok::<_, Infallible>(Response::new(Empty::<bytes::Bytes>::new()))
        };
        let serving = tokio::spawn(async move {
            let builder = client_builder(&ServerOptions::default());
            let _ = builder.serve_connection(TokioIo::new(server), service_fn(never_reads)).await;
        });
        let mut requests = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        requests.extend([0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 4, 1, 0, 0, 0, 0]);
        for stream in (1..).step_by(2).take(STREAMS.into()) {
            // A HEADERS frame for `POST /` with the scheme `http`, followed by DATA frames of 15
            // bytes each.
            requests.extend([0, 0, 3, 1, 4, 0, 0, 0, stream, 0x83, 0x86, 0x84]);
            let data = [&[0, 0, 15, 0, 0, 0, 0, 0, stream][..], &[0; 15]].concat();
            requests.extend(data.repeat(FRAMES));
        }
        let (mut read, mut write) = tokio::io::split(client);
        let sending = async {
            // The writes fail if the server closes the connection before everything is sent, which
            // is expected.
            let _ = write.write_all(&requests).await;
            let _ = write.shutdown().await;
        };
        let mut answer = Vec::new();
        let ((), result) = tokio::join!(sending, read.read_to_end(&mut answer));
        result.unwrap();
        serving.await.unwrap();
        let reason = b"too_many_data_frames";
        assert!(answer.windows(reason.len()).any(|bytes| bytes == reason));
    }

    #[tokio::test]
    async fn peer_connection_closes_after_keepalive_timeout() {
        let interval = Duration::from_millis(100);
        let lifetime = idle_lifetime(peer_builder(interval), 4 * interval);
        let lifetime = tokio::time::timeout(Duration::from_secs(60), lifetime).await.unwrap();
        assert!(lifetime >= 3 * interval, "{lifetime:?}");
    }
}
