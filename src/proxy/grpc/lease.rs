//! The proxy's `LeaseKeepAlive` service. Renewals are forwarded to the cluster without delay. No
//! response is reused, because the lease may have been revoked since.

use std::collections::HashMap;

use castd_client::Client;
use castd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures_util::stream::{self, Stream, StreamExt};
use tonic::{Status, Streaming};

/// The maximum number of renewal requests in a batch. Requests that arrive together from one client
/// form a batch, which is sent to a member on a single stream.
const BATCH_MAX: usize = 256;
/// The maximum number of batches in flight per client stream.
const BATCHES_MAX: usize = 128;

type Answer = Result<LeaseKeepAliveResponse, Status>;

/// Serves a client's `LeaseKeepAlive` stream. The responses are in the order of the requests.
pub(super) fn keep_alive(
    client: Client,
    requests: Streaming<LeaseKeepAliveRequest>,
) -> impl Stream<Item = Answer> + Send {
    let batches = requests.ready_chunks(BATCH_MAX).map(move |batch| answer(client.clone(), batch));
    batches.buffered(BATCHES_MAX).flat_map(stream::iter)
}

/// Returns one answer for each request in `batch`. An error ends the client's stream.
async fn answer(client: Client, batch: Vec<Result<LeaseKeepAliveRequest, Status>>) -> Vec<Answer> {
    let mut missing = Vec::from_iter(batch.iter().flatten().map(|request| request.id));
    missing.sort_unstable();
    missing.dedup();
    let mut responses = HashMap::new();
    let mut failure = Status::internal("castd: a member has not answered a renewal");
    // A member's stream may fail after only some of its responses. Retry the other leases, until an
    // attempt renews none of them.
    while !missing.is_empty() {
        match client.keep_alive_many(&missing).await {
            Ok(renewed) => responses.extend(renewed.into_iter().map(|it| (it.id, it))),
            Err(status) => failure = status,
        }
        if missing.extract_if(.., |id| responses.contains_key(id)).count() == 0 {
            break;
        }
    }
    let answer_for = |id: i64| responses.get(&id).copied().ok_or_else(|| failure.clone());
    batch.into_iter().map(|request| answer_for(request?.id)).collect()
}
