//! The settings of connections.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::Credentials;
use crate::endpoint::split_scheme;
use crate::tls::Connector;

/// A client that was given only TLS endpoints has learned only URLs without TLS.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not connecting to {}: it has no TLS, but all given endpoints have. Let the member advertise an https URL", .urls.join(", "))]
pub struct PlainUrlError {
    urls: Vec<String>,
}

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
    /// These options with other endpoints: the `urls` that the cluster has named for its members. If all
    /// given endpoints use TLS, URLs without TLS are left out, so that no password, token or key is sent
    /// in the clear.
    ///
    /// # Errors
    /// When that leaves out all of the URLs.
    pub fn for_learned_urls(&self, urls: &[String]) -> Result<Self, PlainUrlError> {
        let mut endpoints = urls.to_vec();
        if self.endpoints.iter().all(|given| self.uses_tls(given)) {
            endpoints.retain(|url| self.uses_tls(url));
        }
        if endpoints.is_empty() && !urls.is_empty() {
            return Err(PlainUrlError { urls: urls.to_vec() });
        }
        Ok(Self { endpoints, ..self.clone() })
    }

    /// Whether a connection to `endpoint` would use TLS.
    pub(crate) fn uses_tls(&self, endpoint: &str) -> bool {
        let (scheme, _) = split_scheme(endpoint);
        match scheme.as_str() {
            "https" | "unixs" => true,
            "" => self.tls.is_some(),
            _ => false,
        }
    }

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

#[cfg(all(test, feature = "tls"))]
mod tests {
    use castd_tls::TlsOptions;

    use super::*;

    #[test]
    fn plain_learned_url_is_left_out_only_if_all_given_endpoints_use_tls() {
        let tls = TlsOptions { skip_server_verification: true, ..TlsOptions::default() };
        let tls = Some(Arc::new(Connector::new(&tls).unwrap()));
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        for (given, learned, expected) in [
            ("https://a:1", "http://b:1 https://b:2 HTTP://b:3 unix://b", Some("https://b:2")),
            ("a:1 unixs://a HTTPS://a:2", "http://b:1 unixs://b", Some("unixs://b")),
            ("https://a:1", "http://b:1", None),
            ("https://a:1", "", Some("")),
            ("https://a:1 http://a:2", "http://b:1 https://b:2", Some("http://b:1 https://b:2")),
            ("unix://a", "http://b:1", Some("http://b:1")),
        ] {
            let options = ClientOptions {
                endpoints: list(given),
                tls: tls.clone(),
                ..ClientOptions::default()
            };
            let kept = options.for_learned_urls(&list(learned)).map(|it| it.endpoints.join(" "));
            assert_eq!(kept.ok().as_deref(), expected, "{given}: {learned}");
        }
        let without_tls = ClientOptions::default().for_learned_urls(&list("http://b:1"));
        assert_eq!(without_tls.unwrap().endpoints, ["http://b:1"]);
    }
}
