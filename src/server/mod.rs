//! Listeners and their connections.
//!
//! Owns: sockets, HTTP/1 and HTTP/2, limits of connections and streams, and graceful shutdown.
//! Sends each request to [`grpc`](crate::api::grpc) or [`http`](crate::api::http). Never does:
//! interpret a request.
//!
//! The first arbiter (an actix thread with its own event loop) accepts all connections, and
//! distributes them round-robin over all arbiters.

mod authority;
mod client_hosts;
mod coalescing;
mod connection;
mod connection_limits;
mod frames;
mod half_close;
mod handshake;
mod listeners;
mod options;
mod pacing;
mod pause;
mod pings;
mod preface_timeout;
mod read_filter;
mod send_window;
mod socket;
mod transport;
mod unread_body;

pub(crate) use connection::{HEADER_TIMEOUT, client_builder, client_silence};
pub use handshake::Tls;
pub(crate) use handshake::is_abandoned;
pub(crate) use listeners::bind_tcp;
pub use listeners::{Listeners, Role};
pub use options::{ConnectionLimits, Endpoint, ServerOptions};
pub(crate) use transport::{Transport, set_tcp_options};

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_rt::ArbiterHandle;
use castd_actors::ActorSystem;
use castd_actors::framework::Throttle;
use castd_actors::peer_transport::{SILENCE_TIMEOUT, http2};
use prometheus::Registry;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tonic::service::Routes;

use crate::api::http::HttpServices;
use crate::metrics::{ActorSystemCollector, Metrics, ProcessCollector, V2Collector};
use crate::services::{LeaderMonitor, Phase, Services};
use client_hosts::ClientHosts;
use connection::ConnectionContext;
use connection_limits::{ConnectionLimiters, ConnectionPermit};
use listeners::{BoundListener, ListenerSocket, Security};
use socket::Socket;

/// A listener repeats the same warning at most once in this interval.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// How long to wait before accepting again after `accept` has failed.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The running server. All connections are closed when it is dropped.
pub struct ServerHandle {
    phase: watch::Sender<Phase>,
    /// Each connection of a client or a metrics scraper holds a sender of this channel, so the
    /// channel closes when the last of these connections has ended.
    connections: mpsc::Receiver<()>,
    accepts_clients: watch::Sender<bool>,
    drain: Duration,
}

impl ServerHandle {
    /// Starts to accept client connections. Before this call, client connections stay in the
    /// kernel's queue, so that clients try their other endpoints. Other members and metrics
    /// scrapers are served from the start.
    pub fn accept_clients(&self) {
        self.accepts_clients.send_replace(true);
    }

    /// Whether the server has started to accept client connections.
    pub fn is_accepting_clients(&self) -> bool {
        *self.accepts_clients.borrow()
    }

    /// Shuts down: rejects new connections, ends streams, waits for requests in progress until
    /// [`ServerOptions::drain`] has passed, and closes the remaining connections.
    pub async fn stop(mut self) {
        self.phase.send_replace(Phase::Draining);
        // Nothing is ever sent on this channel. `recv` returns when the last connection has dropped
        // its sender.
        if tokio::time::timeout(self.drain, self.connections.recv()).await.is_err() {
            tracing::warn!("closing client connections that have not ended");
        }
        self.phase.send_replace(Phase::Closed);
    }
}

impl Drop for ServerHandle {
    fn drop(&mut self) {
        self.phase.send_replace(Phase::Closed);
    }
}

/// Why the server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A metric is already registered.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    /// The operating system has refused to start a thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
}

/// Starts the server on `arbiters`, which must not be empty. Clients are accepted only after
/// [`ServerHandle::accept_clients`] is called. The `/metrics` endpoint serves the metrics in
/// `registry`.
///
/// # Errors
/// When a metric is already registered, or a thread cannot be started.
pub fn serve(
    listeners: Listeners,
    actors: &ActorSystem,
    registry: &Registry,
    options: &ServerOptions,
    arbiters: &[ArbiterHandle],
) -> Result<ServerHandle, ServeError> {
    let (phase, phase_receiver) = watch::channel(Phase::Serving);
    let leader_monitor = LeaderMonitor::new();
    let accepts_clients = watch::Sender::new(false);
    let services = Services::new(
        actors.clone(),
        options.services.clone(),
        register_metrics(actors, registry, options)?,
        registry.clone(),
        phase_receiver,
        accepts_clients.subscribe(),
        &leader_monitor,
    );
    let v2_collector = V2Collector::new(actors.clone(), Arc::clone(&services.v2_reads))?;
    registry.register(Box::new(v2_collector))?;
    let mut workers = Vec::with_capacity(arbiters.len());
    for (thread, arbiter) in arbiters.iter().enumerate() {
        let (actors, batcher) = actors.with_request_batcher(thread);
        arbiter.spawn(batcher.run());
        let peer_grpc = actors.peer_grpc_routes();
        let services = services.for_thread(actors);
        let context = Arc::new(connection_context(services, peer_grpc, registry, options));
        workers.push(Worker { arbiter: arbiter.clone(), context });
    }
    let (connection_guard, connections) = mpsc::channel(1);
    let hosts = ClientHosts::new(options.max_connections.clients)?;
    registry.register(Box::new(hosts.clone()))?;
    let acceptor = Acceptor {
        hosts,
        workers: workers.into(),
        phase: phase.subscribe(),
        accepts_clients: accepts_clients.subscribe(),
        limiters: ConnectionLimiters::new(
            options.max_connections,
            Arc::clone(&options.client_permits),
        ),
        connection_guard,
    };
    // The first arbiter runs the leader monitor, and accepts the connections of all listeners.
    if let Some(first) = arbiters.first() {
        let monitoring = leader_monitor.run(actors.clone(), options.services.election_timeout);
        let mut phase = phase.subscribe();
        first.spawn(async move {
            tokio::select! {
                () = monitoring => {}
                _ = phase.wait_for(|phase| *phase == Phase::Closed) => {}
            }
        });
        for listener in listeners.0 {
            warn_if_insecure(&listener);
            first.spawn(acceptor.clone().run(listener));
        }
    }
    Ok(ServerHandle { phase, connections, accepts_clients, drain: options.drain })
}

