//! Callbacks: connections for a member that cannot dial its peer, while that peer can dial.
//!
//! ```text
//! A ── urgent stream ──▶ B     B cannot connect to A, and asks in a response for a callback
//! A ── GET + upgrade ──▶ B     an ordinary connection, with all checks of certificates and ids
//! A ◀── gRPC ─────────── B     the roles are swapped: A serves, and a lane of B calls
//! ```
//!
//! Each lane of B gets a connection of its own, and treats it like one that it has dialled.

use std::io;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, StatusCode, Uri};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;

use super::callers::CallerEvent;
use super::dialer::{Socket, within};
use super::http2::{
    PING_TIMEOUT, SILENT_INTERVALS_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX, SilenceTimeout,
};
use super::link_context::LinkContext;
use super::service::PeerService;

pub(super) const PATH: &str = "/castd/callback";
/// Stands for the URL of a peer that has called back.
pub(super) const URL: &str = "http://localhost";
/// The name of the protocol in the header `Upgrade`.
const PROTOCOL: HeaderValue = HeaderValue::from_static("castd-callback");
const UPGRADE_OPTION: HeaderValue = HeaderValue::from_static("upgrade");

/// Asks the link's peer for a connection. Returns `None` unless it opens one in time.
pub(super) async fn request(context: &LinkContext) -> Option<Box<dyn Socket>> {
    let (reply, socket) = oneshot::channel();
    context.transport.send(CallerEvent::CallbackWanted(reply).about(context.peer)).await.ok()?;
    // A connection that arrives too late goes to the next lane that waits for one.
    timeout(context.settings.connect_timeout, socket).await.ok()?.ok()
}

/// Calls the peer at `url` back, and serves its calls until it closes the connection.
pub(super) async fn call_and_serve(context: LinkContext, url: String) -> io::Result<()> {
    let LinkContext { settings, call_metadata, service: Some(service), .. } = &context else {
        return Ok(());
    };
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static(PATH);
    *request.headers_mut() = call_metadata.request(()).into_parts().0.into_headers();
    request.headers_mut().extend([(CONNECTION, UPGRADE_OPTION), (UPGRADE, PROTOCOL)]);
    let upgrading = settings.connect_http(&url).await?.upgrade(request);
    let socket = within(settings.connect_timeout, "response", upgrading).await?;
    let socket = SilenceTimeout::new(socket, SILENT_INTERVALS_MAX * settings.keepalive_timeout);
    let serving = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(2 * STREAM_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(settings.keepalive_timeout)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(TokioIo::new(socket), TowerToHyperService::new(service.server()));
    // The peer logs why its connection has ended.
    let _ = serving.await;
    Ok(())
}

/// Accepts a callback, and passes its connection to PeerTransport.
pub(super) async fn accept(State(service): State<PeerService>, request: Request) -> Response {
    let from = match service.inner.check_call(&MetadataMap::from_headers(request.headers().clone()))
    {
        Ok(from) => from,
        Err(refusal) => {
            return (StatusCode::PRECONDITION_FAILED, refusal.message().to_owned()).into_response();
        }
    };
    tokio::spawn(async move {
        let socket = Box::new(TokioIo::new(hyper::upgrade::on(request).await.ok()?));
        service.inner.edges.transport.send(CallerEvent::CalledBack(socket).about(from)).await.ok()
    });
    let headers = [(CONNECTION, UPGRADE_OPTION), (UPGRADE, PROTOCOL)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
