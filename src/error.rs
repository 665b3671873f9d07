//! Errors of requests.

use castd_storage::{Code, Error};

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ServiceError {
    /// One of etcd's errors. Clients recognize these errors by their exact text.
    #[error(transparent)]
    Etcd(#[from] Error),
    /// An error that etcd does not define: a numeric gRPC status code, and a message.
    #[error("{1}")]
    Other(i32, String),
}

impl ServiceError {
    pub(crate) fn new(code: Code, text: impl Into<String>) -> Self {
        Self::Other(code as i32, text.into())
    }

    /// Wraps a temporary login failure in an `Unavailable` error, so that the client retries. The
    /// message must not equal any of etcd's error messages. When etcd's Go client recognizes such a
    /// message, it cancels a watch permanently.
    pub(crate) fn retry_login(cause: Error) -> Self {
        Self::new(Code::Unavailable, format!("castd: try to log in again: {cause}"))
    }

    /// The numeric gRPC status code.
    pub(crate) fn code(&self) -> i32 {
        match self {
            Self::Etcd(error) => error.code() as i32,
            Self::Other(code, _) => *code,
        }
    }
}