/// Logs a warning if a client listener accepts connections without TLS from other hosts.
fn warn_if_insecure(listener: &BoundListener) {
    let ListenerSocket::Tcp(socket) = &listener.socket else { return };
    let Ok(address) = socket.local_addr() else { return };
    let serves_plain = !matches!(listener.security, Security::Tls(_));
    if serves_plain && listener.role.is_for_clients() && !address.ip().is_loopback() {
        tracing::warn!(%address, "serving client traffic insecurely; this is strongly discouraged!");
    }
}

fn register_metrics(
    actors: &ActorSystem,
    registry: &Registry,
    options: &ServerOptions,
) -> prometheus::Result<Arc<Metrics>> {
    let services = &options.services;
    let metrics = Arc::new(Metrics::new(registry, services.extensive_metrics)?);
    let collector = ActorSystemCollector::new(actors.clone(), &services.version)?;
    registry.register(Box::new(collector))?;
    registry.register(Box::new(ProcessCollector::new()?))?;
    Ok(metrics)
}

/// Builds the services and HTTP settings that all connections on one worker thread share.
fn connection_context(
    services: Services,
    peer_grpc: Routes,
    registry: &Registry,
    options: &ServerOptions,
) -> ConnectionContext {
    // The timeouts of incoming peer connections are derived from the settings for outgoing peer
    // connections.
    let peer_settings = services.actors.peer_settings();
    let peer_timeout = peer_settings.map_or(SILENCE_TIMEOUT, |settings| settings.keepalive_timeout);
    let (keepalive_interval, silence_max) = http2::called_timeouts(peer_timeout);
    let http1_write = peer_settings.map(|settings| settings.etcd.write_timeout);
    let services = Arc::new(services);
    let http = HttpServices::new(Arc::clone(&services), registry.clone());
    ConnectionContext {
        services,
        client_http: http.client(options.http.clone()),
        metrics_http: http.metrics_routes(),
        peer_http: http.peer_routes(),
        peer_grpc,
        keepalive_min_time: options.keepalive_min_time,
        client_silence: client_silence(options),
        peer_silence: http2::SilenceLimits { http2: Some(silence_max), http1_write },
        client_builder: client_builder(options),
        peer_builder: connection::peer_builder(keepalive_interval),
        metrics_builder: connection::metrics_builder(),
    }
}

/// A thread that serves connections.
struct Worker {
    arbiter: ArbiterHandle,
    context: Arc<ConnectionContext>,
}

/// Accepts connections and distributes them over the workers.
#[derive(Clone)]
struct Acceptor {
    workers: Arc<[Worker]>,
    phase: watch::Receiver<Phase>,
    accepts_clients: watch::Receiver<bool>,
    limiters: ConnectionLimiters,
    hosts: ClientHosts,
    /// Each connection of a client or a metrics scraper holds a clone of this sender. A shutdown
    /// waits until all clones are dropped.
    connection_guard: mpsc::Sender<()>,
}

impl Acceptor {
    /// Accepts connections on `listener` until the shutdown begins. A client listener first waits
    /// for [`ServerHandle::accept_clients`].
    async fn run(self, listener: BoundListener) {
        let BoundListener { role, socket, security } = listener;
        let mut phase = self.phase.clone();
        let mut accepts_clients = self.accepts_clients.clone();
        let accept = async {
            if role.is_for_clients() {
                // The error can be ignored: it means that the server was dropped, which also ends
                // this task.
                let _ = accepts_clients.wait_for(|accepts| *accepts).await;
            }
            self.accept(role, socket, security).await
        };
        let result = tokio::select! {
            _ = phase.wait_for(|phase| *phase > Phase::Serving) => Ok(()),
            result = accept => result,
        };
        if let Err(error) = result {
            tracing::error!(?role, %error, "listener failed");
        }
    }

