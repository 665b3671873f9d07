//! Converts gRPC errors to JSON bodies and HTTP status codes.

use castd_storage::EtcdVersion;
use http::StatusCode;
use serde::Serialize;
use tonic::{Code, Status};

use crate::services::Services;

/// Selects the fields of a unary error. Clients expect different fields depending on the cluster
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
        let legacy = LegacyFields::Unary { error: status.message() };
        encode(status, self.has_legacy_fields.then_some(legacy))
    }
}

/// Encodes the error that ends a stream, as `{"error":{...}}`. It has etcd 3.5's fields at any
/// cluster version, because APISIX stops watching without them.
pub(super) fn stream_error(status: &Status) -> Vec<u8> {
    let http = http_status(status.code());
    let legacy = LegacyFields::Stream {
        grpc_code: status.code().into(),
        http_code: http.as_u16(),
        http_status: http.canonical_reason().unwrap_or_default(),
    };
    [br#"{"error":"#, &encode(status, Some(legacy))[..], b"}"].concat()
}

fn encode(status: &Status, legacy: Option<LegacyFields<'_>>) -> Vec<u8> {
    let body = ErrorBody { legacy, code: status.code().into(), message: status.message() };
    serde_json::to_vec(&body).expect("numbers and strings can be written")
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
