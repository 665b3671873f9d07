//! Configuration of the listeners and their connections.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::Tls;
use crate::api::http::HttpOptions;
use crate::memory::ClientBudget;
use crate::services::ServiceOptions;

/// Limits on the number of open connections. When a limit is reached, a new connection waits until
/// another connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Maximum number of open connections, summed over all client listeners.
    pub clients: usize,
    /// Maximum number of open connections, summed over all metrics listeners.
    pub metrics: usize,
    /// Maximum number of open connections, summed over all peer listeners.
    pub peers: usize,
}

impl ConnectionLimits {
    /// The highest limits. Only the memory and the open files limit clients.
    pub const MAX: Self = Self { clients: usize::MAX, metrics: 1024, peers: 1024 };
}

/// An address to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A TCP address; port 0 lets the system choose.
    Tcp(SocketAddr),
    /// The path of a Unix domain socket. An old socket file is replaced.
    Unix(PathBuf),
    /// A TCP or Unix endpoint with TLS.
    Tls(Box<Self>),
}

impl Endpoint {
    /// The underlying TCP or Unix endpoint, without the `Tls` wrapper.
    pub(super) fn address(&self) -> &Self {
        if let Self::Tls(endpoint) = self { endpoint.address() } else { self }
    }

    pub(super) fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// Whether both endpoints would bind the same address. Endpoints with port 0 never do, because
    /// the system chooses a different port for each.
    pub(super) fn has_same_address(&self, other: &Self) -> bool {
        if self.address() != other.address() {
            return false;
        }
        let has_port_zero = matches!(self.address(), Self::Tcp(address) if address.port() == 0);
        !has_port_zero
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "tcp {address}"),
            Self::Unix(path) => write!(f, "unix {}", path.display()),
            Self::Tls(endpoint) => endpoint.fmt(f),
        }
    }
}

/// Configuration of the server.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// Settings of the services that handle requests.
    pub services: ServiceOptions,
    /// Settings of the HTTP API for clients.
    pub http: HttpOptions,
    /// Listeners for clients. They serve gRPC, and also HTTP if `client_http` is empty.
    pub client: Vec<Endpoint>,
    /// Listeners that serve only the clients' HTTP requests (`--listen-client-http-urls`).
    pub client_http: Vec<Endpoint>,
    /// Listeners for `/metrics` and health checks only.
    pub metrics: Vec<Endpoint>,
    /// Listeners for other members.
    pub peer: Vec<Endpoint>,
    /// The TLS settings of listeners for clients.
    pub client_tls: Option<Tls>,
    /// The TLS settings of metrics listeners.
    pub metrics_tls: Option<Tls>,
    /// The TLS settings of listeners for other members.
    pub peer_tls: Option<Tls>,
    /// Whether other processes may listen on the same ports (`SO_REUSEPORT`).
    pub reuse_port: bool,
    /// Maximum number of concurrent streams per client connection.
    pub max_concurrent_streams: u32,
    /// The HTTP/2 flow control window of a stream: the number of bytes that a client may send ahead
    /// of what the member has read.
    pub stream_window_bytes: u32,
    /// How long a client's HTTP/2 connection may be idle before it is pinged; `None` for no pings.
    pub keepalive_interval: Option<Duration>,
    /// Timeout for the response to a ping.
    pub keepalive_timeout: Duration,
    /// The minimum time between two pings of a client; zero for no limit.
    pub keepalive_min_time: Duration,
    /// Limits on the number of open connections.
    pub max_connections: ConnectionLimits,
    /// Time for requests in progress to complete during a shutdown.
    pub drain: Duration,
}

impl ServerOptions {
    /// The largest flow control window of a stream. It is large enough for a client to send a
    /// request of the default maximum size in one round trip.
    ///
    /// hyper's adaptive windows are not used, because they tie the connection's window to the
    /// stream's window. One unread stream would then block all other streams of the connection.
    pub const STREAM_WINDOW_BYTES_MAX: u32 = 1600 << 10;

    /// What a member's limit of client connections follows from.
    pub(crate) fn client_budget(&self) -> ClientBudget {
        let is_tls = !self.client.is_empty() && self.client.iter().all(Endpoint::is_tls);
        ClientBudget::new(self.max_connections.clients, is_tls)
    }
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            services: ServiceOptions::default(),
            http: HttpOptions::default(),
            client: Vec::new(),
            client_http: Vec::new(),
            metrics: Vec::new(),
            peer: Vec::new(),
            client_tls: None,
            metrics_tls: None,
            peer_tls: None,
            reuse_port: false,
            max_concurrent_streams: u32::MAX,
            stream_window_bytes: Self::STREAM_WINDOW_BYTES_MAX,
            keepalive_interval: Some(Duration::from_secs(2 * 3600)),
            keepalive_timeout: Duration::from_secs(20),
            keepalive_min_time: Duration::from_secs(5),
            max_connections: ConnectionLimits::MAX,
            drain: Duration::from_secs(5),
        }
    }
}
