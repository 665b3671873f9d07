//! Opens gRPC connections to other members.

use std::time::Duration;

use castd_proto::castdpb::peer_client::PeerClient;
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use super::callback;
use crate::peer_transport::connect::dialer::{Socket, host_header};
use crate::peer_transport::connect::error::{LinkError, reason};
use crate::peer_transport::connect::http2::{PING_TIMEOUT, SilenceTimeout};
use crate::peer_transport::connect::ways::{Attempt, Way};
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::settings::{FRAME_BYTES_MAX, PeerSettings};

/// The size of the client's HTTP/2 receive windows. It can be small, because the client receives
/// only responses. Entries and snapshots flow to the server, which sets its own windows.
const WINDOW_BYTES: u32 = 1 << 20;

/// Number of pings that an idle connection sends per silence timeout (the time without incoming
/// bytes after which it is closed). With frequent pings, the connection survives a network outage
/// that lasts for most of that timeout.
const PINGS_PER_TIMEOUT: u32 = 5;

/// Opens a gRPC connection as the [`Attempt`] describes, and runs `call` as the first request, to
/// check that the peer answers. Returns the client and the response. The connection is later closed
/// if nothing arrives on it for `silence_max`.
pub(crate) async fn connect<R, F: Future<Output = Result<R, Status>>>(
    context: &LinkContext,
    Attempt { way, timeouts, .. }: &Attempt,
    silence_max: Duration,
    call: impl FnOnce(PeerClient<Channel>) -> F,
) -> Result<(PeerClient<Channel>, R), LinkError> {
    let settings = &context.settings;
    let (url, socket) = match way {
        Way::Callback => (callback::URL, callback::request(context, *timeouts).await?),
        Way::Grpc(url) | Way::Http1(url) => {
            let socket = settings.dialer.connect(url, "h2", *timeouts).await;
            (url.as_str(), socket.map_err(|error| LinkError::connecting(url, &error))?)
        }
    };
    let calling = async {
        let client = start_client(socket, url, settings, silence_max).await?;
        let response = call(client.clone()).await?;
        Ok((client, response))
    };
    let result = timeout(timeouts.answer, calling).await;
    result.unwrap_or_else(|_elapsed| Err(LinkError::Timeout { url: url.to_owned() }))
}

/// Starts a gRPC client on a socket that is already connected.
async fn start_client(
    socket: Box<dyn Socket>,
    url: &str,
    settings: &PeerSettings,
    silence_max: Duration,
) -> Result<PeerClient<Channel>, LinkError> {
    let scheme = if url.starts_with("https:") { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{}", host_header(url)))
        .map_err(|error| LinkError::Url { url: url.to_owned(), reason: reason(&error) })?;
    let ping_interval = settings.keepalive_timeout.min(silence_max) / PINGS_PER_TIMEOUT;
    let endpoint = endpoint
        .http2_keep_alive_interval(ping_interval)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    // `connect` gives tonic the socket on the first call, and fails when tonic calls it again to
    // reconnect. This is intended, because the caller opens a new connection itself.
    let mut socket = Some(TokioIo::new(SilenceTimeout::after_first_bytes(socket, silence_max)));
    let connect = move |_: Uri| std::future::ready(socket.take().ok_or("the connection was lost"));
    let channel = endpoint
        .connect_with_connector(service_fn(connect))
        .await
        .map_err(|e| LinkError::Connect { url: url.to_owned(), reason: reason(&e) })?;
    Ok(PeerClient::new(channel)
        .max_decoding_message_size(FRAME_BYTES_MAX)
        .max_encoding_message_size(FRAME_BYTES_MAX))
}
