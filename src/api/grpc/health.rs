//! gRPC's standard health service, `grpc.health.v1`. Only the empty service name, which stands for
//! the whole server, is known.

use std::collections::BTreeMap;

use castd_storage::Code;
use futures_util::{StreamExt, stream};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::services::{Call, Responses, ServiceError, ServiceResult};

/// The response of the `List` method, defined here because tonic-health lacks it. The request of
/// `List` has no fields, so `()` stands for it.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct HealthListResponse {
    #[prost(btree_map = "string, message", tag = "1")]
    statuses: BTreeMap<String, HealthCheckResponse>,
}

fn status_of(service: &str) -> Option<ServingStatus> {
    service.is_empty().then_some(ServingStatus::Serving)
}

pub(super) async fn check(
    _call: Call,
    request: HealthCheckRequest,
) -> ServiceResult<HealthCheckResponse> {
    match status_of(&request.service) {
        Some(status) => Ok(HealthCheckResponse { status: status as i32 }.into()),
        None => Err(ServiceError::new(Code::NotFound, "unknown service")),
    }
}

/// Handles the health service's `List`. The only entry is the whole server, whose service name is
/// empty.
pub(super) async fn list(_call: Call, _request: ()) -> ServiceResult<HealthListResponse> {
    let serving = HealthCheckResponse { status: ServingStatus::Serving as i32 };
    Ok(HealthListResponse { statuses: BTreeMap::from([(String::new(), serving)]) }.into())
}

/// Handles the health service's `Watch`: sends the serving status once, and keeps the stream open.
/// No update is ever needed, because only a shutdown changes the status, and a shutdown ends the
/// stream.
pub(super) async fn watch(
    _call: Call,
    request: HealthCheckRequest,
) -> Result<Responses<HealthCheckResponse>, ServiceError> {
    let status = status_of(&request.service).unwrap_or(ServingStatus::ServiceUnknown);
    let current = stream::iter([Ok(HealthCheckResponse { status: status as i32 })]);
    Ok(current.chain(stream::pending()).boxed())
}
