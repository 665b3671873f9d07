//! The Lease service.

use std::collections::VecDeque;
use std::task::{Poll, ready};

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use castd_storage::mvcc::Outcome;
use castd_storage::quota::LEASE_COST_BYTES;
use castd_storage::summary::Detail;
use futures_util::future::ready;
use futures_util::stream::{self, Stream, StreamExt};
use futures_util::{FutureExt, TryFutureExt};

use super::kv::unexpected_outcome;
use super::{Call, Requests, Responses, ServiceError, ServiceResult, validate};
use crate::limits::Demand;
use crate::metrics::RequestKind;

pub(crate) async fn grant(
    call: Call,
    mut request: LeaseGrantRequest,
) -> ServiceResult<LeaseGrantResponse> {
    call.check_limits(Demand::Write { bytes: 0 }).await?;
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
    // Record which client was granted the lease, for reports of the leases per client.
    let client = call.record.client_name().into();
    call.services.actors.lease_manager().name_lease_holder(response.id, client).await;
    response.header = call.header(applied.revision, applied.term);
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
    response.header = call.header(applied.revision, applied.term);
    Ok(response.into())
}

/// Serves a stream of keep-alives. Each request is sent to the LeaseManager without waiting for the
/// responses to earlier requests. Responses are in the order of the requests. The first error ends
/// the stream.
pub(crate) async fn keep_alive(
    call: Call,
    requests: Requests<LeaseKeepAliveRequest>,
) -> Result<Responses<LeaseKeepAliveResponse>, ServiceError> {
    let actors = call.services.actors.clone();
    // Yields the future of a response for each request. The state becomes `None` after an error,
    // which ends the stream.
    let renewals = stream::unfold(Some((call, requests)), |state| async {
        let (call, mut requests) = state?;
        let renewal = match requests.next().await? {
            Ok(request) => send_keep_alive(&call, request).await,
            Err(error) => {
                let failures = &call.services.metrics.services.stream_failures;
                failures.with_label_values(&["receive", "lease-keepalive"]).inc();
                Err(error)
            }
        };
        let next_state = renewal.is_ok().then_some((call, requests));
        // `renewal` is a `Result` of a future. Turn it into a future of a `Result`.
        let response = ready(renewal).try_flatten();
        Some((response, next_state))
    });
    let in_flight_max = move || actors.lease_manager().stream_keep_alives_max();
    Ok(read_ahead(renewals.boxed(), in_flight_max).boxed())
}

/// Sends a keep-alive to the LeaseManager, and returns the future of its response.
async fn send_keep_alive(
    call: &Call,
    request: LeaseKeepAliveRequest,
) -> Result<
    impl Future<Output = Result<LeaseKeepAliveResponse, ServiceError>> + Unpin + use<>,
    ServiceError,
> {
    // The header is built before the lease is renewed. A header built afterwards could name a
    // revision at which the lease has already been revoked.
    let header = call.current_header();
    call.require_user().await?;
    let access = call.access().await?;
    let answer = call.services.actors.lease_manager().send_keep_alive(request.id, &access).await?;
    Ok(answer.map_ok(move |ttl| LeaseKeepAliveResponse { header, id: request.id, ttl }).err_into())
}

/// Yields the outputs of `futures` in order. While the oldest future is pending, keeps taking
/// further futures from the stream, until it holds `limit()` futures. Unlike
/// [`StreamExt::buffered`], it polls only the oldest future, and its limit may change.
fn read_ahead<F: Future + Unpin>(
    futures: impl Stream<Item = F> + Unpin,
    limit: impl Fn() -> usize,
) -> impl Stream<Item = F::Output> {
    let mut futures = futures.fuse();
    let mut queue = VecDeque::<F>::new();
    stream::poll_fn(move |context| {
        loop {
            // Outputs come first. Reading can use up tokio's budget for the task, and the oldest
            // future then stays pending for as long as there is more to read.
            if let Some(oldest) = queue.front_mut() {
                if let Poll::Ready(output) = oldest.poll_unpin(context) {
                    queue.pop_front();
                    return Poll::Ready(Some(output));
                }
                if queue.len() >= limit() {
                    return Poll::Pending;
                }
            } else {
                // An idle stream must not keep the memory of its largest burst.
                queue.shrink_to(1);
            }
            match ready!(futures.poll_next_unpin(context)) {
                Some(future) => queue.push_back(future),
                None if queue.is_empty() => return Poll::Ready(None),
                None => return Poll::Pending,
            }
        }
    })
}

pub(crate) async fn time_to_live(
    call: Call,
    request: LeaseTimeToLiveRequest,
) -> ServiceResult<LeaseTimeToLiveResponse> {
    call.check_limits(Demand::Read).await?;
    let access = call.access().await?;
    let header = call.current_header();
    let lease = call
        .services
        .actors
        .lease_manager()
        .lease_time_to_live(request.id, request.keys, &access)
        .await?;
    let id = request.id;
    let response = match lease {
        Some(lease) => LeaseTimeToLiveResponse {
            header,
            id,
            ttl: lease.ttl_s,
            granted_ttl: lease.granted_ttl_s,
            keys: lease.keys,
        },
        // As in etcd, a TTL of -1 means that the lease does not exist.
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
    call.check_limits(Demand::Read).await?;
    let access = call.access().await?;
    let header = call.current_header();
    let ids = call.services.actors.lease_manager().leases(&access).await?;
    let leases: Vec<LeaseStatus> = ids.into_iter().map(|id| LeaseStatus { id }).collect();
    let count = leases.len();
    call.reply(LeaseLeasesResponse { header, leases }, count).await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn read_ahead_is_bounded_and_keeps_the_order() {
        let (mut senders, receivers): (Vec<_>, Vec<_>) = (0..5).map(|_| oneshot::channel()).unzip();
        let taken = AtomicUsize::new(0);
        let futures = stream::iter(receivers).inspect(|_| _ = taken.fetch_add(1, Relaxed));
        let mut outputs = read_ahead(futures, || 3);
        let first = senders.remove(0);
        for (sender, number) in senders.into_iter().zip(1..) {
            sender.send(number).unwrap();
        }
        assert!(outputs.next().now_or_never().is_none(), "the first output is missing");
        assert_eq!(taken.load(Relaxed), 3);
        first.send(0).unwrap();
        let outputs: Vec<i32> = outputs.map(Result::unwrap).collect().now_or_never().unwrap();
        assert_eq!(outputs, [0, 1, 2, 3, 4]);
    }

    #[tokio::test]
    async fn read_ahead_yields_outputs_while_input_is_plentiful() {
        let taken = AtomicUsize::new(0);
        let futures = stream::repeat(())
            .then(|()| tokio::task::consume_budget())
            .map(|()| tokio::spawn(ready(taken.fetch_add(1, Relaxed))));
        let mut outputs = read_ahead(futures.boxed(), || 8192);
        assert_eq!(outputs.next().await.unwrap().unwrap(), 0);
        assert!(taken.load(Relaxed) < 1000);
    }
}
