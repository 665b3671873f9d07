//! Connections and HTTP/1.1 requests to peer URLs.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use castd_storage::etcd::MESSAGE_BYTES_MAX;
use castd_tls::{Connector, connect_to_any, look_up};
use http::header::HOST;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A connection over TCP or a Unix socket, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl std::fmt::Debug for dyn Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Socket")
    }
}

/// The timeouts of the steps of one attempt to connect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The timeout of the DNS lookup. A slower lookup continues in the background, and the next
    /// attempt uses its result.
    pub(crate) lookup: Duration,
    /// The timeout for opening the TCP connection or the Unix socket.
    pub(crate) connect: Duration,
    /// The timeout of the TLS handshake. The wait for the first response is then limited to this
    /// duration again.
    pub(crate) answer: Duration,
}

impl Timeouts {
    /// Uses `limit` as the timeout of each step.
    pub(crate) fn all(limit: Duration) -> Self {
        Self { lookup: limit, connect: limit, answer: limit }
    }
}

/// Connects to peer URLs.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// The TLS connector for `https` and `unixs` URLs.
    pub tls: Option<Arc<Connector>>,
    /// The source address of TCP connections; `None` lets the system choose.
    pub local_address: Option<IpAddr>,
}

impl Dialer {
    /// Opens a socket. `protocol` is the ALPN protocol for TLS, such as `h2`.
    pub(crate) async fn connect(
        &self,
        url: &str,
        protocol: &str,
        timeouts: Timeouts,
    ) -> io::Result<Box<dyn Socket>> {
        #[cfg(test)]
        if let Some(socket) = crate::peer_transport::tests::network::dial(url) {
            return Ok(Box::new(socket));
        }
        let (scheme, address) = url.split_once("://").unwrap_or_default();
        let socket: Box<dyn Socket> = match scheme {
            "http" | "https" => {
                let lookup = look_up(authority(url));
                let addresses = within(timeouts.lookup, "answer of a name server", lookup).await?;
                let connecting = connect_to_any(&addresses, self.local_address);
                Box::new(within(timeouts.connect, "connection", connecting).await?)
            }
            "unix" | "unixs" => {
                let connecting = UnixStream::connect(address);
                Box::new(within(timeouts.connect, "connection", connecting).await?)
            }
            _ => return Err(io::Error::other("it is not an http, https, unix or unixs URL")),
        };
        let uses_tls = matches!(scheme, "https" | "unixs");
        if !uses_tls {
            return Ok(socket);
        }
        let no_tls_settings = || io::Error::other("this member has no TLS settings for peers");
        let tls = self.tls.as_ref().ok_or_else(no_tls_settings)?;
        let host_and_port = authority(url);
        let host = host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _port)| host);
        let handshake = tls.handshake(host, protocol, socket);
        Ok(Box::new(within(timeouts.answer, "TLS handshake", handshake).await?))
    }

    /// Opens an HTTP/1.1 connection. `lookup_limit` is the timeout of the DNS lookup. `limit` is
    /// the timeout of each further step, such as connecting or the TLS handshake.
    ///
    /// # Errors
    /// When the URL is invalid, or the connection or its handshake fails.
    pub async fn connect_http(
        &self,
        url: &str,
        lookup_limit: Duration,
        limit: Duration,
    ) -> io::Result<HttpConnection> {
        self.open_http(url, Timeouts { lookup: lookup_limit, ..Timeouts::all(limit) }).await
    }

    /// Opens an HTTP/1.1 connection, with a separate timeout for each step.
    pub(crate) async fn open_http(
        &self,
        url: &str,
        timeouts: Timeouts,
    ) -> io::Result<HttpConnection> {
        let host = HeaderValue::try_from(host_header(url)).map_err(io::Error::other)?;
        let socket = TokioIo::new(self.connect(url, "http/1.1", timeouts).await?);
        let (sender, connection) = http1::handshake(socket).await.map_err(io::Error::other)?;
        let task = tokio::spawn(connection.with_upgrades());
        Ok(HttpConnection { host, sender, task })
    }
}

/// Runs `step`, and fails with [`io::ErrorKind::TimedOut`] after `limit`. The error message is "no
/// `what` within `limit`".
pub(crate) async fn within<T>(
    limit: Duration,
    what: &str,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let timed_out =
        |_| io::Error::new(io::ErrorKind::TimedOut, format!("no {what} within {limit:?}"));
    timeout(limit, step).await.map_err(timed_out)?
}

/// The `host:port` of a URL, or `localhost` for a Unix socket with an absolute path.
fn authority(url: &str) -> &str {
    // `scheme://authority/path` splits into `scheme:`, an empty part, the authority and the path.
    let authority = url.split('/').nth(2);
    authority.filter(|authority| !authority.is_empty()).unwrap_or("localhost")
}

/// The value of the `Host` header: the `host:port` of `url`, without the zone of an IPv6 address.
/// For example, `[fe80::1%eth0]:2380` becomes `[fe80::1]:2380`. The zone names a local network
/// interface, so it means nothing to the server.
pub(crate) fn host_header(url: &str) -> String {
    let authority = authority(url);
    if let Some(zone_start) = authority.find('%')
        && let Some(zone_end) = authority.rfind(']')
        && zone_start < zone_end
    {
        return [&authority[..zone_start], &authority[zone_end..]].concat();
    }
    authority.to_owned()
}

/// An HTTP/1.1 connection. Dropping it closes the socket, even while a body is being transferred.
#[derive(Debug)]
pub struct HttpConnection {
    host: HeaderValue,
    sender: http1::SendRequest<Body>,
    task: JoinHandle<hyper::Result<()>>,
}

impl HttpConnection {
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Waits until the next request can be sent. Returns false if the server has closed the
    /// connection.
    pub(crate) async fn is_reusable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request, and waits for the head of the response.
    pub(crate) async fn send(
        &mut self,
        mut request: Request<Body>,
    ) -> io::Result<Response<Incoming>> {
        request.headers_mut().insert(HOST, self.host.clone());
        self.sender.ready().await.map_err(io::Error::other)?;
        self.sender.send_request(request).await.map_err(io::Error::other)
    }

    /// Sends an HTTP upgrade request, and returns the socket if the server switches protocols.
    pub(crate) async fn upgrade(mut self, request: Request<Body>) -> io::Result<impl Socket> {
        let response = self.send(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(io::Error::other(format!("HTTP {}", response.status())));
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(io::Error::other)
    }

    /// Sends a request, and waits for the whole response.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn fetch(&mut self, request: Request<Body>) -> io::Result<Response<Bytes>> {
        collect(self.send(request).await?).await
    }
}

impl Drop for HttpConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads the whole body of a response.
pub(crate) async fn collect(response: Response<Incoming>) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MESSAGE_BYTES_MAX as usize);
    let body = body.collect().await.map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
