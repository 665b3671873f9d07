//! Errors of calls. Reports count them by their text.

use tonic::{Code, Status};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The server returned a status other than OK.
    #[error("{code:?}: {message}")]
    Status { code: Code, message: String },
    /// The connection or the stream broke; reconnecting may help.
    #[error("connection: {0}")]
    Connection(String),
    /// The server returned OK with a response that cannot be right.
    #[error("invalid response: {0}")]
    InvalidResponse(String),
}

impl CallError {
    pub(crate) fn has_code(&self, wanted: Code) -> bool {
        matches!(self, Self::Status { code, .. } if *code == wanted)
    }

    /// Whether the token has expired. etcd's Lock service says so with the code `Unknown`.
    pub(crate) fn is_token_rejected(&self) -> bool {
        matches!(self, Self::Status { message, .. } if message.ends_with("invalid auth token"))
    }

    /// Whether a new connection is needed before the next call.
    pub(crate) fn is_connection_lost(&self) -> bool {
        matches!(self, Self::Connection(_))
    }
}

impl From<h2::Error> for CallError {
    fn from(error: h2::Error) -> Self {
        Self::Connection(error.to_string())
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        Self::Status { code: status.code(), message: status.message().to_owned() }
    }
}

impl From<prost::DecodeError> for CallError {
    fn from(error: prost::DecodeError) -> Self {
        Self::InvalidResponse(format!("cannot decode the message: {error}"))
    }
}
