//! Conversion between the services' errors and gRPC statuses.

use castd_common::go::with_go_text;
use tonic::{Code, Status};

use crate::services::ServiceError;

impl From<ServiceError> for Status {
    fn from(error: ServiceError) -> Self {
        Self::new(Code::from_i32(error.code()), error.to_string())
    }
}

/// Converts the errors that tonic reports while it reads a stream of requests.
impl From<Status> for ServiceError {
    fn from(status: Status) -> Self {
        let status = with_go_text(status);
        Self::Other(status.code() as i32, status.message().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use castd_storage::Error;

    use super::*;

    #[test]
    fn status_has_code_and_text_of_error() {
        for error in Error::ALL {
            let status = Status::from(ServiceError::from(*error));
            assert_eq!(status.code() as i32, error.code() as i32);
            assert_eq!(status.message(), error.to_string());
        }
        let status = Status::from(ServiceError::from(Error::Compacted));
        assert_eq!(status.code(), Code::OutOfRange);
        assert_eq!(status.message(), "etcdserver: mvcc: required revision has been compacted");
    }

    #[test]
    fn message_that_is_too_long_has_status_of_grpc_go() {
        let tonic = "Error, decoded message length too large: found 7 bytes, the limit is: 5 bytes";
        let status = Status::from(ServiceError::from(Status::out_of_range(tonic)));
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(status.message(), "grpc: received message larger than max (7 vs. 5)");
        let other = with_go_text(Status::out_of_range("else"));
        assert_eq!((other.code(), other.message()), (Code::OutOfRange, "else"));
    }
}
