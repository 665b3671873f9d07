//! Errors of requests.

use castd_actors::{Code, Error};

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ServiceError {
    /// One of etcd's errors, whose texts clients match on.
    #[error(transparent)]
    Etcd(#[from] Error),
    /// The number of a gRPC status code, and a text that is not in etcd's table.
    #[error("{1}")]
    Other(i32, String),
}

impl ServiceError {
    pub(crate) fn new(code: Code, text: impl Into<String>) -> Self {
        Self::Other(code as i32, text.into())
    }

    /// Wraps a temporary failure of a login. The text differs from etcd's error texts, because Go's
    /// client cancels a watch permanently on any of them.
    pub(crate) fn retry_login(cause: Error) -> Self {
        Self::new(Code::Unavailable, format!("castd: try to log in again: {cause}"))
    }

    /// The number of the gRPC status code.
    pub(crate) fn code(&self) -> i32 {
        match self {
            Self::Etcd(error) => error.code() as i32,
            Self::Other(code, _) => *code,
        }
    }
}
