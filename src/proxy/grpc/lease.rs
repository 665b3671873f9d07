//! The proxy's `LeaseKeepAlive` service. Renewals are forwarded to the cluster without delay, and
//! each response is reused for a short time. So even if many clients renew the same lease, the
//! cluster receives only a few renewals.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_client::Client;
use castd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use tonic::{Status, Streaming};

use super::caller::Caller;

/// The lease's TTL divided by this number is how long a response may be reused for later renewals
/// of the same lease.
const REUSE_TTL_DIVISOR: u32 = 10;
/// The longest time for which a response is reused. It is short because a client may revoke the
/// lease directly at a member, which the proxy does not notice.
const REUSE_TIME_MAX: Duration = Duration::from_secs(1);

/// Limit on the responses that are stored for reuse. When it is exceeded, all are dropped.
const RENEWALS_MAX: usize = 10_000;

/// The maximum number of renewal requests in a batch. Requests that arrive together from one client
/// form a batch, which is sent to a member on a single stream.
const BATCH_MAX: usize = 256;
/// The maximum number of batches in flight per client stream.
const BATCHES_MAX: usize = 128;

type Answer = Result<LeaseKeepAliveResponse, Status>;

/// A renewal that a member has answered.
#[derive(Clone, Copy)]
struct Renewal {
    sent: Instant,
    response: LeaseKeepAliveResponse,
}

impl Renewal {
    /// Whether the response may still be reused.
    fn is_recent(&self) -> bool {
        let ttl = Duration::from_secs(self.response.ttl.max(0).unsigned_abs());
        let reuse_time = REUSE_TIME_MAX.min(ttl / REUSE_TTL_DIVISOR);
        self.sent.elapsed() < reuse_time
    }
}

pub(super) struct Leases {
    client: Client,
    /// For each caller and lease id, the latest renewal that a member has answered.
    renewals: Mutex<HashMap<(Caller, i64), Renewal>>,
}

impl Leases {
    pub(super) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self { client, renewals: Mutex::default() })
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

    /// Drops all stored responses. Called after a lease was revoked, so that no stored response
    /// reports the lease as alive.
    pub(super) fn forget(&self) {
        self.renewals.lock().clear();
    }

    /// Returns one answer for each request in `batch`, in the same order. Only leases without a
    /// recent response are renewed at a member. An answer that is an error ends the client's
    /// stream.
    async fn answer(
        self: Arc<Self>,
        caller: Caller,
        batch: Vec<Result<LeaseKeepAliveRequest, Status>>,
    ) -> Vec<Answer> {
        // The response for each lease id in the batch; `None` while the response is missing.
        let mut responses = HashMap::new();
        let mut missing = Vec::new();
        for id in batch.iter().flatten().map(|request| request.id) {
            if let Entry::Vacant(entry) = responses.entry(id) {
                let response = self.recent_response(&caller, id);
                if response.is_none() {
                    missing.push(id);
                }
                entry.insert(response);
            }
        }
        // The error for the leases that are still without a response at the end.
        let mut failure = Status::internal("castd: a member has not answered a renewal");
        // A member's stream may fail after only some of its responses. Retry the other leases,
        // until an attempt renews none of them.
        while !missing.is_empty() {
            let missing_before = missing.len();
            match self.renew(&caller, &missing).await {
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

    /// Returns the stored response for the lease `id`, if the response may still be reused.
    fn recent_response(&self, caller: &Caller, id: i64) -> Option<LeaseKeepAliveResponse> {
        let renewal = self.renewals.lock().get(&(caller.clone(), id)).copied();
        renewal.filter(Renewal::is_recent).map(|renewal| renewal.response)
    }

    /// Renews the leases at a member, and stores the responses for reuse.
    async fn renew(
        &self,
        caller: &Caller,
        ids: &[i64],
    ) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        let sent = Instant::now();
        let responses = caller.client(&self.client).keep_alive_many(ids).await?;
        let mut renewals = self.renewals.lock();
        if renewals.len() > RENEWALS_MAX {
            renewals.clear();
        }
        for response in responses.iter().copied() {
            renewals.insert((caller.clone(), response.id), Renewal { sent, response });
        }
        Ok(responses)
    }
}
