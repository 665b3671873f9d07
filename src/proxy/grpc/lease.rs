//! The proxy's `LeaseKeepAlive` service. Renewals are forwarded to the cluster without delay. No
//! response is reused, because the lease may have been revoked since.

use std::collections::HashMap;
use std::sync::Arc;

use castd_client::Client;
use castd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures_util::stream::{self, BoxStream, StreamExt};
use tonic::{Status, Streaming};

use super::caller::Caller;

/// The maximum number of renewal requests in a batch. Requests that arrive together from one client
/// form a batch, which is sent to a member on a single stream.
const BATCH_MAX: usize = 256;
/// The maximum number of batches in flight per client stream.
const BATCHES_MAX: usize = 128;

type Answer = Result<LeaseKeepAliveResponse, Status>;

pub(super) struct Leases {
    client: Client,
}

impl Leases {
    pub(super) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self { client })
    }

    /// Serves a client's `LeaseKeepAlive` stream. The responses are in the same order as the
    /// requests.
    pub(super) fn keep_alive(
        self: Arc<Self>,
        caller: Caller,
        requests: Streaming<LeaseKeepAliveRequest>,
    ) -> BoxStream<'static, Answer> {
        let renew = move |batch| Arc::clone(&self).answer(caller.clone(), batch);
        requests
            .ready_chunks(BATCH_MAX)
            .map(renew)
            .buffered(BATCHES_MAX)
            .flat_map(stream::iter)
            .boxed()
    }

    /// Returns one answer for each request in `batch`, in the same order. An answer that is an
    /// error ends the client's stream.
    async fn answer(
        self: Arc<Self>,
        caller: Caller,
        batch: Vec<Result<LeaseKeepAliveRequest, Status>>,
    ) -> Vec<Answer> {
        // The response for each lease id in the batch; `None` while the response is missing.
        let mut responses = HashMap::new();
        let mut missing = Vec::new();
        for id in batch.iter().flatten().map(|request| request.id) {
            if responses.insert(id, None).is_none() {
                missing.push(id);
            }
        }
        // The error for the leases that are still without a response at the end.
        let mut failure = Status::internal("castd: a member has not answered a renewal");
        // A member's stream may fail after only some of its responses. Retry the other leases,
        // until an attempt renews none of them.
        while !missing.is_empty() {
            let missing_before = missing.len();
            match caller.client(&self.client).keep_alive_many(&missing).await {
                Ok(renewed) => {
                    for response in renewed {
                        responses.insert(response.id, Some(response));
                    }
                }
                Err(status) => failure = status,
            }
            missing.retain(|id| responses[id].is_none());
            if missing.len() == missing_before {
                break;
            }
        }
        let answer_for = |id: i64| responses[&id].ok_or_else(|| failure.clone());
        batch.into_iter().map(|request| answer_for(request?.id)).collect()
    }
}
