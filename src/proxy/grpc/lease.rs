//! Forwards lease renewals without delay, and merges them: the cluster gets few renewals of a
//! lease, however many clients renew it.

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

/// The response to a renewal also answers later renewals, for the TTL divided by this number.
const SHARED_TTL_DIVISOR: u32 = 10;
/// The longest time for which a response is reused: the lease may be revoked without the proxy.
const SHARED_MAX: Duration = Duration::from_secs(1);

/// All renewals are forgotten when there are more than this.
const RENEWALS_MAX: usize = 10_000;

/// The most requests in a batch. A batch has the requests of a client that arrived together, and
/// uses one stream to a member.
const BATCH_MAX: usize = 256;
/// The most unanswered batches of a client's stream.
const BATCHES_MAX: usize = 128;

type Answer = Result<LeaseKeepAliveResponse, Status>;

#[derive(Clone, Copy)]
struct Renewal {
    sent: Instant,
    response: LeaseKeepAliveResponse,
}

impl Renewal {
    fn is_recent(&self) -> bool {
        let ttl = Duration::from_secs(self.response.ttl.max(0).unsigned_abs());
        self.sent.elapsed() < SHARED_MAX.min(ttl / SHARED_TTL_DIVISOR)
    }
}

pub(super) struct Leases {
    client: Client,
    /// The last answered renewal of each lease.
    renewals: Mutex<HashMap<(Caller, i64), Renewal>>,
}

impl Leases {
    pub(super) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self { client, renewals: Mutex::default() })
    }

    /// Serves a client's stream of renewals. It answers in the order of the requests.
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

    /// Forgets all renewals, after a lease was revoked.
    pub(super) fn forget(&self) {
        self.renewals.lock().clear();
    }

    /// The answers to a batch, in order. The first error among them ends the client's stream.
    async fn answer(
        self: Arc<Self>,
        caller: Caller,
        batch: Vec<Result<LeaseKeepAliveRequest, Status>>,
    ) -> Vec<Answer> {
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
        let mut failure = Status::internal("castd: a member has not answered a renewal");
        while !missing.is_empty() {
            let count = missing.len();
            match self.renew(&caller, &missing).await {
                Ok(renewed) => responses.extend(renewed.into_iter().map(|it| (it.id, Some(it)))),
                Err(status) => failure = status,
            }
            missing.retain(|id| responses[id].is_none());
            if missing.len() == count {
                break;
            }
        }
        let response = |id: i64| responses[&id].ok_or_else(|| failure.clone());
        batch.into_iter().map(|request| response(request?.id)).collect()
    }

    fn recent_response(&self, caller: &Caller, id: i64) -> Option<LeaseKeepAliveResponse> {
        let renewal = self.renewals.lock().get(&(caller.clone(), id)).copied();
        renewal.filter(Renewal::is_recent).map(|renewal| renewal.response)
    }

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
