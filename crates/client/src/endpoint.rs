//! Endpoints, and connections to them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Buf;
use castd_tcp::Dial;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::ClientOptions;
use crate::backoff::Backoff;
use crate::tls::Connector;

/// The name of HTTP/2 in a TLS handshake.
pub(crate) const HTTP2: &str = "h2";

/// The beginning of an HTTP/2 connection, with empty settings. A server answers with its own.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

const FRAME_HEADER_BYTES: usize = 9;
const SETTINGS_FRAME: u8 = 4;
/// A setting has an id of two bytes, and a value of four.
const SETTING_BYTES: usize = 6;
const MAX_CONCURRENT_STREAMS: u16 = 3;

/// Time after which the next endpoint is tried beside those that have not answered.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// An endpoint that was parsed.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: Address,
    pub(crate) tls: Option<Arc<Connector>>,
    dial: Arc<dyn Dial>,
    pub(crate) connect_timeout: Duration,
    pub(crate) backoff: Backoff,
    /// The server's limit of streams on a connection; 0 until it is known.
    streams_max: AtomicU32,
    /// A connection ends when TCP gets no acknowledgement for this long.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code))]
    ack_timeout: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Address {
    /// Host and port.
    Tcp(String),
    /// The path of a socket.
    Unix(String),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) | Self::Unix(address) => f.write_str(address),
        }
    }
}

/// Why no endpoint could be reached: the error of the one that has failed last.
///
/// ```
/// # fn example(error: castd_client::Error) {
/// if let castd_client::Error::Connect(reason) = error {
///     eprintln!("the request was not sent: {reason}");
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ConnectError {
    endpoint: String,
    reason: String,
    kind: io::ErrorKind,
    #[cfg(feature = "tls")]
    handshake_failure: Option<castd_tls::HandshakeFailure>,
}

impl ConnectError {
    /// The kind of the underlying error, such as [`io::ErrorKind::ConnectionRefused`].
    pub fn kind(&self) -> io::ErrorKind {
        self.kind
    }

    /// The reason, if the TLS handshake has failed in a way that the client's settings can mend.
    #[cfg(feature = "tls")]
    pub fn handshake_failure(&self) -> Option<castd_tls::HandshakeFailure> {
        self.handshake_failure
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot connect to {}: {}", self.endpoint, self.reason)
    }
}

impl std::error::Error for ConnectError {}

/// A connection of any kind.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

impl Endpoint {
    /// Parses all endpoints of `options`, which must have at least one.
    pub(crate) fn parse_all(
        options: &ClientOptions,
        dial: &Arc<dyn Dial>,
    ) -> Result<Vec<Self>, String> {
        if options.endpoints.is_empty() {
            return Err("no endpoint".to_owned());
        }
        options
            .endpoints
            .iter()
            .map(|endpoint| Self::parse(endpoint, options, Arc::clone(dial)))
            .collect()
    }

    /// Parses `host:port`, with or without a scheme, or the path of a socket with its scheme.
    fn parse(endpoint: &str, options: &ClientOptions, dial: Arc<dyn Dial>) -> Result<Self, String> {
        let (scheme, address) = split_scheme(endpoint);
        let tls = match (scheme.as_str(), options.tls.as_ref()) {
            ("http" | "unix", _) => None,
            ("", tls) | ("https" | "unixs", tls @ Some(_)) => tls,
            ("https" | "unixs", None) => {
                return Err(format!("endpoint {endpoint}: TLS is disabled"));
            }
            _ => return Err(format!("endpoint {endpoint}: the scheme {scheme} is not supported")),
        };
        let address = if scheme.starts_with("unix") {
            Address::Unix(address.to_owned())
        } else {
            let address = address.split(['/', '?', '#']).next().unwrap_or(address);
            let address = address.rsplit_once('@').map_or(address, |(_user, address)| address);
            let default_host = if address.starts_with(':') { "localhost" } else { "" };
            Address::Tcp(format!("{default_host}{address}"))
        };
        let has_pings = !options.keepalive_interval.is_zero();
        Ok(Self {
            address,
            tls: tls.cloned(),
            dial,
            connect_timeout: options.connect_timeout,
            backoff: Backoff::new(),
            streams_max: AtomicU32::new(0),
            // As in Go's client, the timeout of pings applies to all sent data.
            ack_timeout: has_pings.then_some(options.keepalive_timeout),
        })
    }