    /// Registers `socket` with the current event loop, and then accepts its connections.
    async fn accept(
        &self,
        role: Role,
        socket: ListenerSocket,
        security: Security,
    ) -> io::Result<()> {
        match socket {
            ListenerSocket::Tcp(listener) => {
                self.accept_all(role, TcpListener::from_std(listener)?, security).await
            }
            ListenerSocket::Unix(listener, _file) => {
                self.accept_all(role, UnixListener::from_std(listener)?, security).await
            }
        }
    }

    /// Accepts connections forever, and hands them to the workers round-robin.
    async fn accept_all<L: Listener>(
        &self,
        role: Role,
        listener: L,
        security: Security,
    ) -> io::Result<()> {
        let mut workers = self.workers.iter().cycle();
        let mut limit_warnings = Throttle::new(WARN_INTERVAL);
        let mut error_warnings = Throttle::new(WARN_INTERVAL);
        loop {
            let stream = match listener.accept_stream().await {
                Ok(stream) => stream,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    if error_warnings.pass(Instant::now()) {
                        tracing::warn!(?role, %error, "failed to accept connections");
                    }
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            // The connection permit is acquired after `accept`, not before. Otherwise an idle
            // listener would hold a permit that another listener may need.
            let permit = self.acquire_permit(role, &mut limit_warnings).await;
            let Some(worker) = workers.next() else { return Ok(()) };
            self.spawn(worker, role, stream, security.clone(), permit);
        }
    }

    /// Waits until the connection limit for `role` allows another connection.
    async fn acquire_permit(&self, role: Role, warnings: &mut Throttle) -> ConnectionPermit {
        let limiter = self.limiters.of(role);
        if let Some(permit) = limiter.try_acquire() {
            return permit;
        }
        if warnings.pass(Instant::now()) {
            let busiest_host = if role.is_for_clients() { self.hosts.top() } else { None };
            let (host, count) = busiest_host.unzip();
            tracing::warn!({ ?role, "top-host" = host, "top-host-connections" = count }, "too many connections: new ones wait until another ends");
        }
        limiter.acquire().await
    }

    /// Serves a connection on a worker's event loop.
    fn spawn<S: Stream>(
        &self,
        worker: &Worker,
        role: Role,
        stream: S,
        security: Security,
        permit: ConnectionPermit,
    ) {
        let remote = stream.remote_address();
        let Ok(socket) = stream.detach() else { return };
        let context = Arc::clone(&worker.context);
        // A shutdown does not wait for connections of other members.
        let shutdown_guard = (role != Role::Peer).then(|| self.connection_guard.clone());
        let host = remote.map(|address| address.ip());
        // Counts the connection for its client's host until `counted` is dropped.
        let counted = if role.is_for_clients() { Some(self.hosts.count(host)) } else { None };
        worker.arbiter.spawn(async move {
            let Ok(socket) = S::attach(socket) else { return };
            // `tokio::spawn` runs the connection as a plain tokio task, outside the arbiter's
            // `LocalSet`.
            tokio::spawn(async move {
                // The future is boxed, so that its memory is freed after the handshake. Unboxed, it
                // would stay part of this task for as long as the connection is open.
                let accepted = Box::pin(connection::negotiate(
                    socket, security, role, remote, &context, &permit,
                ))
                .await;
                if let Some((socket, certificate)) = accepted {
                    connection::serve(socket, remote, certificate, role, context, permit).await;
                }
                drop((shutdown_guard, counted));
            });
        });
    }
}

/// A listening socket of any address family.
trait Listener: Send + Sync {
    type Stream: Stream;
    fn accept_stream(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept_stream(&self) -> io::Result<TcpStream> {
        self.accept().await.map(|(stream, _)| stream)
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    async fn accept_stream(&self) -> io::Result<UnixStream> {
        self.accept().await.map(|(stream, _)| stream)
    }
}

/// A connection that can move from one event loop to another.
trait Stream: Sized + Send + 'static {
    type Detached: Send + 'static;
    fn remote_address(&self) -> Option<SocketAddr>;
    /// Removes the connection from the current thread's event loop.
    fn detach(self) -> io::Result<Self::Detached>;
    /// Registers the connection with the current thread's event loop.
    fn attach(detached: Self::Detached) -> io::Result<Socket>;
}

impl Stream for TcpStream {
    type Detached = std::net::TcpStream;

    fn remote_address(&self) -> Option<SocketAddr> {
        let address = self.peer_addr().ok()?;
        // A listener for both IPv4 and IPv6 reports IPv4 clients as `::ffff:a.b.c.d`.
        // `to_canonical` turns that into `a.b.c.d`.
        Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }

    fn detach(self) -> io::Result<Self::Detached> {
        set_tcp_options(&self)?;
        self.into_std()
    }

    fn attach(detached: Self::Detached) -> io::Result<Socket> {
        Self::from_std(detached).map(Socket::Tcp)
    }
}

impl Stream for UnixStream {
    type Detached = std::os::unix::net::UnixStream;

    fn remote_address(&self) -> Option<SocketAddr> {
        None
    }

    fn detach(self) -> io::Result<Self::Detached> {
        self.into_std()
    }

    fn attach(detached: Self::Detached) -> io::Result<Socket> {
        Self::from_std(detached).map(Socket::Unix)
    }
}
