//! Leases that stay alive.

use std::time::Duration;

use castd_proto::etcdserverpb::lease_client::LeaseClient;
use castd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Client, PATIENCE, is_connection_lost};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How long the server may take to end a stream of renewals, before the stream is reset.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Renews a lease three times in each TTL, as long as [`next`](Self::next) is called.
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    id: i64,
    /// When to renew it, and when it expires if that fails. `None` before the first time.
    due: Option<(Instant, Instant)>,
}

impl KeepAlive {
    pub(crate) fn new(client: Client, id: i64) -> Self {
        Self { client, id, due: None }
    }

    /// Waits until the lease has to be renewed, and renews it. `None` when it does not exist any
    /// more, or may have expired because no server could be reached.
    ///
    /// # Errors
    /// When the server refuses it.
    pub async fn next(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        if let Some((renewal, _)) = self.due {
            tokio::time::sleep_until(renewal).await;
        }
        loop {
            let sent = Instant::now();
            let renewal = self.client.keep_alive_once(self.id);
            let result = match self.due {
                Some((_, expiry)) => tokio::time::timeout_at(expiry, renewal).await,
                None => Ok(renewal.await),
            };
            let Ok(result) = result else { return Ok(None) };
            match result {
                Ok(response) if response.ttl <= 0 => return Ok(None),
                Ok(response) => {
                    let ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    self.due = Some((sent + ttl / 3, sent + ttl));
                    return Ok(Some(response));
                }
                Err(status) if is_connection_lost(&status) => match self.due {
                    Some((_, expiry)) if sent >= expiry => return Ok(None),
                    Some(_) => tokio::time::sleep(RETRY_PAUSE).await,
                    None => return Err(status),
                },
                Err(status) => return Err(status),
            }
        }
    }
}

impl Client {
    /// Renews a lease once. The TTL of the response is 0 if the lease does not exist. After each second without
    /// a response the next endpoint is asked too: pings find a silent member only after most leases have expired.
    ///
    /// # Errors
    /// That of the server or the connection.
    pub async fn keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        self.keep_alive_many(&[id]).await?.pop().ok_or_else(no_response)
    }

    /// As [`Self::keep_alive_once`], for several leases on one stream. Returns the responses in the order
    /// of their arrival. They are fewer than `ids` if the stream fails after its first response.
    ///
    /// # Errors
    /// That of the server or the connection, if no lease was renewed.
    pub async fn keep_alive_many(
        &self,
        ids: &[i64],
    ) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let attempt = || self.renew_at_any_endpoint(ids);
        let result = attempt().await;
        match &result {
            Err(status) if self.forget_token(status).await => attempt().await,
            _ => result,
        }
    }

    async fn renew_at_any_endpoint(
        &self,
        ids: &[i64],
    ) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        let endpoints = self.channels.lock().options.endpoints.len();
        let mut attempts = FuturesUnordered::new();
        loop {
            let position = self.channels.lock().current;
            attempts.push(self.on_healthy_member(|client| client.renew_leases(ids)));
            tokio::select! {
                Some(result) = attempts.next() => return result,
                () = tokio::time::sleep(PATIENCE), if attempts.len() < endpoints => {}
            }
            self.channels.lock().leave(position);
        }
    }

    async fn renew_leases(self, ids: &[i64]) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        // Stays open until the responses: etcd's proxy ends its part when the client does.
        let (requests, receiver) = mpsc::channel(ids.len());
        for id in ids {
            // Cannot fail: the channel has room for all.
            let _ = requests.try_send(LeaseKeepAliveRequest { id: *id });
        }
        let request = self.authenticated(ReceiverStream::new(receiver)).await?;
        let response = LeaseClient::new(self.channel()).lease_keep_alive(request).await?;
        let mut responses = response.into_inner();
        let mut renewed = vec![responses.message().await?.ok_or_else(no_response)?];
        while renewed.len() < ids.len()
            && let Ok(Some(response)) = responses.message().await
        {
            renewed.push(response);
        }
        // Close the stream gracefully: servers limit how many streams a client may reset. That takes
        // another round trip, for which the caller does not wait.
        drop(requests);
        tokio::spawn(async move { tokio::time::timeout(CLOSE_TIMEOUT, responses.message()).await });
        Ok(renewed)
    }
}

fn no_response() -> Status {
    Status::unavailable("the server did not answer the renewal of the lease")
}
