//! Merges renewals: however many clients renew a lease, the cluster gets few renewals of it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_client::Client;
use castd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::caller::Caller;

/// A renewal serves later ones for this share of the TTL, as a divisor, and for this time at most: the
/// lease may be revoked without the proxy.
const SHARED_SHARE: u32 = 10;
const SHARED_MAX: Duration = Duration::from_secs(1);

/// Renewals are forgotten from time to time when there are more than this.
const RENEWALS_MAX: usize = 10_000;

/// The most responses that wait to be sent to a client.
const SEND_MAX: usize = 16;

type Key = (Caller, i64);

/// The last renewal of each lease. Held while the lease is renewed, so that others wait for it.
#[derive(Default)]
struct Renewals(Mutex<HashMap<Key, Arc<tokio::sync::Mutex<Option<Renewal>>>>>);

#[derive(Clone, Copy)]
struct Renewal {
    sent: Instant,
    response: LeaseKeepAliveResponse,
}

pub(super) struct Leases {
    client: Client,
    renewals: Renewals,
}

impl Leases {
    pub(super) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self { client, renewals: Renewals::default() })
    }

    /// Serves a client's stream of renewals.
    pub(super) fn keep_alive(
        self: Arc<Self>,
        caller: Caller,
        mut requests: Streaming<LeaseKeepAliveRequest>,
    ) -> ReceiverStream<Result<LeaseKeepAliveResponse, Status>> {
        let (sender, responses) = mpsc::channel(SEND_MAX);
        tokio::spawn(async move {
            while let Some(request) = requests.message().await.transpose() {
                let response = match request {
                    Ok(request) => self.renew((caller.clone(), request.id)).await,
                    Err(status) => Err(status),
                };
                let is_error = response.is_err();
                if sender.send(response).await.is_err() || is_error {
                    return;
                }
            }
        });
        ReceiverStream::new(responses)
    }

    /// Forgets all renewals, after a lease was revoked.
    pub(super) fn forget(&self) {
        self.renewals.0.lock().clear();
    }

    async fn renew(&self, key: Key) -> Result<LeaseKeepAliveResponse, Status> {
        let (caller, id) = key.clone();
        let lease = {
            let mut renewals = self.renewals.0.lock();
            if renewals.len() > RENEWALS_MAX {
                renewals.retain(|_, lease| Arc::strong_count(lease) > 1);
            }
            Arc::clone(renewals.entry(key).or_default())
        };
        let mut last = lease.lock().await;
        if let Some(Renewal { sent, response }) = *last {
            let ttl = Duration::from_secs(response.ttl.max(0).unsigned_abs());
            if sent.elapsed() < SHARED_MAX.min(ttl / SHARED_SHARE) {
                return Ok(response);
            }
        }
        let sent = Instant::now();
        let response = caller.client(&self.client).keep_alive_once(id).await?;
        *last = Some(Renewal { sent, response });
        Ok(response)
    }
}
