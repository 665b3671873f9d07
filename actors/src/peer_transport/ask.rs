//! A *question* is a request to another member, such as a lease renewal. This module defines
//! the errors of questions.

use castd_storage::Error;

use super::connect::error::LinkError;

/// Why a request to another member has failed. [`Self::into_error`] converts it to the [`Error`]
/// that code outside of PeerTransport sees.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AskError {
    /// There is no link or no connection to the peer, or the link's queue is full.
    #[error("the question was not sent")]
    NotSent,
    /// The connection uses etcd's protocol, which does not support this kind of request.
    #[error("the question is not supported")]
    Unsupported,
    /// The peer did not answer in time.
    #[error("no answer within the timeout")]
    Timeout,
    /// The connection could not be opened, or the request failed on it.
    #[error("the connection failed: {0}")]
    Connection(LinkError),
    /// The connection or the link to the peer ended before the answer arrived.
    #[error("the connection ended before the answer")]
    Interrupted,
    /// The answer could not be decoded, or does not match the request.
    #[error("malformed answer: {0}")]
    Malformed(String),
    /// The peer answered with this error.
    #[error("the peer answered: {0}")]
    Peer(Error),
    /// The peer answered with an error that this member does not know.
    #[error("the peer answered with an unknown error: {0}")]
    UnknownPeerError(String),
}

impl AskError {
    pub(super) fn malformed(reason: impl std::fmt::Display) -> Self {
        Self::Malformed(reason.to_string())
    }

    /// Creates a [`Self::UnknownPeerError`] from the first 200 characters of `text`. The text is
    /// cut because it may be a whole error page from a proxy.
    pub(super) fn unknown_peer_error(text: &str) -> Self {
        Self::UnknownPeerError(format!("{text:.200}"))
    }

    /// Converts this error to the error that other actors and clients see. All such conversions go
    /// through this function.
    ///
    /// [`Error`] has only the errors that etcd returns, so most causes have no variant there. If
    /// the peer may have handled the request but the outcome is unknown, the result is
    /// [`Error::Timeout`], and the real cause is logged.
    pub(super) fn into_error(self) -> Error {
        match self {
            Self::NotSent => Error::NoLeader,
            Self::Unsupported => Error::NotCapable,
            Self::Peer(error) => error,
            Self::Timeout
            | Self::Connection(_)
            | Self::Interrupted
            | Self::Malformed(_)
            | Self::UnknownPeerError(_) => {
                tracing::debug!(error = %self, "request to peer failed");
                Error::Timeout
            }
        }
    }
}
