//! Converts gRPC errors to JSON bodies and HTTP status codes.

use castd_actors::EtcdVersion;
use http::StatusCode;
use serde::Serialize;
use tonic::{Code, Status};

use crate::services::Services;

/// Selects the fields of a JSON error. Clients expect different fields depending on the cluster
/// version.
#[derive(Clone, Copy, Debug)]
pub(super) struct ErrorFormat {
    /// Whether to add the error fields that etcd sent before version 3.6.
    has_legacy_fields: bool,
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    #[serde(flatten)]
    legacy: Option<LegacyFields<'a>>,
    code: i32,
    message: &'a str,
}

/// The extra fields of an error in etcd before version 3.6.
#[derive(Serialize)]
#[serde(untagged)]
enum LegacyFields<'a> {
    Unary { error: &'a str },
    Stream { grpc_code: i32, http_code: u16, http_status: &'a str },
}

impl ErrorFormat {
    /// Chooses the error format that matches the current cluster version.
    pub(super) fn of(services: &Services) -> Self {
        let version = services.actors.view().cluster().minor_version();
        Self { has_legacy_fields: version.is_some_and(|version| version < EtcdVersion::V3_6) }
    }

    /// Encodes the error of a unary call as JSON.
    pub(super) fn unary(self, status: &Status) -> Vec<u8> {
        self.encode(status, LegacyFields::Unary { error: status.message() })
    }

    /// Encodes the error that ends a stream, as `{"error":{...}}`.
    pub(super) fn stream(self, status: &Status) -> Vec<u8> {
        let http = http_status(status.code());
        let legacy = LegacyFields::Stream {
            grpc_code: status.code().into(),
            http_code: http.as_u16(),
            http_status: http.canonical_reason().unwrap_or_default(),
        };
        [br#"{"error":"#, &self.encode(status, legacy)[..], b"}"].concat()
    }

    /// Encodes `status` as a JSON object. Includes `legacy` only if the cluster version is below
    /// 3.6.
    fn encode(self, status: &Status, legacy: LegacyFields<'_>) -> Vec<u8> {
        let legacy = self.has_legacy_fields.then_some(legacy);
        let body = ErrorBody { legacy, code: status.code().into(), message: status.message() };
        serde_json::to_vec(&body).expect("numbers and strings can be written")
    }
}

/// The HTTP status code of a gRPC status code, as in grpc-gateway.
pub(super) fn http_status(code: Code) -> StatusCode {
    let number = match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    StatusCode::from_u16(number).expect("all are valid")
}
