//! Chooses the member for each request, and moves on when that member fails.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper_util::rt::TokioIo;
use tonic::Status;
use tonic::transport::Channel;
use tower::service_fn;

use crate::cursor::{Cursor, PATIENCE, leave_if_slow};
use crate::endpoint::{Endpoint, HTTP2, Socket, first_reachable};
use crate::link::{Link, Metadata, Route, channel_settings};
use crate::rpc::CallKind;
use crate::status::{has_no_leader, is_for_another_member, is_member_failing};
use crate::{ClientOptions, ConnectError};

/// How requests are spread over the endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// Begins at the first endpoint, and stays there until it fails.
    InOrder,
    /// Begins at a random endpoint, and stays there until it fails.
    Random,
    /// As `Random`, but writes and linearizable reads take turns among the healthy members.
    RoundRobin,
}

/// The connections of a client.
#[derive(Debug)]
pub(crate) struct Balancer {
    pub(crate) options: ClientOptions,
    policy: Policy,
    /// One for each endpoint, and at least one.
    links: Arc<[Arc<Link>]>,
    /// For `Client::channel`. Each begins at one endpoint, and reconnects to any endpoint that answers.
    roaming_channels: Vec<Channel>,
    cursor: Cursor,
    /// Number of requests that were sent round-robin.
    turns: AtomicUsize,
}

impl Balancer {
    pub(crate) fn new(options: ClientOptions, policy: Policy) -> Result<Self, String> {
        let options = options.with_default_timeouts();
        let link = |endpoint| Link::new(endpoint, &options).map(Arc::new);
        let links: Arc<[Arc<Link>]> =
            Endpoint::parse_all(&options)?.into_iter().map(link).collect::<Result<_, _>>()?;
        let roaming = |first| roaming_channel(&links, first, &options);
        let roaming_channels = (0..links.len()).map(roaming).collect::<Result<_, _>>()?;
        let cursor = match policy {
            Policy::InOrder => Cursor::first(links.len()),
            Policy::Random | Policy::RoundRobin => Cursor::random(links.len()),
        };
        tracing::debug!(endpoints = options.endpoints.join(","), "using endpoints");
        Ok(Self { options, policy, links, roaming_channels, cursor, turns: AtomicUsize::new(0) })
    }

    /// A balancer for other endpoints. After a random start, it stays with the current endpoint if it can.
    pub(crate) fn with_endpoints(&self, endpoints: Vec<String>) -> Result<Self, String> {
        let other = Self::new(ClientOptions { endpoints, ..self.options.clone() }, self.policy)?;
        let current = &self.current_link().endpoint.address;
        if self.policy != Policy::InOrder
            && let Some(same) = other.links.iter().position(|it| it.endpoint.address == *current)
        {
            other.cursor.select(same);
        }
        Ok(other)
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.links.len()
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.links.iter().map(|link| &*link.endpoint)
    }

    pub(crate) fn current_link(&self) -> &Arc<Link> {
        &self.links[self.cursor.position()]
    }

    pub(crate) fn roaming_channel(&self) -> Channel {
        self.roaming_channels[self.cursor.position()].clone()
    }

    /// Sends new requests to other members than that of `link`.
    pub(crate) fn leave(&self, link: &Arc<Link>) {
        let is_same = |own: &Arc<Link>| Arc::ptr_eq(&own.endpoint, &link.endpoint);
        if let Some(position) = self.links.iter().position(is_same) {
            self.links[position].leave_rotation();
            self.cursor.leave(position);
        }
    }

    /// Tries the endpoints in turn. It skips those that cannot be reached, learners, quarantined members
    /// and members without a leader. If all are skipped and the request does not need a leader, a voting
    /// member gets the request, and waits for an election.
    pub(crate) async fn send<T, F: Future<Output = Result<T, Status>>>(
        &self,
        kind: CallKind,
        metadata: &Metadata,
        request: &impl Fn(Route) -> F,
    ) -> Result<T, Status> {
        let count = self.links.len();
        if count == 1 {
            return request(self.route(0, metadata.clone())).await;
        }
        let mut checked = metadata.clone();
        checked.needs_leader |= kind != CallKind::Stream;
        let mut position = self.first_position(kind, metadata);
        let mut leaderless: Option<(usize, Status)> = None;
        let mut attempts = 0;
        let last_error = loop {
            position = self.reach(position).await?;
            let route = self.route(position, checked.clone());
            let sent = pin!(request(route.clone()));
            let status = match self.attempt(kind, &route, sent).await {
                Attempt::Done(result) => return result,
                Attempt::MoveOn(status) => status,
            };
            self.leave(&route.link);
            if leaderless.is_none() && has_no_leader(&status) {
                leaderless = Some((position, status.clone()));
            }
            attempts += 1;
            if attempts == count {
                break status;
            }
            position = (position + 1) % count;
        };
        let Some((voter, no_leader)) = leaderless else { return Err(last_error) };
        self.cursor.select(voter);
        if metadata.needs_leader || kind == CallKind::Wait {
            return Err(no_leader);
        }
        request(self.route(voter, metadata.clone())).await
    }

