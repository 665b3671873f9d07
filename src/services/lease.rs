//! The Lease service.

use castd_actors::Outcome;
use castd_actors::quota::LEASE_COST_BYTES;
use castd_actors::summary::Detail;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use futures::stream::{self, StreamExt};

use super::kv::unexpected_outcome;
use super::{Call, Requests, Responses, ServiceError, ServiceResult, validate};
use crate::metrics::RequestKind;

pub(crate) async fn grant(
    call: Call,
    mut request: LeaseGrantRequest,
) -> ServiceResult<LeaseGrantResponse> {
    call.check_quota(LEASE_COST_BYTES).await?;
    validate::lease_ttl(request.ttl)?;
    if request.id == 0 {
        request.id = call.services.lease_ids.next();
    }
    call.record.describe(Detail::Lease { id: request.id }.into());
    let applied = call.propose(RequestKind::LeaseGrant, Op::LeaseGrant(request)).await?;
    let Outcome::LeaseGrant(mut response) = applied.outcome else {
        return Err(unexpected_outcome());
    };
    call.services.actors.name_lease_holder(response.id, call.record.client_name().into()).await;
    response.header = call.header(applied.revision);
    Ok(response.into())
}

pub(crate) async fn revoke(
    call: Call,
    request: LeaseRevokeRequest,
) -> ServiceResult<LeaseRevokeResponse> {
    call.record.describe(Detail::Lease { id: request.id }.into());
    let applied = call.propose(RequestKind::LeaseRevoke, Op::LeaseRevoke(request)).await?;
    let Outcome::LeaseRevoke(mut response) = applied.outcome else {
        return Err(unexpected_outcome());
    };
    response.header = call.header(applied.revision);
    Ok(response.into())
}

/// Answers each request in turn. The first error ends the stream.
pub(crate) async fn keep_alive(
    call: Call,
    requests: Requests<LeaseKeepAliveRequest>,
) -> Result<Responses<LeaseKeepAliveResponse>, ServiceError> {
    let responses = stream::unfold(Some((call, requests)), |state| async {
        let (call, mut requests) = state?;
        let result = match requests.next().await? {
            Ok(request) => renew(&call, request).await,
            Err(error) => {
                let failures = &call.services.metrics.services.stream_failures;
                failures.with_label_values(&["receive", "lease-keepalive"]).inc();
                Err(error)
            }
        };
        let state = result.is_ok().then_some((call, requests));
        Some((result, state))
    });
    Ok(responses.boxed())
}

async fn renew(
    call: &Call,
    request: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, ServiceError> {
    // Taken before the renewal, so that the header never names a revision at which the lease was
    // already revoked.
    let header = call.current_header();
    call.require_user().await?;
    let access = call.access().await?;
    let ttl = call.services.actors.lease_keep_alive(request.id, &access).await?;
    Ok(LeaseKeepAliveResponse { header, id: request.id, ttl })
}

pub(crate) async fn time_to_live(
    call: Call,
    request: LeaseTimeToLiveRequest,
) -> ServiceResult<LeaseTimeToLiveResponse> {
    let access = call.access().await?;
    let lease = call.services.actors.lease_time_to_live(request.id, request.keys, &access).await?;
    let header = call.current_header();
    let id = request.id;
    let response = match lease {
        Some(lease) => LeaseTimeToLiveResponse {
            header,
            id,
            ttl: lease.ttl_s,
            granted_ttl: lease.granted_ttl_s,
            keys: lease.keys,
        },
        None => {
            LeaseTimeToLiveResponse { header, id, ttl: -1, ..LeaseTimeToLiveResponse::default() }
        }
    };
    let keys = response.keys.len();
    call.reply(response, keys).await
}

pub(crate) async fn leases(
    call: Call,
    _request: LeaseLeasesRequest,
) -> ServiceResult<LeaseLeasesResponse> {
    let access = call.access().await?;
    let ids = call.services.actors.leases(&access).await?;
    let leases: Vec<LeaseStatus> = ids.into_iter().map(|id| LeaseStatus { id }).collect();
    let count = leases.len();
    call.reply(LeaseLeasesResponse { header: call.current_header(), leases }, count).await
}
