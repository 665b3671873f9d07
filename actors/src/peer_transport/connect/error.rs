//! The errors of links.

use std::io;

use super::ways::Failure;
use crate::peer_transport::wire::Refusal;

/// Why a link cannot connect, or was disconnected.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum LinkError {
    /// The URL is invalid or not supported.
    #[error("peer URL {url}: {reason}")]
    Url { url: String, reason: String },
    /// The server at the peer URL is not a cluster member, or it runs a castd release that does not
    /// support this kind of connection.
    #[error("no member answers at the peer URL")]
    NoMember,
    /// The peer did not answer a request within the timeout.
    #[error("{url} does not answer")]
    Timeout { url: String },
    /// The DNS lookup, the TCP connection or the TLS handshake timed out.
    #[error("cannot connect to {url}: {reason}")]
    Silent { url: String, reason: String },
    /// Opening the connection failed for a reason other than a timeout.
    #[error("cannot connect to {url}: {reason}")]
    Connect { url: String, reason: String },
    /// The other member refused the call.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// The peer runs an etcd version with which this member cannot work.
    #[error("the peer runs etcd {version}: {refusal}")]
    Unsupported { version: String, refusal: Refusal },
    #[error("the peer closed the stream")]
    Closed,
    /// The connection is open, but log entries that are sent between two castd members do not
    /// arrive. The link then counts as down until the next term, or until a large test message gets
    /// through.
    #[error("entries do not arrive")]
    Stuck,
    /// The connection is open, but proposals do not arrive. Also used if the log entries of a peer
    /// that runs etcd do not arrive. The link then counts as down only long enough for an election,
    /// not until the next term as with [`Self::Stuck`].
    #[error("messages do not arrive")]
    Stalled,
    /// The connection was lost, or the peer has answered with an error.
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
    /// Converts the I/O error of a failed attempt to connect to `url`.
    pub(crate) fn connecting(url: &str, error: &io::Error) -> Self {
        let url = url.to_owned();
        let reason = reason(error);
        match error.kind() {
            io::ErrorKind::TimedOut => Self::Silent { url, reason },
            _ => Self::Connect { url, reason },
        }
    }

    /// Converts the error of an HTTP/1.1 request that got no response. Any error but a timeout is
    /// taken to mean that the server is not a member.
    pub(crate) fn unanswered(url: &str, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::TimedOut => Self::Timeout { url: url.to_owned() },
            _ => Self::NoMember,
        }
    }

    /// Classifies the error of a connection attempt. The result decides how the next attempts are
    /// scheduled.
    pub(super) fn failure(&self) -> Failure {
        match self {
            Self::Timeout { .. } | Self::Silent { .. } | Self::Stuck | Self::Stalled => {
                Failure::Silent
            }
            Self::Connect { .. } | Self::NoMember | Self::Closed | Self::Disconnected(_) => {
                Failure::TurnedAway
            }
            Self::Refused(Refusal::Removed) => Failure::Removed,
            Self::Refused(_) | Self::Unsupported { .. } | Self::Url { .. } => Failure::Refused,
        }
    }
}

/// The error's message, followed by the messages of its causes.
pub(crate) fn reason(error: &dyn std::error::Error) -> String {
    with_causes(error.to_string(), error)
}

/// Appends each cause of `error` to `text`, unless the text already contains that cause.
fn with_causes(mut text: String, error: &dyn std::error::Error) -> String {
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        cause = error.source();
    }
    text
}
