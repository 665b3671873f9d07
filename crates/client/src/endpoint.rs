//! Endpoints, and connections to them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fmt, io};

use castd_tls::Connector;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

/// An endpoint that was parsed.
pub(crate) struct Endpoint {
    pub(crate) address: Address,
    pub(crate) tls: Option<Arc<Connector>>,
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
#[derive(Debug)]
pub struct ConnectError {
    endpoint: String,
    source: io::Error,
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot connect to {}: {}", self.endpoint, self.source)
    }
}

impl std::error::Error for ConnectError {}

/// A connection of any kind.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

impl Endpoint {
    /// Parses `host:port`, with or without a scheme, or the path of a socket with its scheme.
    pub(crate) fn parse(endpoint: &str, tls: Option<&Arc<Connector>>) -> Result<Self, String> {
        let (scheme, address) = match endpoint.split_once(':') {
            Some((scheme @ ("unix" | "unixs"), path)) => {
                (scheme, path.strip_prefix("//").unwrap_or(path))
            }
            _ => endpoint.split_once("://").unwrap_or(("", endpoint)),
        };
        let scheme = scheme.to_ascii_lowercase();
        let tls = match (scheme.as_str(), tls) {
            ("http" | "unix", _) => None,
            ("", tls) | ("https" | "unixs", tls @ Some(_)) => tls,
            ("https" | "unixs", None) => {
                return Err(format!("endpoint {endpoint}: TLS is disabled"));
            }
            _ => return Err(format!("endpoint {endpoint}: the scheme {scheme} is not supported")),
        };
        let address = match scheme.starts_with("unix") {
            true => Address::Unix(address.to_owned()),
            false => {
                let address = address.split(['/', '?', '#']).next().unwrap_or(address);
                let address = address.rsplit_once('@').map_or(address, |(_user, address)| address);
                let default_host = if address.starts_with(':') { "localhost" } else { "" };
                Address::Tcp(format!("{default_host}{address}"))
            }
        };
        Ok(Self { address, tls: tls.cloned() })
    }

    /// Checks that a server answers: one that hangs still accepts connections.
    async fn check(&self) -> io::Result<()> {
        let mut socket = self.connect(None).await?;
        socket.write_all(GREETING).await?;
        socket.read_u8().await.map(drop)
    }

    async fn connect(&self, ack_timeout: Option<Duration>) -> io::Result<Box<dyn Socket>> {
        match &self.address {
            Address::Tcp(address) => {
                let socket = castd_tls::connect(address, "h2", self.tls.as_deref()).await?;
                let tcp = match &socket {
                    castd_tls::Socket::Left(plain) => plain,
                    castd_tls::Socket::Right(secure) => secure.get_ref().0,
                };
                // Without the option, the next ping notices a vanished server.
                #[cfg(target_os = "linux")]
                let _ = SockRef::from(tcp).set_tcp_user_timeout(ack_timeout);
                Ok(Box::new(socket))
            }
            Address::Unix(path) => {
                // Go writes the name of an abstract socket with `@`.
                let name = path.strip_prefix('@').map(|name| format!("\0{name}"));
                let socket = UnixStream::connect(name.as_ref().unwrap_or(path)).await?;
                let Some(tls) = &self.tls else { return Ok(Box::new(socket)) };
                // As in etcd, the certificate of `/run/localhost:2379` must be for `localhost`.
                let file = path.rsplit_once('/').map_or(path.as_str(), |(_dir, file)| file);
                let host = file.rsplit_once(':').map_or(file, |(host, _port)| host);
                Ok(Box::new(tls.handshake(host, "h2", socket).await?))
            }
        }
    }
}

/// The beginning of an HTTP/2 connection, with empty settings. A server answers with its own.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Time after which the next endpoint is tried beside those that have not answered.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// Connects to the endpoint that was used last, or else to the first one after it that answers. The
/// connection ends when TCP gets no acknowledgement for `ack_timeout`.
pub(crate) async fn connect(
    endpoints: &[Endpoint],
    newest: &AtomicUsize,
    timeout: Duration,
    ack_timeout: Option<Duration>,
) -> Result<TokioIo<Box<dyn Socket>>, ConnectError> {
    let attempt = |number: usize| async move {
        let connecting = async {
            if endpoints.len() > 1 {
                endpoints[number].check().await?;
            }
            endpoints[number].connect(ack_timeout).await
        };
        let connected = tokio::time::timeout(timeout, connecting).await;
        (number, connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())))
    };
    let start = newest.load(Ordering::Relaxed);
    let mut waiting = start..start + endpoints.len();
    let mut attempts = FuturesUnordered::new();
    let mut failed =
        ConnectError { endpoint: "nowhere".into(), source: io::Error::other("no endpoint") };
    loop {
        attempts.extend(waiting.next().map(|number| attempt(number % endpoints.len())));
        let ended = tokio::select! {
            ended = attempts.next() => ended,
            () = tokio::time::sleep(ATTEMPT_DELAY), if !waiting.is_empty() => continue,
        };
        let Some((number, result)) = ended else { return Err(failed) };
        let address = &endpoints[number].address;
        match result {
            Ok(socket) => {
                tracing::debug!(endpoint = %address, "connected");
                newest.store(number, Ordering::Relaxed);
                return Ok(TokioIo::new(socket));
            }
            Err(source) => {
                tracing::debug!(endpoint = %address, error = %source, "cannot connect");
                failed = ConnectError { endpoint: address.to_string(), source };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use castd_tls::TlsOptions;

    use super::*;

    #[test]
    fn endpoint_scheme_decides_about_tls() {
        let options = TlsOptions { skip_server_verification: true, ..TlsOptions::default() };
        let tls = Arc::new(Connector::new(&options).unwrap());
        let parsed =
            |text, tls| Endpoint::parse(text, tls).map(|it| (it.address, it.tls.is_some()));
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
