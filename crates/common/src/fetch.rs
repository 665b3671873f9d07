//! Requests to other servers.

use std::io;

use bytes::Bytes;
use castd_tls::{Connector, Dial};
use http::header::HOST;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

const BODY_BYTES_MAX: usize = 16 << 20;

/// Sends a GET request to an endpoint, which is `host:port` with or without a scheme.
///
/// # Errors
/// When there is no connection, or no complete response.
pub async fn fetch(
    endpoint: &str,
    path: &str,
    tls: Option<&Connector>,
    dial: &dyn Dial,
) -> io::Result<Response<Bytes>> {
    let request = Request::get(path).body(Full::default()).map_err(io::Error::other)?;
    send(endpoint, request, tls, dial).await
}

/// Sends a request to an endpoint.
///
/// # Errors
/// As [`fetch`].
pub async fn send(
    endpoint: &str,
    mut request: Request<Full<Bytes>>,
    tls: Option<&Connector>,
    dial: &dyn Dial,
) -> io::Result<Response<Bytes>> {
    let (scheme, address) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let tls = if scheme == "http" { None } else { tls };
    let socket = castd_tls::connect_with(dial, address, "http/1.1", tls).await?;
    let handshake = http1::handshake(TokioIo::new(socket)).await;
    let (mut sender, connection) = handshake.map_err(io::Error::other)?;
    // The response shows its errors.
    tokio::spawn(async move { connection.await.ok() });
    let host = HeaderValue::try_from(address).map_err(io::Error::other)?;
    request.headers_mut().entry(HOST).or_insert(host);
    let response = sender.send_request(request).await;
    let (head, body) = response.map_err(io::Error::other)?.into_parts();
    let body =
        Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(io::Error::other)?.to_bytes();
    Ok(Response::from_parts(head, body))
}