    /// Checks that a server answers: one that hangs still accepts connections.
    pub(crate) async fn check(&self) -> Result<(), ConnectError> {
        self.in_time(async {
            let mut socket = self.open(HTTP2).await?;
            socket.write_all(GREETING).await?;
            // The length and the type of the first frame.
            let mut header = [0; 4];
            match socket.read_exact(&mut header).await {
                Ok(_) if header[3] == SETTINGS_FRAME => Ok(()),
                Err(error) if self.tls.is_some() => Err(error),
                _ if self.tls.is_some() => Err(io::Error::other("the server does not speak gRPC")),
                _ => Err(io::Error::other("the server does not speak gRPC, or expects TLS")),
            }
        })
        .await
    }

    pub(crate) fn streams_max(&self) -> Option<usize> {
        let streams_max = self.streams_max.load(Ordering::Relaxed);
        (streams_max > 0).then_some(streams_max as usize)
    }

    /// Learns the limit of streams from the first bytes that the server has sent on a connection.
    pub(crate) fn read_settings(&self, bytes: &[u8]) {
        let Some((mut header, rest)) = bytes.split_at_checked(FRAME_HEADER_BYTES) else { return };
        let length = header.get_uint(3) as usize;
        let Some(settings) = rest.get(..length).filter(|_| header.get_u8() == SETTINGS_FRAME)
        else {
            return;
        };
        let mut streams_max = u32::MAX;
        for setting in settings.as_chunks::<SETTING_BYTES>().0 {
            let mut setting = setting.as_slice();
            if setting.get_u16() == MAX_CONCURRENT_STREAMS {
                streams_max = setting.get_u32();
            }
        }
        self.streams_max.store(streams_max, Ordering::Relaxed);
    }

    /// Connects for a protocol such as [`HTTP2`].
    pub(crate) async fn connect(&self, protocol: &str) -> Result<Box<dyn Socket>, ConnectError> {
        let socket = self.in_time(self.open(protocol)).await?;
        tracing::debug!(endpoint = %self.address, "connected");
        Ok(socket)
    }

    async fn in_time<T>(
        &self,
        connecting: impl Future<Output = io::Result<T>>,
    ) -> Result<T, ConnectError> {
        // Fail at once during the back-off. tonic would otherwise dial once for each queued request.
        if self.backoff.retry_at().is_some()
            && let Some(error) = self.backoff.last_error()
        {
            return Err(error);
        }
        let outcome = tokio::time::timeout(self.connect_timeout, connecting).await;
        outcome.unwrap_or(Err(io::ErrorKind::TimedOut.into())).map_err(|error| self.fail(&error))
    }

    /// Refuses new connections with this error, until the back-off has passed.
    pub(crate) fn fail(&self, error: &io::Error) -> ConnectError {
        tracing::info!(endpoint = %self.address, %error, "cannot connect");
        let error = ConnectError {
            endpoint: self.address.to_string(),
            reason: error.to_string(),
            kind: error.kind(),
            #[cfg(feature = "tls")]
            handshake_failure: castd_tls::HandshakeFailure::of(error),
        };
        self.backoff.record_failure(Some(error.clone()));
        error
    }

    async fn open(&self, protocol: &str) -> io::Result<Box<dyn Socket>> {
        match &self.address {
            Address::Tcp(address) => {
                let socket = self.dial.dial(address).await?;
                // Without the option, the next ping notices a vanished server.
                #[cfg(target_os = "linux")]
                let _ = socket2::SockRef::from(&socket).set_tcp_user_timeout(self.ack_timeout);
                self.secure(address, protocol, socket).await
            }
            #[cfg(unix)]
            Address::Unix(path) => {
                // Go writes the name of an abstract socket with `@`.
                let name = path.strip_prefix('@').map(|name| format!("\0{name}"));
                let socket = tokio::net::UnixStream::connect(name.as_ref().unwrap_or(path)).await?;
                // As in etcd, the certificate of `/run/localhost:2379` must be for `localhost`.
                let file = path.rsplit_once('/').map_or(path.as_str(), |(_dir, file)| file);
                self.secure(file, protocol, socket).await
            }
            #[cfg(not(unix))]
            Address::Unix(_) => Err(io::Error::other("this system has no Unix sockets")),
        }
    }

