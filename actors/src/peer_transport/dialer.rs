//! Connections and HTTP/1.1 requests to peer URLs.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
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

use crate::etcd::MESSAGE_BYTES_MAX;

/// A connection over TCP or a Unix socket, with or without TLS.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl std::fmt::Debug for dyn Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Socket")
    }
}

/// Connects to peer URLs.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// For `https` and `unixs` URLs.
    pub tls: Option<Arc<Connector>>,
    /// The source address of TCP connections, if the system must not choose it.
    pub local_address: Option<IpAddr>,
}

impl Dialer {
    /// Connects for a protocol such as `h2`. `limit` is the timeout of the connection, and again of the
    /// TLS handshake. A lookup that exceeds `lookup_limit` goes on for the next attempt.
    pub(super) async fn connect(
        &self,
        url: &str,
        protocol: &str,
        lookup_limit: Duration,
        limit: Duration,
    ) -> io::Result<Box<dyn Socket>> {
        let (scheme, address) = url.split_once("://").unwrap_or_default();
        let socket: Box<dyn Socket> = match scheme {
            "http" | "https" => {
                let lookup = look_up(authority(url));
                let addresses = within(lookup_limit, "answer of a name server", lookup).await?;
                let connecting = connect_to_any(&addresses, self.local_address);
                Box::new(within(limit, "connection", connecting).await?)
            }
            "unix" | "unixs" => {
                Box::new(within(limit, "connection", UnixStream::connect(address)).await?)
            }
            _ => return Err(io::Error::other("it is not an http, https, unix or unixs URL")),
        };
        if !scheme.ends_with('s') {
            return Ok(socket);
        }
        let missing = || io::Error::other("this member has no TLS settings for peers");
        let tls = self.tls.as_ref().ok_or_else(missing)?;
        let host = authority(url).rsplit_once(':').map_or(authority(url), |(host, _)| host);
        Ok(Box::new(within(limit, "TLS handshake", tls.handshake(host, protocol, socket)).await?))
    }

    /// Opens an HTTP/1.1 connection. `lookup_limit` is the timeout of the lookup, and `limit` the timeout
    /// of each further step.
    ///
    /// # Errors
    /// When the URL is invalid, or the connection or its handshake fails.
    pub async fn connect_http(
        &self,
        url: &str,
        lookup_limit: Duration,
        limit: Duration,
    ) -> io::Result<HttpConnection> {
        let host = HeaderValue::try_from(authority(url)).map_err(io::Error::other)?;
        let socket = TokioIo::new(self.connect(url, "http/1.1", lookup_limit, limit).await?);
        let (sender, connection) = http1::handshake(socket).await.map_err(io::Error::other)?;
        Ok(HttpConnection { host, sender, task: tokio::spawn(connection.with_upgrades()) })
    }
}

/// Fails with [`io::ErrorKind::TimedOut`] if `step` does not yield `what` in time.
pub(super) async fn within<T>(
    limit: Duration,
    what: &str,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no {what} within {limit:?}"));
    timeout(limit, step).await.map_err(late)?
}

/// The `host:port` of a URL. A socket with an absolute path is on `localhost`.
pub(super) fn authority(url: &str) -> &str {
    url.split('/').nth(2).filter(|authority| !authority.is_empty()).unwrap_or("localhost")
}

/// An HTTP/1.1 connection. Dropping it closes the socket, also in the middle of a body.
#[derive(Debug)]
pub struct HttpConnection {
    host: HeaderValue,
    sender: http1::SendRequest<Body>,
    task: JoinHandle<hyper::Result<()>>,
}

impl HttpConnection {
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request, and waits for the head of the response.
    pub(super) async fn send(
        &mut self,
        mut request: Request<Body>,
    ) -> io::Result<Response<Incoming>> {
        request.headers_mut().insert(HOST, self.host.clone());
        self.sender.ready().await.map_err(io::Error::other)?;
        self.sender.send_request(request).await.map_err(io::Error::other)
    }

    /// Sends a request for another protocol, and returns the socket if the server agrees.
    pub(super) async fn upgrade(mut self, request: Request<Body>) -> io::Result<impl Socket> {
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
pub(super) async fn collect(response: Response<Incoming>) -> io::Result<Response<Bytes>> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MESSAGE_BYTES_MAX as usize);
    let body = body.collect().await.map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
