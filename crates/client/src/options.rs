//! The settings of connections.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::Credentials;
use crate::tls::Connector;

/// How to connect, and as whom. [`Client::builder`](crate::Client::builder) has further settings.
///
/// ```no_run
/// # use castd_client::{Client, ClientOptions};
/// # async fn example() -> Result<(), String> {
/// let endpoints = vec!["10.0.0.1:2379".to_owned()];
/// let client = Client::new(ClientOptions { endpoints, ..ClientOptions::default() })?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct ClientOptions {
    /// `host:port` with or without `http://` or `https://`, or the path of a socket after
    /// `unix:` or `unixs:`, with or without `//`.
    pub endpoints: Vec<String>,
    /// Connects to `https` and `unixs` endpoints, and to those without a scheme.
    pub tls: Option<Arc<Connector>>,
    /// The user; without one, requests have no token.
    pub credentials: Option<Credentials>,
    /// A token for all requests, instead of `credentials`.
    pub token: Option<String>,
    /// Timeout for connecting to one endpoint. Zero selects the default.
    pub connect_timeout: Duration,
    /// Interval of HTTP/2 pings, raised to 10 seconds if it is shorter. Zero disables them.
    pub keepalive_interval: Duration,
    /// How long a ping may take. Zero selects the default.
    pub keepalive_timeout: Duration,
    /// Also ping while no request is open. etcd closes such connections, castd does not.
    pub keepalive_while_idle: bool,
    /// Larger requests fail without being sent.
    pub max_request_bytes: usize,
    /// Larger responses are an error.
    pub max_response_bytes: usize,
}

/// Leaves out the token.
impl fmt::Debug for ClientOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientOptions")
            .field("endpoints", &self.endpoints)
            .field("tls", &self.tls)
            .field("credentials", &self.credentials)
            .field("connect_timeout", &self.connect_timeout)
            .field("keepalive_interval", &self.keepalive_interval)
            .field("keepalive_timeout", &self.keepalive_timeout)
            .field("keepalive_while_idle", &self.keepalive_while_idle)
            .field("max_request_bytes", &self.max_request_bytes)
            .field("max_response_bytes", &self.max_response_bytes)
            .finish_non_exhaustive()
    }
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            tls: None,
            credentials: None,
            token: None,
            connect_timeout: Duration::from_secs(2),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(6),
            keepalive_while_idle: false,
            max_request_bytes: usize::MAX,
            max_response_bytes: usize::MAX,
        }
    }
}

impl ClientOptions {
    /// Replaces timeouts of zero by their defaults.
    pub(crate) fn with_default_timeouts(mut self) -> Self {
        if self.connect_timeout.is_zero() {
            self.connect_timeout = Self::default().connect_timeout;
        }
        if self.keepalive_timeout.is_zero() {
            self.keepalive_timeout = Self::default().keepalive_timeout;
        }
        self
    }
}
