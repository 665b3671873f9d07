//! Chooses the member for each request, and moves on when that member fails.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use castd_tcp::Dial;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::transport::Channel;
use tower::service_fn;

use crate::cursor::{Cursor, PATIENCE, leave_if_slow};
use crate::dialer::Dialer;
use crate::endpoint::{Endpoint, HTTP2, Socket, first_reachable};
use crate::link::channel_settings;
use crate::route::{Metadata, Route};
use crate::rpc::CallKind;
use crate::status::{has_no_leader, is_for_another_member, is_member_failing};
use crate::{ClientOptions, ConnectError, Error};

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
    /// The options with the endpoints that the client was given, before it learned others.
    pub(crate) given: ClientOptions,
    dial: Arc<dyn Dial>,
    policy: Policy,
    /// One for each endpoint, and at least one.
    dialers: Arc<[Arc<Dialer>]>,
    /// For `Client::channel`. Each begins at one endpoint, and reconnects to any endpoint that answers.
    /// Empty with a single endpoint, whose link is used instead.
    roaming_channels: Vec<Channel>,
    cursor: Cursor,
    /// Number of requests that were sent round-robin.
    turns: AtomicUsize,
}

impl Balancer {
    pub(crate) fn new(
        options: ClientOptions,
        policy: Policy,
        dial: Arc<dyn Dial>,
    ) -> Result<Self, String> {
        let options = options.with_default_timeouts();
        let dialer = |endpoint| Dialer::new(endpoint, &options).map(Arc::new);
        let dialers: Arc<[Arc<Dialer>]> = Endpoint::parse_all(&options, &dial)?
            .into_iter()
            .map(dialer)
            .collect::<Result<_, _>>()?;
        let roaming = |first| roaming_channel(&dialers, first, &options);
        let roaming_count = if dialers.len() == 1 { 0 } else { dialers.len() };
        let roaming_channels = (0..roaming_count).map(roaming).collect::<Result<_, _>>()?;
        let cursor = match policy {
            Policy::InOrder => Cursor::first(dialers.len()),
            Policy::Random | Policy::RoundRobin => Cursor::random(dialers.len()),
        };
        tracing::debug!(endpoints = options.endpoints.join(","), "using endpoints");
        let given = options.clone();
        Ok(Self {
            options,
            given,
            dial,
            policy,
            dialers,
            roaming_channels,
            cursor,
            turns: AtomicUsize::new(0),
        })
    }

    /// A balancer for other endpoints. After a random start, it stays with the current endpoint if it can.
    pub(crate) fn with_endpoints(&self, endpoints: Vec<String>) -> Result<Self, String> {
        let options = ClientOptions { endpoints, ..self.options.clone() };
        let mut other = Self::new(options, self.policy, Arc::clone(&self.dial))?;
        other.given = self.given.clone();
        let current = &self.current().endpoint.address;
        if self.policy != Policy::InOrder
            && let Some(same) = other.dialers.iter().position(|it| it.endpoint.address == *current)
        {
            other.cursor.select(same);
        }
        Ok(other)
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.dialers.len()
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.dialers.iter().map(|dialer| &*dialer.endpoint)
    }

    pub(crate) fn current(&self) -> &Arc<Dialer> {
        &self.dialers[self.cursor.position()]
    }

    pub(crate) fn roaming_channel(&self) -> Channel {
        if let [only] = &self.dialers[..] {
            return only.link().channel.clone();
        }
        self.roaming_channels[self.cursor.position()].clone()
    }

