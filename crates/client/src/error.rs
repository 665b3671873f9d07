//! Why a call has failed.

use castd_proto::Error as EtcdError;
use tonic::{Code, Status};

use crate::status::{etcd_error, in_doubt, mark_in_doubt};
use crate::{ConnectError, connect_error, is_connection_lost};

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

macro_rules! error_enum {
    ($($name:ident, $code:ident, $text:literal;)*) => {
        /// Why a call has failed. The client's own errors come first. Each error of etcd follows, with its text.
        ///
        /// ```no_run
        /// # use castd_client::Error;
        /// # async fn example(client: castd_client::Client) {
        /// match client.put("greeting", "hello").await {
        ///     Ok(_) => println!("written"),
        ///     Err(Error::PermissionDenied) => println!("not allowed"),
        ///     Err(error) if error.may_have_been_applied() => println!("perhaps written: {error}"),
        ///     Err(error) => println!("not written: {error}"),
        /// }
        /// # }
        /// ```
        #[derive(Clone, Debug, thiserror::Error)]
        #[non_exhaustive]
        pub enum Error {
            /// An endpoint, a file or an argument is invalid. Nothing was sent.
            #[error("{0}")]
            InvalidInput(String),
            /// No endpoint could be reached. Nothing was sent.
            #[error(transparent)]
            Connect(#[from] ConnectError),
            /// The connection or the server behind it has failed before the response.
            #[error("{0}")]
            Unavailable(String),
            /// The client's timeout has passed.
            #[error("no response within the client's timeout")]
            ClientTimeout,
            /// A write has failed for this reason. It may have been applied, or may still be applied later.
            #[error("the write may or may not have been applied: {0}")]
            UnknownOutcome(Box<Error>),
            /// Other clients kept changing the keys of an update until the timeout. Nothing was written.
            #[error("other clients kept changing the keys until the timeout")]
            Conflict,
            /// A [condition](crate::Transaction::when) of a transaction does not hold. Nothing was written.
            #[error("a condition of the transaction does not hold")]
            ConditionFailed,
            /// A key or a value was read as text, and is not UTF-8.
            #[error("a key or a value is no text: {0}")]
            NotText(#[from] std::str::Utf8Error),
            /// The session was closed, or its lease may have ended.
            #[error("the session has expired or was closed")]
            SessionLost,
            /// The key of a lock or of a candidate was deleted.
            #[error("the key of the lock or of the candidate was deleted")]
            KeyDeleted,
            /// An error of the v2 API.
            #[cfg(feature = "v2")]
            #[error(transparent)]
            V2(#[from] crate::v2::ApiError),
            /// Any other error of the server or of gRPC.
            #[error("{:?}: {}", .0.code(), .0.message())]
            Status(Status),
            $(#[doc = concat!("`", $text, "`")] #[error($text)] $name,)*
        }

        impl From<EtcdError> for Error {
            fn from(error: EtcdError) -> Self {
                match error {
                    $(EtcdError::$name => Self::$name,)*
                }
            }
        }

        impl From<Error> for Status {
            fn from(error: Error) -> Self {
                let text = error.to_string();
                let code = match error {
                    Error::Connect(error) => return error.into(),
                    Error::Status(status) => return status,
                    Error::UnknownOutcome(cause) => return mark_in_doubt((*cause).into()),
                    Error::ClientTimeout => return Error::NeverProposed.into(),
                    Error::InvalidInput(_) | Error::NotText(_) => Code::InvalidArgument,
                    Error::Unavailable(_) => Code::Unavailable,
                    Error::Conflict
                    | Error::ConditionFailed
                    | Error::SessionLost
                    | Error::KeyDeleted => Code::Aborted,
                    #[cfg(feature = "v2")]
                    Error::V2(_) => Code::Unknown,
                    $(Error::$name => Code::from(castd_proto::Code::$code as i32),)*
                };
                Self::new(code, text)
            }
        }
    };
}

castd_proto::with_error_table!(error_enum);

impl Error {
    /// Whether the write that returned this error may have changed the store, or may still change it.
    ///
    /// That includes [`NoSpace`](Self::NoSpace): etcd applies the write that exceeds its quota.
    pub fn may_have_been_applied(&self) -> bool {
        matches!(self, Self::UnknownOutcome(_) | Self::NoSpace)
    }

    /// Marks the error of a write as an unknown outcome, unless the write was certainly refused.
    pub(crate) fn of_write(self) -> Self {
        if self.leaves_doubt() { Self::UnknownOutcome(Box::new(self)) } else { self }
    }

    /// Whether a write with this error must be marked as an unknown outcome.
    pub(crate) fn leaves_doubt(&self) -> bool {
        self.is_interruption() || self.is_unexplained()
    }

    /// The cause of an unknown outcome, or else the error itself.
    pub(crate) fn into_cause(self) -> Self {
        match self {
            Self::UnknownOutcome(cause) => *cause,
            error => error,
        }
    }

    /// Whether the same request may succeed soon. False for an unknown outcome.
    pub(crate) fn is_temporary(&self) -> bool {
        // Proxies and servers that stop have many texts for these codes.
        if let Self::Status(status) = self {
            return matches!(
                status.code(),
                Code::Unknown | Code::Internal | Code::DeadlineExceeded
            );
        }
        self.is_interruption()
            || matches!(
                self,
                Self::Connect(_)
                    | Self::NoLeader
                    | Self::NotSupportedForLearner
                    | Self::TooManyRequests
                    | Self::AuthOldRevision
                    | Self::Quarantined
                    | Self::AwaitsMajority
            )
    }

    /// Whether a server may have begun the request, and has not told its result.
    fn is_interruption(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_)
                | Self::ClientTimeout
                | Self::Stopped
                | Self::Canceled
                | Self::LeaderChanged
                | Self::Timeout
                | Self::TimeoutLeaderFailed
                | Self::TimeoutConnectionLost
                | Self::TimeoutWaitAppliedIndex
                | Self::DeadlineExceeded
                // Go's text for any deadline, also for that of a proxy.
                | Self::NeverProposed
        )
    }

    /// Whether an error is not in etcd's table, and its code is not that of a refusal.
    fn is_unexplained(&self) -> bool {
        let Self::Status(status) = self else { return false };
        // A response that is too large has the code `OutOfRange`.
        !matches!(
            status.code(),
            Code::InvalidArgument
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::Unimplemented
        )
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if let Some(original) = in_doubt(&status) {
            return Self::UnknownOutcome(Box::new(original.clone().into()));
        }
        if let Some(error) = connect_error(&status) {
            return Self::Connect(error.clone());
        }
        if let Some(error) = etcd_error(&status) {
            return error.into();
        }
        if is_too_large(&status) {
            return Self::RequestTooLarge;
        }
        if is_connection_lost(&status) || status.code() == Code::Cancelled {
            return Self::Unavailable(status.message().to_owned());
        }
        Self::Status(status)
    }
}

/// Whether gRPC has refused a request for its size, before etcd could do so.
fn is_too_large(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().contains("message larger than max")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_error(status: Status) -> Error {
        Error::from(status).of_write()
    }

    #[test]
    fn errors_of_etcd_keep_their_text_and_code() {
        for error in EtcdError::ALL {
            let status = Status::from(Error::from(Status::unknown(error.to_string())));
            assert_eq!(status.message(), error.to_string());
            assert_eq!(status.code() as i32, error.code() as i32);
        }
    }

    #[test]
    fn write_with_unknown_outcome_is_not_repeated() {
        let in_doubt = [
            Status::unavailable("etcdserver: request timed out"),
            Status::unavailable("etcdserver: server stopped"),
            Status::unknown("context deadline exceeded"),
            Status::unavailable("the connection was lost"),
            Status::internal("a new error"),
            Status::out_of_range("Error, decoded message length too large"),
            Status::resource_exhausted("etcdserver: mvcc: database space exceeded"),
        ];
        for error in in_doubt.map(write_error) {
            assert!(error.may_have_been_applied() && !error.is_temporary(), "{error:?}");
            assert!(Error::from(Status::from(error)).may_have_been_applied());
        }
    }

    #[test]
    fn refused_write_was_not_applied() {
        let refused = [
            Status::unavailable("etcdserver: no leader"),
            Status::unknown("etcdserver: too many requests"),
            Status::unknown("etcdserver: permission denied"),
            Status::resource_exhausted("grpc: received message larger than max (9 vs. 5)"),
        ];
        for error in refused.map(write_error) {
            assert!(!error.may_have_been_applied(), "{error:?}");
        }
    }
}
