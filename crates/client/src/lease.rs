//! Leases that stay alive.

use std::pin::pin;
use std::time::Duration;

use castd_proto::etcdserverpb::lease_client::LeaseClient;
use castd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::backoff::{DELAY_MAX, URGENT_DELAY};
use crate::balancer::Balancer;
use crate::cursor::PATIENCE;
use crate::retry::after;
use crate::route::Route;
use crate::rpc::CallKind;
use crate::task::Task;
use crate::{Client, is_connection_lost};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How long the server may take to end a stream of renewals, before the stream is reset.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Renews a lease three times in each TTL, as long as [`next`](Self::next) is called. A
/// [`Session`](crate::Session) does that in the background.
///
/// ```no_run
/// # async fn example(client: castd_client::Client, lease: i64) -> castd_client::Result<()> {
/// let mut renewals = client.keep_alive(lease);
/// while let Some(response) = renewals.next().await? {
///     println!("renewed for {} s", response.ttl);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    id: i64,
    /// `None` before the first renewal.
    term: Option<Term>,
    /// The renewal that has begun.
    renewal: Option<Task<Result<Option<Renewal>, Status>>>,
}

/// The time for which a grant or a renewal keeps a lease alive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Term {
    /// When the request was sent. The server began to count no earlier.
    pub(crate) start: Instant,
    pub(crate) ttl: Duration,
}

impl Term {
    pub(crate) fn new(start: Instant, ttl_s: i64) -> Self {
        Self { start, ttl: Duration::from_secs(ttl_s.unsigned_abs()) }
    }

    pub(crate) fn renew_at(self) -> Instant {
        after(self.start, self.ttl / 3)
    }

    fn end(self) -> Instant {
        after(self.start, self.ttl)
    }
}

#[derive(Debug)]
struct Renewal {
    term: Term,
    response: LeaseKeepAliveResponse,
}

impl KeepAlive {
    /// Waits until the lease has to be renewed, and renews it. `None` when it does not exist any
    /// more, or may have expired because no server could be reached.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`. A renewal that has begun goes on, and the next call returns its result.
    ///
    /// # Errors
    /// When the server refuses it.
    pub async fn next(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        if let Some(term) = self.term {
            sleep_until(term.renew_at()).await;
        }
        let begin = || Task::spawn(renew(self.client.clone(), self.id, self.term));
        let result = self.renewal.get_or_insert_with(begin).join().await;
        self.renewal = None;
        let Some(renewal) = result? else { return Ok(None) };
        self.term = Some(renewal.term);
        Ok(Some(renewal.response))
    }
}

/// Repeats a renewal after lost connections, until the end of the `current` term.
async fn renew(client: Client, id: i64, current: Option<Term>) -> Result<Option<Renewal>, Status> {
    let attempts = async {
        loop {
            let sent = Instant::now();
            match client.renew_by(id, current.map_or(sent, Term::end)).await {
                Ok(response) if response.ttl <= 0 => return Ok(None),
                Ok(response) => {
                    return Ok(Some(Renewal { term: Term::new(sent, response.ttl), response }));
                }
                Err(status) if current.is_some() && is_connection_lost(&status) => {}
                Err(status) => return Err(status),
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    match current {
        Some(term) => timeout_at(term.end(), attempts).await.unwrap_or(Ok(None)),
        None => attempts.await,
    }
}

impl Client {
    /// Keeps a lease alive.
    pub fn keep_alive(&self, id: i64) -> KeepAlive {
        KeepAlive { client: self.clone(), id, term: None, renewal: None }
    }

    /// Renews a lease once. The TTL of the response is 0 if the lease does not exist. After each second without
    /// a response the next endpoint is asked too: pings find a silent member only after most leases have expired.
    ///
    /// # Errors
    /// That of the server or the connection.
    pub async fn keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        self.renew_by(id, Instant::now()).await
    }

    /// Renews a lease that is known to live until `end`.
    pub(crate) async fn renew_by(
        &self,
        id: i64,
        end: Instant,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        self.renew_many_by(&[id], end).await?.pop().ok_or_else(no_response)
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
        self.renew_many_by(ids, Instant::now()).await
    }

    async fn renew_many_by(
        &self,
        ids: &[i64],
        end: Instant,
    ) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        let balancer = self.balancer();
        let mut hurrying = pin!(hurry_before(end, &balancer));
        let mut attempts = FuturesUnordered::new();
        loop {
            let dialer = balancer.current();
            attempts.push(self.on_healthy_member(CallKind::Sticky, |route| renew_at(route, ids)));
            tokio::select! {
                Some(result) = attempts.next() => return result,
                never = &mut hurrying => never,
                () = sleep(PATIENCE), if attempts.len() < balancer.endpoint_count() => {}
            }
            balancer.leave(dialer);
        }
    }
}

/// Keeps the back-off short from the time at which it could outlast a lease.
async fn hurry_before(end: Instant, balancer: &Balancer) -> ! {
    sleep(end.duration_since(Instant::now() + DELAY_MAX)).await;
    loop {
        for endpoint in balancer.endpoints() {
            endpoint.backoff.hurry();
        }
        sleep(URGENT_DELAY).await;
    }
}

async fn renew_at(route: Route, ids: &[i64]) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
    // Stays open until the responses: etcd's proxy ends its part when the client does.
    let (requests, receiver) = mpsc::channel(ids.len());
    for id in ids {
        // Cannot fail: the channel has room for all.
        let _ = requests.try_send(LeaseKeepAliveRequest { id: *id });
    }
    let request = route.metadata.request(ReceiverStream::new(receiver));
    let response = LeaseClient::new(route.link.channel.clone()).lease_keep_alive(request).await?;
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
    tokio::spawn(async move { timeout(CLOSE_TIMEOUT, responses.message()).await });
    Ok(renewed)
}

fn no_response() -> Status {
    Status::unavailable("the server did not answer the renewal of the lease")
}
