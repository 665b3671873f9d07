//! The accept loop of a member and of `grpc-proxy`.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use actix_rt::ArbiterHandle;
use castd_actors::framework::Throttle;
use prometheus::Registry;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};

use super::backlogs::Backlog;
use super::client_hosts::ClientHosts;
use super::connection::{self, ConnectionContext, Handler};
use super::connection_limits::{ConnectionLimiter, ConnectionPermit};
use super::listeners::{BoundListener, ListenerSocket, Role, Security};
use super::send_window::SendWindow;
use super::socket::Socket;
use super::{ServerHandle, ServerOptions, set_tcp_options};
use crate::memory::MemoryMonitor;
use crate::services::Phase;

/// A listener repeats the same warning at most once in this interval.
pub(super) const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// How long to wait before accepting again after `accept` has failed.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A thread that serves connections.
pub(super) struct Worker<H> {
    /// `None` stands for all threads of the acceptor's own runtime.
    pub(super) arbiter: Option<ArbiterHandle>,
    pub(super) context: Arc<ConnectionContext<H>>,
}

/// Accepts connections and distributes them over the workers.
pub(super) struct Acceptor<H> {
    workers: Vec<Worker<H>>,
    phase: watch::Receiver<Phase>,
    accepts_clients: watch::Receiver<bool>,
    limiter: ConnectionLimiter,
    hosts: ClientHosts,
    memory: MemoryMonitor,
    /// Each connection of a client or a metrics scraper holds a clone of this sender. A shutdown
    /// waits until all clones are dropped.
    connection_guard: mpsc::Sender<()>,
}

impl<H: Handler> Acceptor<H> {
    /// Also returns the handle that ends the acceptor and its connections.
    pub(super) fn new(
        workers: Vec<Worker<H>>,
        phase: watch::Sender<Phase>,
        accepts_clients: watch::Sender<bool>,
        registry: &Registry,
        options: &ServerOptions,
    ) -> prometheus::Result<(Arc<Self>, ServerHandle)> {
        let (connection_guard, connections) = mpsc::channel(1);
        let memory = options.services.memory.clone();
        let hosts = ClientHosts::new(memory.pools().clients.clone())?;
        registry.register(Box::new(hosts.clone()))?;
        let acceptor = Arc::new(Self {
            hosts,
            workers,
            phase: phase.subscribe(),
            accepts_clients: accepts_clients.subscribe(),
            limiter: ConnectionLimiter::new(memory.pools(), options.max_connections),
            memory,
            connection_guard,
        });
        Ok((acceptor, ServerHandle { phase, connections, accepts_clients, drain: options.drain }))
    }

    /// Accepts connections on `listener` until the shutdown begins. A client listener first waits
    /// for [`ServerHandle::accept_clients`].
    pub(super) async fn run(self: Arc<Self>, listener: BoundListener) {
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
            ListenerSocket::Tcp(port) => {
                self.accept_all(role, TcpListener::from_std(port.0.try_clone()?)?, security).await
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
        if let Some(permit) = self.limiter.try_acquire(role) {
            return permit;
        }
        if warnings.pass(Instant::now()) {
            let busiest_host = if role.is_for_clients() { self.hosts.top() } else { None };
            let (host, count) = busiest_host.unzip();
            let limit = if role.is_for_clients() { self.memory.client_limit() } else { None };
            let cause = limit.map(|limit| limit.cause());
            tracing::warn!({ ?role, "limited-by" = cause, "top-host" = host, "top-host-connections" = count }, "too many connections: new ones wait until another ends");
        }
        self.limiter.acquire(role).await
    }

    /// Serves a connection on a worker's event loop.
    fn spawn<S: Stream>(
        &self,
        worker: &Worker<H>,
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
        // Peers and scrapers neither wait for memory nor are closed for it.
        let pools = role.is_for_clients().then(|| self.memory.pools());
        let room = pools.map(|pools| Arc::clone(&pools.sockets));
        let backlogs = pools.map(|pools| pools.backlogs.clone());
        let start = move || {
            let Ok(socket) = S::attach(socket) else { return };
            let backlog = Arc::new(Backlog::new(SendWindow::of(&socket), room));
            // `tokio::spawn` runs the connection as a plain tokio task, outside the arbiter's
            // `LocalSet`.
            tokio::spawn(async move {
                // The future is boxed, so that its memory is freed after the handshake. Unboxed, it
                // would stay part of this task for as long as the connection is open.
                let negotiating =
                    connection::negotiate(socket, security, role, remote, &context, &permit);
                let Some((socket, common_name)) = Box::pin(negotiating).await else { return };
                let registration =
                    backlogs.map(|pool| pool.register(Arc::<Backlog>::clone(&backlog)));
                let tracked = Arc::clone(&backlog);
                let mut serving = pin!(connection::serve(
                    socket,
                    remote,
                    common_name,
                    role,
                    context,
                    permit,
                    tracked
                ));
                poll_fn(|context| match serving.as_mut().poll(context) {
                    Poll::Pending => backlog.poll_reclaimed(context),
                    ended => ended,
                })
                .await;
                drop((shutdown_guard, counted, registration));
            });
        };
        match &worker.arbiter {
            Some(arbiter) => _ = arbiter.spawn_fn(start),
            None => start(),
        }
    }
}

/// A listening socket of any address family.
pub(super) trait Listener: Send + Sync {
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
pub(super) trait Stream: Sized + Send + 'static {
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
