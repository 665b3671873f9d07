//! Opens gRPC connections to other members.

use std::time::Duration;

use castd_proto::castdpb::peer_client::PeerClient;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use super::dialer::authority;
use super::settings::{FRAME_BYTES_MAX, PeerSettings};
use super::wire::Refusal;

/// HTTP/2 receive windows. Small, because clients only receive answers: bulk data flows to the
/// server, which sets its own windows.
const WINDOW_BYTES: u32 = 1 << 20;

/// Why a link cannot connect, or was disconnected.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum LinkError {
    /// The URL is invalid or not supported.
    #[error("peer URL {url}: {reason}")]
    Url { url: String, reason: String },
    #[error("the member has no peer URL")]
    NoUrl,
    /// There was no answer within the timeout.
    #[error("{url} does not answer")]
    Timeout { url: String },
    #[error("cannot connect to {url}: {reason}")]
    Connect { url: String, reason: String },
    /// The other member refused the call.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// This member cannot work with the other one, which runs etcd.
    #[error("the peer runs etcd {version}: {refusal}")]
    Unsupported { version: String, refusal: Refusal },
    /// The other member closed the stream, or the connection was lost.
    #[error("{0}")]
    Disconnected(String),
}

impl From<std::io::Error> for LinkError {
    fn from(error: std::io::Error) -> Self {
        Self::Disconnected(reason(&error))
    }
}

impl From<tonic::Status> for LinkError {
    fn from(status: tonic::Status) -> Self {
        match Refusal::of(&status) {
            Some(refusal) => Self::Refused(refusal),
            None => Self::Disconnected(with_causes(status.message().to_owned(), &status)),
        }
    }
}

/// Opens a new connection, for which the host name is resolved again. The connection is closed
/// when no ping is answered for `keepalive_timeout`; on a slow network, pings wait behind the
/// data that is being sent.
pub(super) async fn dial(
    url: &str,
    settings: &PeerSettings,
    keepalive_timeout: Duration,
) -> Result<PeerClient<Channel>, LinkError> {
    let scheme = if url.starts_with("https:") { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{}", authority(url)))
        .map_err(|error| LinkError::Url { url: url.to_owned(), reason: reason(&error) })?;
    let interval = keepalive_timeout / 2;
    let endpoint = endpoint
        .connect_timeout(settings.connect_timeout)
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(keepalive_timeout - interval)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let target = (settings.dialer.clone(), url.to_owned());
    let connect = move |_: Uri| {
        let (dialer, url) = target.clone();
        async move { dialer.connect(&url, "h2").await.map(TokioIo::new) }
    };
    let channel = endpoint
        .connect_with_connector(service_fn(connect))
        .await
        .map_err(|e| LinkError::Connect { url: url.to_owned(), reason: reason(&e) })?;
    Ok(PeerClient::new(channel)
        .max_decoding_message_size(FRAME_BYTES_MAX)
        .max_encoding_message_size(FRAME_BYTES_MAX))
}

fn reason(error: &dyn std::error::Error) -> String {
    with_causes(error.to_string(), error)
}

/// Appends the causes of an error that its text does not contain.
fn with_causes(mut text: String, error: &dyn std::error::Error) -> String {
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}
