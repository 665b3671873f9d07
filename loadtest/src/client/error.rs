//! Errors of calls. Reports count them by their text.

use tonic::{Code, Status};

/// A broken promise of etcd's API. No threshold allows it. The text follows the number of cases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("events missing")]
    EventMissing,
    #[error("events duplicated")]
    EventDuplicated,
    /// An event has a lower revision than an earlier event.
    #[error("events out of order")]
    EventOutOfOrder,
    /// A response continues a revision although the response before was not a fragment.
    #[error("revisions split")]
    RevisionSplit,
    /// No write of this run explains an event.
    #[error("events unexpected")]
    EventUnexpected,
    /// An event differs from the response to its write.
    #[error("events with a wrong key or revision")]
    EventFalsified,
    /// A progress notification has already covered the event's revision.
    #[error("events behind a progress notification")]
    EventBehindProgress,
    #[error("responses that lack an acknowledged write")]
    WriteLost,
    /// A read, an event or its `prev_kv` has a value that was never put into its key.
    #[error("wrong values")]
    ValueWrong,
    #[error("leases lost before their TTL")]
    LeaseLost,
    #[error("locks with two holders")]
    LockShared,
}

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
    /// The server has reset the stream, and kept the connection.
    #[error("connection: {0}")]
    Reset(String),
    /// The server has not begun the call, because it closes the connection or has too many streams.
    #[error("connection: {0}")]
    Unprocessed(String),
    #[error("{0}")]
    Violation(#[from] Violation),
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

    /// Whether the token has expired. A canceled watch has only the text.
    pub(super) fn is_token_rejected(&self) -> bool {
        matches!(self, Self::Status { message, .. } if says_token_rejected(message))
    }

    /// Whether a new connection is needed before the next call.
    pub(crate) fn is_connection_lost(&self) -> bool {
        matches!(self, Self::Connection(_) | Self::Reset(_)) || self.is_unsent()
    }

    /// Whether the call has not reached a member.
    pub(super) fn is_unsent(&self) -> bool {
        matches!(self, Self::NotConnected(_) | Self::Unprocessed(_))
    }

    /// Whether only the stream has ended, so that a new stream can replace it at once.
    /// nginx resets a stream after a minute without requests.
    pub(super) fn is_stream_ended(&self) -> bool {
        matches!(self, Self::Reset(_) | Self::Unprocessed(_))
    }

    /// Whether another member may succeed where this one has failed.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.is_connection_lost() || *self == Self::Timeout || self.has_code(Code::Unavailable)
    }

    pub(super) fn is_auth_disabled(&self) -> bool {
        matches!(self, Self::Status { message, .. } if message.ends_with("authentication is not enabled"))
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
        self.is_unsent()
            || matches!(self, Self::Status { message, .. } if message == "etcdserver: too many requests")
            || REFUSALS.iter().any(|code| self.has_code(*code))
    }
}

pub(super) fn says_token_rejected(message: &str) -> bool {
    message.ends_with("invalid auth token") || message.ends_with("revision of auth store is old")
}

impl From<h2::Error> for CallError {
    fn from(error: h2::Error) -> Self {
        let is_graceful = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
        let is_refused = error.reason() == Some(h2::Reason::REFUSED_STREAM);
        if error.is_remote() && (is_graceful || is_refused) {
            Self::Unprocessed(error.to_string())
        } else if error.is_remote() && error.is_reset() {
            Self::Reset(error.to_string())
        } else {
            Self::Connection(error.to_string())
        }
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        // etcd's gRPC proxy and its Lock service replace the code of each error with `Unknown`.
        let code = match (status.code(), castd_proto::Error::from_text(&message)) {
            (Code::Unknown, Some(error)) => Code::from(error.code() as i32),
            (code, _) => code,
        };
        Self::Status { code, message }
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
