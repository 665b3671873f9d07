//! Listeners and their connections.
//!
//! Owns: sockets, HTTP/1 and HTTP/2, limits of connections and streams, and graceful shutdown.
//! Sends each request to [`grpc`](crate::api::grpc) or [`http`](crate::api::http). Never does:
//! interpret a request.
//!
//! The first arbiter (an actix thread with its own event loop) accepts all connections, and
//! distributes them round-robin over all arbiters.

mod accept;
mod authority;
mod backlogs;
mod bdp_ack;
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
mod routes;
mod send_window;
mod socket;
mod transport;
mod unread_body;

pub(crate) use accept::ACCEPT_BACKOFF;
pub(crate) use connection::{Connection, Handler, HandlerResponse};
pub use handshake::Tls;
pub use listeners::{Listeners, Role};
pub(crate) use listeners::{Port, bind_tcp};
pub use options::{ConnectionLimits, Endpoint, ServerOptions};
pub(crate) use transport::set_tcp_options;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use actix_rt::ArbiterHandle;
use castd_actors::actor_system::ActorSystem;
use prometheus::Registry;
use tokio::sync::{mpsc, watch};

use crate::metrics::{ActorSystemCollector, Metrics, ProcessCollector, V2Collector};
use crate::services::{LeaderMonitor, Phase, Services};
use accept::{Acceptor, Listener, Worker};
use connection::ConnectionContext;
use listeners::{BoundListener, ListenerSocket, Security};
use routes::MemberRoutes;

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
#[non_exhaustive]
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
        let routes = MemberRoutes::new(services.for_thread(actors.clone()), registry, options);
        let context = ConnectionContext::new(
            Arc::new(routes),
            phase.subscribe(),
            options,
            actors.peer_settings(),
        );
        workers.push(Worker { arbiter: Some(arbiter.clone()), context });
    }
    let (acceptor, server) = Acceptor::new(workers, phase, accepts_clients, registry, options)?;
    // The first arbiter runs the leader monitor, and accepts the connections of all listeners.
    if let Some(first) = arbiters.first() {
        let monitoring = leader_monitor.run(actors.clone(), options.services.election_timeout);
        let mut phase = server.phase.subscribe();
        first.spawn(async move {
            tokio::select! {
                () = monitoring => {}
                _ = phase.wait_for(|phase| *phase == Phase::Closed) => {}
            }
        });
        for listener in listeners.0 {
            warn_if_insecure(&listener);
            first.spawn(Arc::clone(&acceptor).run(listener));
        }
    }
    Ok(server)
}

/// Serves clients with another `handler` than a member's, on the current runtime.
pub(crate) fn serve_with(
    handler: Arc<impl Handler>,
    listeners: Listeners,
    registry: &Registry,
    options: &ServerOptions,
) -> prometheus::Result<ServerHandle> {
    let phase = watch::Sender::new(Phase::Serving);
    let context = ConnectionContext::new(handler, phase.subscribe(), options, None);
    let workers = vec![Worker { arbiter: None, context }];
    let accepts_clients = watch::Sender::new(true);
    let (acceptor, server) = Acceptor::new(workers, phase, accepts_clients, registry, options)?;
    for listener in listeners.0 {
        tokio::spawn(Arc::clone(&acceptor).run(listener));
    }
    Ok(server)
}

/// Logs a warning if a client listener accepts connections without TLS from other hosts.
fn warn_if_insecure(listener: &BoundListener) {
    let ListenerSocket::Tcp(Port(socket)) = &listener.socket else { return };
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
