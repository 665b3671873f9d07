//! Callbacks: connections for a member that cannot dial its peer, while that peer can dial.
//!
//! ```text
//! A ── urgent stream ──▶ B     B cannot connect to A, and asks in a response for a callback
//! A ── GET + upgrade ──▶ B     an ordinary connection, with all checks of certificates and ids
//! A ◀── gRPC ─────────── B     the roles are swapped: A serves, and a lane of B calls
//! ```
//!
//! Each lane of B gets its own connection, and uses it like a dialled connection.

use std::io;

use axum::body::Body;
use http::{Request, Uri};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::dialer::{Socket, Timeouts, within};
use super::error::LinkError;
use super::http2::{
    PING_TIMEOUT, STREAM_WINDOW_BYTES, STREAMS_MAX, SilenceTimeout, called_timeouts,
};
use super::ways::Way;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::messages::CallerEvent;
use crate::peer_transport::wire::{CALLBACK_HEADERS, CALLBACK_PATH};

/// The placeholder URL of a connection that the peer has opened as a callback.
pub(super) const URL: &str = "http://localhost";
/// Maximum number of open callbacks to one peer. The peer's lanes need three, but dead connections
/// stay open until they time out.
const CALLBACKS_MAX: usize = 12;

/// Asks the link's peer for a connection.
pub(super) async fn request(
    context: &LinkContext,
    timeouts: Timeouts,
) -> Result<Box<dyn Socket>, LinkError> {
    let (reply, socket) = oneshot::channel();
    let wanted = CallerEvent::CallbackWanted(reply).about(context.peer);
    context.transport.send(wanted).await.map_err(|_| LinkError::Closed)?;
    // A connection that arrives after the timeout goes to the next waiting lane.
    match timeout(timeouts.answer, socket).await {
        Ok(Ok(socket)) => Ok(socket),
        Ok(Err(_)) => Err(LinkError::NoMember),
        Err(_) => Err(LinkError::Timeout { url: URL.to_owned() }),
    }
}

/// The connections that a peer has asked for, because it cannot dial.
#[derive(Debug, Default)]
pub(crate) struct Callbacks(JoinSet<()>);

impl Callbacks {
    /// Opens a callback to the peer. `way` is the connection on which the peer's request arrived,
    /// and provides the URL.
    pub(crate) fn open(&mut self, context: &LinkContext, way: &Way) {
        while self.0.try_join_next().is_some() {}
        if let Way::Grpc(url) = way
            && self.0.len() < CALLBACKS_MAX
        {
            let peer = context.peer.to_string();
            let calling = call_and_serve(context.clone(), url.clone());
            self.0.spawn(async move {
                if let Err(error) = calling.await {
                    tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to call peer back");
                }
            });
        }
    }
}

/// Calls the peer at `url` back, and serves its calls until it closes the connection.
async fn call_and_serve(context: LinkContext, url: String) -> io::Result<()> {
    let LinkContext { settings, call_metadata, grpc_routes: Some(routes), .. } = &context else {
        return Ok(());
    };
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static(CALLBACK_PATH);
    *request.headers_mut() = call_metadata.headers();
    request.headers_mut().extend(CALLBACK_HEADERS);
    let (ping_interval, silence_max) = called_timeouts(settings.keepalive_timeout);
    // A long timeout delays nothing: the peer repeats its request, and each request starts a new
    // attempt.
    let timeouts = Timeouts::all(3 * settings.keepalive_timeout);
    let upgrading = settings.dialer.open_http(&url, timeouts).await?.upgrade(request);
    let socket = within(timeouts.answer, "response", upgrading).await?;
    let socket = TokioIo::new(SilenceTimeout::new(socket, silence_max));
    let serving = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(2 * STREAM_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(ping_interval)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(socket, TowerToHyperService::new(routes.clone()));
    // The peer logs why its connection has ended.
    let _ = serving.await;
    Ok(())
}