    /// Sends new requests to other members than that of `dialer`.
    pub(crate) fn leave(&self, dialer: &Arc<Dialer>) {
        let is_same = |own: &Arc<Dialer>| Arc::ptr_eq(own, dialer);
        if let Some(position) = self.dialers.iter().position(is_same) {
            dialer.link().set_in_rotation(false);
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
        let count = self.dialers.len();
        if count == 1 {
            return self.send_to(0, kind, metadata, request).await;
        }
        let mut checked = metadata.clone();
        checked.needs_leader |= kind != CallKind::Stream;
        let mut position = self.first_position(kind, metadata);
        let mut leaderless: Option<(usize, Status)> = None;
        // Learners and quarantined members would refuse again, and so use up an attempt that an
        // endpoint with a slow connection needs.
        let mut refusing = Vec::new();
        let mut last_refusal = None;
        let mut attempts = 0;
        let last_error = loop {
            position = match self.reach(position, &refusing).await {
                Ok(reached) => reached,
                Err(error) => break last_refusal.ok_or(error)?,
            };
            let route = self.route(position, checked.clone());
            let sent = pin!(request(route.clone()));
            let status = match self.attempt(kind, &route, sent).await {
                Attempt::Done(result) => return result,
                Attempt::MoveOn(status) => status,
            };
            self.leave(&route.dialer);
            if leaderless.is_none() && has_no_leader(&status) {
                leaderless = Some((position, status.clone()));
            }
            if is_for_another_member(&status) && !has_no_leader(&status) {
                refusing.push(position);
                last_refusal = Some(status.clone());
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
        self.send_to(voter, kind, metadata, request).await
    }

    /// Sends a request to one endpoint, and waits there however long it takes.
    async fn send_to<T, F: Future<Output = Result<T, Status>>>(
        &self,
        position: usize,
        kind: CallKind,
        metadata: &Metadata,
        request: &impl Fn(Route) -> F,
    ) -> Result<T, Status> {
        let dialer = &self.dialers[position];
        loop {
            if dialer.endpoint.backoff.is_active() {
                dialer.reach().await?;
            }
            let route = dialer.route(metadata.clone());
            let result = tokio::select! {
                biased;
                result = request(route.clone()) => result,
                () = route.supervise(kind), if kind != CallKind::Wait => continue,
            };
            route.record(&result);
            return result;
        }
    }

    fn route(&self, position: usize, metadata: Metadata) -> Route {
        self.dialers[position].route(metadata)
    }

    fn first_position(&self, kind: CallKind, metadata: &Metadata) -> usize {
        let takes_turns = matches!(kind, CallKind::Write | CallKind::Repeatable);
        if self.policy == Policy::RoundRobin && takes_turns {
            for _ in 0..self.dialers.len() {
                let position = self.turns.fetch_add(1, Ordering::Relaxed) % self.dialers.len();
                if self.dialers[position].link().is_in_rotation() {
                    return position;
                }
                self.route(position, metadata.clone()).start_probe();
            }
        }
        self.cursor.position()
    }

    /// The current endpoint, or the next one at which a server answers.
    pub(crate) async fn reach_any(&self) -> Result<&Dialer, ConnectError> {
        Ok(&self.dialers[self.reach(self.cursor.position(), &[]).await?])
    }

    /// As [`Self::reach_any`]. At the deadline, it returns the endpoint's last connection error.
    pub(crate) async fn reach_by(&self, deadline: Instant) -> Result<(), Error> {
        match timeout_at(deadline, self.reach_any()).await {
            Ok(reached) => Ok(reached.map(drop)?),
            Err(_) => {
                let error = self.current().endpoint.backoff.last_error();
                Err(error.map_or(Error::ClientTimeout, Error::Connect))
            }
        }
    }

    /// The first position from `first` on whose endpoint can be reached, apart from the `excluded`
    /// positions, which must not be all. Leaves the endpoints before it.
    async fn reach(&self, first: usize, excluded: &[usize]) -> Result<usize, ConnectError> {
        if self.dialers[first].link().is_connected() && !excluded.contains(&first) {
            return Ok(first);
        }
        let count = self.dialers.len();
        let mut candidates: Vec<usize> = (first..count).chain(0..first).collect();
        candidates.retain(|position| !excluded.contains(position));
        let reach = |number: usize| self.dialers[candidates[number]].reach();
        let (number, ()) = Box::pin(first_reachable(0, candidates.len(), reach)).await?;
        let reached = candidates[number];
        let mut skipped = first;
        while skipped != reached {
            self.leave(&self.dialers[skipped]);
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
                result = leave_if_slow(request, || self.leave(&route.dialer)) => result,
                silence = route.wait_for_silence(PATIENCE), if kind.is_repeatable() => {
                    return Attempt::MoveOn(silence);
                }
            }
        };
        route.record(&result);
        match result {
            Err(status) if is_for_another_member(&status) => Attempt::MoveOn(status),
            Err(status) if is_member_failing(&status) => {
                self.leave(&route.dialer);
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
    dialers: &Arc<[Arc<Dialer>]>,
    first: usize,
    options: &ClientOptions,
) -> Result<Channel, String> {
    let settings = channel_settings(&dialers[first].endpoint, options)?;
    let dialers = Arc::clone(dialers);
    let newest = Arc::new(AtomicUsize::new(first));
    let connector = service_fn(move |_| roam(Arc::clone(&dialers), Arc::clone(&newest)));
    Ok(settings.connect_with_connector_lazy(connector))
}

async fn roam(
    dialers: Arc<[Arc<Dialer>]>,
    newest: Arc<AtomicUsize>,
) -> Result<TokioIo<Box<dyn Socket>>, ConnectError> {
    let connect = |position: usize| {
        let endpoint = Arc::clone(&dialers[position].endpoint);
        async move {
            endpoint.check().await?;
            endpoint.connect(HTTP2).await
        }
    };
    let first = newest.load(Ordering::Relaxed);
    let (position, socket) = first_reachable(first, dialers.len(), connect).await?;
    newest.store(position, Ordering::Relaxed);
    Ok(TokioIo::new(socket))
}
