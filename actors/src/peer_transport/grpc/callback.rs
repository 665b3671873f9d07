//! If member B cannot dial member A, but A can dial B, then B asks A to open a connection for B's
//! use. Such a connection is a *callback*.
//!
//! ```text
//! A ── urgent stream ──▶ B     B asks for a callback, in a response on this stream
//! A ── GET + upgrade ──▶ B     A opens a connection; certificates and ids are checked as usual
//! A ◀── gRPC ─────────── B     on that connection, A is the gRPC server and B is the client
//! ```
//!
//! Each of B's lanes (urgent, bulk and snapshot) gets its own callback, and uses it like a
//! connection that B has dialled.

use std::io;

use axum::body::Body;
use http::{Request, Uri};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::peer_transport::connect::dialer::{Socket, Timeouts, within};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::connect::http2::{
    PING_TIMEOUT, STREAM_WINDOW_BYTES, STREAMS_MAX, SilenceTimeout, called_timeouts,
};
use crate::peer_transport::connect::ways::Way;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::messages::CallerEvent;
use crate::peer_transport::wire::{CALLBACK_HEADERS, CALLBACK_PATH};

/// A callback (a connection that the peer opens for this member) has no URL to dial. This
/// placeholder is used wherever a URL is required.
pub(super) const URL: &str = "http://localhost";
/// Maximum number of open callbacks (connections opened at the peer's request) to one peer. The
/// peer needs only three, one for each lane. The limit is higher because dead connections stay open
/// until they time out.
const CALLBACKS_MAX: usize = 12;

/// Asks the peer to open a connection to this member, and waits for that connection.
pub(super) async fn request(
    context: &LinkContext,
    timeouts: Timeouts,
) -> Result<Box<dyn Socket>, LinkError> {
    let (reply, socket_receiver) = oneshot::channel();
    let message = CallerEvent::CallbackWanted(reply).about(context.peer);
    context.transport.send(message).await.map_err(|_| LinkError::Closed)?;
    // If the peer's connection arrives after the timeout, PeerTransport gives it to the next lane
    // that waits for a callback.
    match timeout(timeouts.answer, socket_receiver).await {
        Ok(Ok(socket)) => Ok(socket),
        // The reply channel was dropped, because the peer has no open stream on which it could be
        // asked.
        Ok(Err(_)) => Err(LinkError::NoMember),
        Err(_) => Err(LinkError::Timeout { url: URL.to_owned() }),
    }
}

/// The connections that this member has opened at the request of a peer that cannot dial this
/// member.
#[derive(Debug, Default)]
pub(crate) struct Callbacks {
    /// One task for each connection.
    tasks: JoinSet<()>,
}

impl Callbacks {
    /// Opens a connection to the peer, because the peer has asked for one. `way` is the protocol
    /// and URL of the connection on which that request arrived. The new connection goes to the same
    /// URL.
    pub(crate) fn open(&mut self, context: &LinkContext, way: &Way) {
        // Remove the finished tasks, so that only open connections count against the limit.
        while self.tasks.try_join_next().is_some() {}
        if let Way::Grpc(url) = way
            && self.tasks.len() < CALLBACKS_MAX
        {
            let peer = context.peer.to_string();
            let calling = call_and_serve(context.clone(), url.clone());
            self.tasks.spawn(async move {
                if let Err(error) = calling.await {
                    tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to call peer back");
                }
            });
        }
    }
}

/// Opens a connection to the peer at `url`, and serves the peer's gRPC requests on it until the
/// peer closes it.
async fn call_and_serve(context: LinkContext, url: String) -> io::Result<()> {
    // Without gRPC routes, this member has nothing to serve on a callback.
    let LinkContext { settings, call_metadata, grpc_routes: Some(routes), .. } = &context else {
        return Ok(());
    };
    // Build the HTTP upgrade request that offers the connection to the peer.
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static(CALLBACK_PATH);
    *request.headers_mut() = call_metadata.headers();
    request.headers_mut().extend(CALLBACK_HEADERS);
    let (ping_interval, silence_max) = called_timeouts(settings.keepalive_timeout);
    // A generous timeout does not delay the peer. If this attempt hangs, the peer repeats its
    // request, and each request starts a new attempt.
    let timeouts = Timeouts::all(3 * settings.keepalive_timeout);
    let upgrading = settings.dialer.open_http(&url, timeouts).await?.upgrade(request);
    let socket = within(timeouts.answer, "response", upgrading).await?;
    let socket = TokioIo::new(SilenceTimeout::new(socket, silence_max));
    // On the upgraded connection, the roles are reversed: this member is the gRPC server.
    let serving = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(2 * STREAM_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(ping_interval)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(socket, TowerToHyperService::new(routes.clone()));
    // The error is ignored here, because the peer logs why the connection has ended.
    let _ = serving.await;
    Ok(())
}
