//! Errors of calls. Reports count them by their text.

use tonic::{Code, Status};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The server returned a status other than OK.
    #[error("{code:?}: {message}")]
    Status { code: Code, message: String },
    /// Nothing was sent.
    #[error("connection: {0}")]
    NotConnected(String),
    #[error("no response in time")]
    Timeout,
    /// The connection or the stream broke; reconnecting may help.
    #[error("connection: {0}")]
    Connection(String),
    /// The server returned OK with a response that cannot be right.
    #[error("invalid response: {0}")]
    InvalidResponse(String),
    /// The response is well-formed, but no earlier call can explain it.
    #[error("{0}")]
    Impossible(String),
}

impl CallError {
    pub(crate) fn has_code(&self, wanted: Code) -> bool {
        matches!(self, Self::Status { code, .. } if *code == wanted)
    }

    /// Whether the token has expired. etcd's Lock service says so with the code `Unknown`.
    pub(super) fn is_token_rejected(&self) -> bool {
        matches!(self, Self::Status { message, .. } if says_token_rejected(message))
    }

    /// Whether a new connection is needed before the next call.
    pub(crate) fn is_connection_lost(&self) -> bool {
        matches!(self, Self::NotConnected(_) | Self::Connection(_))
    }

    /// Whether another member may succeed where this one has failed.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.is_connection_lost() || *self == Self::Timeout || self.has_code(Code::Unavailable)
    }

    pub(crate) fn is_from_learner(&self) -> bool {
        matches!(self, Self::Status { message, .. } if message.ends_with("not supported for learner"))
    }

    /// Whether the call has no effect, and never will. Servers return these codes only for requests that they
    /// have not proposed, or have refused to apply.
    pub(crate) fn has_no_effect(&self) -> bool {
        const REFUSALS: [Code; 8] = [
            Code::InvalidArgument,
            Code::FailedPrecondition,
            Code::NotFound,
            Code::OutOfRange,
            Code::ResourceExhausted,
            Code::Unimplemented,
            Code::PermissionDenied,
            Code::Unauthenticated,
        ];
        matches!(self, Self::NotConnected(_))
            || matches!(self, Self::Status { message, .. } if message == "etcdserver: too many requests")
            || REFUSALS.iter().any(|code| self.has_code(*code))
    }
}

pub(super) fn says_token_rejected(message: &str) -> bool {
    message.ends_with("invalid auth token") || message.ends_with("revision of auth store is old")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unsent_and_refused_calls_have_no_effect() {
        let status = |code| CallError::Status { code, message: "m".into() };
        for code in [Code::ResourceExhausted, Code::InvalidArgument, Code::FailedPrecondition] {
            assert!(status(code).has_no_effect(), "{code:?}");
        }
        for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Unknown, Code::Internal] {
            assert!(!status(code).has_no_effect(), "{code:?}");
        }
        assert!(CallError::NotConnected("refused".into()).has_no_effect());
        assert!(!CallError::Connection("reset".into()).has_no_effect());
        assert!(!CallError::InvalidResponse("cut".into()).has_no_effect());
    }
}