    /// Starts TLS with the host of `address`, if the endpoint uses TLS.
    async fn secure(
        &self,
        address: &str,
        protocol: &str,
        socket: impl Socket + 'static,
    ) -> io::Result<Box<dyn Socket>> {
        let Some(tls) = &self.tls else { return Ok(Box::new(socket)) };
        let host = address.rsplit_once(':').map_or(address, |(host, _port)| host);
        Ok(Box::new(tls.handshake(host, protocol, socket).await?))
    }

    pub(crate) fn has_port(&self) -> bool {
        let Address::Tcp(address) = &self.address else { return true };
        address.rsplit_once(':').is_some_and(|(_host, port)| port.parse::<u16>().is_ok())
    }

    /// The host and the port for the headers of requests.
    pub(crate) fn authority(&self) -> &str {
        match &self.address {
            Address::Tcp(address) => address,
            Address::Unix(_) => "localhost",
        }
    }
}

/// Splits an endpoint into its scheme in lower case, which may be empty, and the rest.
pub(crate) fn split_scheme(endpoint: &str) -> (String, &str) {
    let (scheme, rest) = match endpoint.split_once(':') {
        Some((scheme @ ("unix" | "unixs"), path)) => {
            (scheme, path.strip_prefix("//").unwrap_or(path))
        }
        _ => endpoint.split_once("://").unwrap_or(("", endpoint)),
    };
    (scheme.to_ascii_lowercase(), rest)
}

/// Tries `count` endpoints, beginning at position `first`. Returns the position and the result of the
/// first attempt that succeeds, or the error of the last one. `count` must not be zero.
pub(crate) async fn first_reachable<T, F: Future<Output = Result<T, ConnectError>>>(
    first: usize,
    count: usize,
    connect: impl Fn(usize) -> F,
) -> Result<(usize, T), ConnectError> {
    let mut waiting = first..first + count;
    let mut attempts = FuturesUnordered::new();
    loop {
        if let Some(number) = waiting.next() {
            let position = number % count;
            attempts.push(connect(position).map_ok(move |connected| (position, connected)));
        }
        let result = tokio::select! {
            Some(result) = attempts.next() => result,
            () = tokio::time::sleep(ATTEMPT_DELAY), if !waiting.is_empty() => continue,
        };
        if result.is_ok() || waiting.is_empty() && attempts.is_empty() {
            return result;
        }
    }
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    use castd_tls::TlsOptions;

    use super::*;

    #[test]
    fn endpoint_scheme_decides_about_tls() {
        let options = TlsOptions { skip_server_verification: true, ..TlsOptions::default() };
        let tls = Arc::new(Connector::new(&options).unwrap());
        let parsed = |text, tls: Option<&Arc<Connector>>| {
            let options = ClientOptions { tls: tls.cloned(), ..ClientOptions::default() };
            Endpoint::parse(text, &options, Arc::new(castd_tcp::Direct))
                .map(|it| (it.address, it.tls.is_some()))
        };
        let tcp = |address: &str| Address::Tcp(address.to_owned());
        assert_eq!(parsed("a:1", None), Ok((tcp("a:1"), false)));
        assert_eq!(parsed("a:1", Some(&tls)), Ok((tcp("a:1"), true)));
        assert_eq!(parsed("http://a:1/", Some(&tls)), Ok((tcp("a:1"), false)));
        assert_eq!(parsed("https://[::1]:1", Some(&tls)), Ok((tcp("[::1]:1"), true)));
        assert_eq!(parsed("unix://a:1", Some(&tls)), Ok((Address::Unix("a:1".into()), false)));
        assert!(parsed("https://a:1", None).unwrap_err().contains("https://a:1"));
        assert_eq!(parsed(":1/path", None), Ok((tcp("localhost:1"), false)));
        assert!(parsed("ftp://a", None).unwrap_err().contains("scheme ftp"));
    }
}
