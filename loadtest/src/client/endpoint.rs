//! The address of a member, and how clients connect to it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use castd_client::{ClientOptions, Credentials};
use castd_common::metrics::Metrics;
use castd_tls::{Connector, Socket};
use http::HeaderValue;
use http::uri::{Authority, Scheme};
use tokio::sync::{Mutex, Semaphore};

use super::CallError;
use super::batching::Traffic;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most sockets that connect to one endpoint at a time. With more, handshakes could time out while they
/// wait for the generator.
const CONNECTING_MAX: usize = 512;

/// The latest token. It is locked during a login, so that others wait for its result.
pub(super) type Login = Arc<Mutex<Option<HeaderValue>>>;

/// How clients connect, and as whom.
#[derive(Debug, Clone, Default)]
pub(crate) struct Security {
    /// For `https` endpoints.
    pub(crate) tls: Option<Arc<Connector>>,
    /// Connections without a user have no token.
    pub(crate) user: Option<Credentials>,
}

/// A server's address: `host:port`, with or without `http://` or `https://`.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    authority: Authority,
    has_tls: bool,
    security: Security,
    /// Without it each connection logs in.
    pub(super) shared_login: Option<Login>,
    connecting: Arc<Semaphore>,
    pub(crate) traffic: Arc<Traffic>,
}

impl Endpoint {
    /// Host and port, for the `:authority` header.
    pub(crate) fn authority(&self) -> &Authority {
        &self.authority
    }

    pub(crate) fn scheme(&self) -> Scheme {
        if self.has_tls { Scheme::HTTPS } else { Scheme::HTTP }
    }

    pub(crate) fn user(&self) -> Option<&Credentials> {
        self.security.user.as_ref()
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.has_tls
    }

    /// The same endpoint for connections that do not log in.
    pub(crate) fn without_user(mut self) -> Self {
        self.security.user = None;
        self
    }

    /// All connections use one token: a server needs about 0.1 s to check a password.
    pub(crate) fn with_shared_login(self) -> Self {
        Self { shared_login: Some(Login::default()), ..self }
    }

    /// Another member of the cluster, with the same login. If this endpoint uses TLS, `url` must use it too.
    pub(crate) fn other_member(&self, url: &str) -> Option<Self> {
        let tls = self.security.tls.clone();
        let given =
            ClientOptions { endpoints: vec![self.to_string()], tls, ..ClientOptions::default() };
        given.for_learned_urls(&[url.to_owned()]).ok()?;
        let other = url.parse::<Self>().ok()?.with_security(&self.security);
        Some(Self { shared_login: self.shared_login.clone(), ..other })
    }

    /// Opens a socket. `protocol` is offered in the TLS handshake.
    pub(crate) async fn socket(&self, protocol: &str) -> Result<Socket, CallError> {
        let failed = |error: &dyn fmt::Display| self.not_connected(error);
        let tls = match (self.has_tls, self.security.tls.as_deref()) {
            (true, None) => return Err(failed(&"no TLS settings")),
            (true, tls) => tls,
            (false, _) => None,
        };
        let _permit = self.connecting.acquire().await;
        let socket = castd_tls::connect(self.authority.as_str(), protocol, tls);
        tokio::time::timeout(CONNECT_TIMEOUT, socket)
            .await
            .map_err(|_| failed(&CallError::Timeout))?
            .map_err(|error| failed(&error))
    }

    /// Reads the page of metrics at `path`.
    pub(super) async fn metrics(&self, path: &str) -> std::io::Result<Metrics> {
        let tls = self.security.tls.as_deref();
        Metrics::read(&self.to_string(), path, tls, &castd_tls::Direct).await
    }

    /// Explains why the endpoint serves no call, if it is a peer URL or wants another certificate.
    pub(crate) async fn hint(&self) -> Option<String> {
        let tls = self.security.tls.as_deref();
        castd_common::diagnose::hint(&self.to_string(), tls, &castd_tls::Direct).await
    }

    /// A sentence for the user, if more connections were opened than planned.
    pub(crate) fn stream_limit_note(&self) -> Option<String> {
        let limit = self.traffic.stream_limit();
        (limit > 0).then(|| {
            format!("{self} allows {limit} streams on a connection, so loadtest opened more connections.")
        })
    }

    pub(super) fn not_connected(&self, cause: &dyn fmt::Display) -> CallError {
        CallError::NotConnected(format!("{self}: {cause}"))
    }

    pub(crate) fn with_security(self, security: &Security) -> Self {
        Self { security: security.clone(), ..self }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}://{}", self.scheme(), self.authority)
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (has_tls, address) = match text.strip_prefix("https://") {
            Some(address) => (true, address),
            None => (false, text.strip_prefix("http://").unwrap_or(text)),
        };
        let address = address.trim_end_matches('/');
        let authority: Authority =
            address.parse().map_err(|error| format!("not host:port: {address:?}: {error}"))?;
        match authority.port_u16() {
            Some(_) => Ok(Self {
                authority,
                has_tls,
                security: Security::default(),
                shared_login: None,
                traffic: Arc::default(),
                connecting: Arc::new(Semaphore::new(CONNECTING_MAX)),
            }),
            None => Err(format!("no port in {address:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_accepts_common_forms() {
        for (text, expected) in [
            ("127.0.0.1:2379", "http://127.0.0.1:2379"),
            ("http://127.0.0.1:2379/", "http://127.0.0.1:2379"),
            ("https://127.0.0.1:2379/", "https://127.0.0.1:2379"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), expected);
        }
        assert!("http://[::1]:2379".parse::<Endpoint>().is_ok());
    }

    #[test]
    fn endpoint_needs_port() {
        for text in ["127.0.0.1", "", "http://", "a b:1", "host:99999"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text:?}");
        }
    }
}