    fn route(&self, position: usize, metadata: Metadata) -> Route {
        Route { link: Arc::clone(&self.links[position]), metadata }
    }

    fn first_position(&self, kind: CallKind, metadata: &Metadata) -> usize {
        let takes_turns = matches!(kind, CallKind::Write | CallKind::Repeatable);
        if self.policy == Policy::RoundRobin && takes_turns {
            for _ in 0..self.links.len() {
                let position = self.turns.fetch_add(1, Ordering::Relaxed) % self.links.len();
                if self.links[position].is_in_rotation() {
                    return position;
                }
                self.route(position, metadata.clone()).start_probe();
            }
        }
        self.cursor.position()
    }

    /// The current endpoint, or the next one at which a server answers.
    pub(crate) async fn reach_any(&self) -> Result<&Link, ConnectError> {
        Ok(&self.links[self.reach(self.cursor.position()).await?])
    }

    /// The first position from `first` on whose endpoint can be reached. Leaves the endpoints before it.
    async fn reach(&self, first: usize) -> Result<usize, ConnectError> {
        if self.links[first].is_connected() {
            return Ok(first);
        }
        let count = self.links.len();
        let reach = |position: usize| self.links[position].reach();
        let (reached, ()) = Box::pin(first_reachable(first, count, reach)).await?;
        let mut skipped = first;
        while skipped != reached {
            self.leave(&self.links[skipped]);
            skipped = (skipped + 1) % count;
        }
        Ok(reached)
    }

    async fn attempt<T>(
        &self,
        kind: CallKind,
        route: &Route,
        request: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Attempt<T> {
        let result = if matches!(kind, CallKind::Wait | CallKind::Stream) {
            request.await
        } else {
            tokio::select! {
                biased;
                result = leave_if_slow(request, || self.leave(&route.link)) => result,
                silence = route.wait_for_silence(PATIENCE), if kind.is_repeatable() => {
                    return Attempt::MoveOn(silence);
                }
            }
        };
        match result {
            Err(status) if is_for_another_member(&status) => Attempt::MoveOn(status),
            Err(status) if is_member_failing(&status) => {
                self.leave(&route.link);
                Attempt::Done(Err(status))
            }
            result => Attempt::Done(result),
        }
    }
}

/// The outcome of a request at one member.
enum Attempt<T> {
    Done(Result<T, Status>),
    /// It is safe to send the request to the next member.
    MoveOn(Status),
}

/// A channel that connects to the endpoint that it used last, or else to the next one that answers.
fn roaming_channel(
    links: &Arc<[Arc<Link>]>,
    first: usize,
    options: &ClientOptions,
) -> Result<Channel, String> {
    if let [only] = &links[..] {
        return Ok(only.channel.clone());
    }
    let settings = channel_settings(&links[first].endpoint, options)?;
    let links = Arc::clone(links);
    let newest = Arc::new(AtomicUsize::new(first));
    let connector = service_fn(move |_| roam(Arc::clone(&links), Arc::clone(&newest)));
    Ok(settings.connect_with_connector_lazy(connector))
}

async fn roam(
    links: Arc<[Arc<Link>]>,
    newest: Arc<AtomicUsize>,
) -> Result<TokioIo<Box<dyn Socket>>, ConnectError> {
    let connect = |position: usize| {
        let endpoint = Arc::clone(&links[position].endpoint);
        async move {
            endpoint.check().await?;
            endpoint.connect(HTTP2).await
        }
    };
    let first = newest.load(Ordering::Relaxed);
    let (position, socket) = first_reachable(first, links.len(), connect).await?;
    newest.store(position, Ordering::Relaxed);
    Ok(TokioIo::new(socket))
}
