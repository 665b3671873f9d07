//! Opens gRPC connections to other members.

use std::io;
use std::time::Duration;

use castd_proto::castdpb::peer_client::PeerClient;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use super::dialer::{Socket, authority};
use super::http2::{PING_TIMEOUT, SilenceTimeout};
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
    /// A step before the first request took too long.
    #[error("cannot connect to {url}: {reason}")]
    Silent { url: String, reason: String },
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

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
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

impl LinkError {
    /// The error of a failed attempt to connect.
    pub(super) fn connecting(url: &str, error: &io::Error) -> Self {
        let (url, reason) = (url.to_owned(), reason(error));
        match error.kind() {
            io::ErrorKind::TimedOut => Self::Silent { url, reason },
            _ => Self::Connect { url, reason },
        }
    }

    /// Whether an attempt to connect was turned away, as by a machine whose member has ended.
    pub(super) fn is_turned_away(&self) -> bool {
        matches!(self, Self::Connect { .. } | Self::Disconnected(_))
    }
}

/// Starts gRPC on a connection to `url`. It is closed when nothing arrives for `silence_max`.
pub(super) async fn start_client(
    socket: Box<dyn Socket>,
    url: &str,
    settings: &PeerSettings,
    silence_max: Duration,
) -> Result<PeerClient<Channel>, LinkError> {
    let scheme = if url.starts_with("https:") { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{}", authority(url)))
        .map_err(|error| LinkError::Url { url: url.to_owned(), reason: reason(&error) })?;
    let endpoint = endpoint
        .http2_keep_alive_interval(settings.keepalive_timeout.min(silence_max) / 2)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    // The lane reconnects, not the channel.
    let mut socket = Some(TokioIo::new(SilenceTimeout::new(socket, silence_max)));
    let connect = move |_: Uri| std::future::ready(socket.take().ok_or("the connection was lost"));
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
