//! A follower with thousands of watchers is killed, and they resume on the other members.
//!
//! Only one key is written, so a watcher has missed nothing if it sees each version of the key once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use rustix::process::Signal;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use super::cluster::{Cluster, status};
use super::metrics::{ELECTIONS, Metrics, RESUMED, Row, SERVER_CPU};
use super::settings::VALUE_BYTES;
use crate::error::LoadError;
use crate::grpc::{CallError, Connection, Endpoint, FlowControl, GrpcClient, methods};
use crate::process::Usage;
use crate::runtime::{block_on, until};

const KEY: Bytes = Bytes::from_static(b"watched");
const PUT_INTERVAL: Duration = Duration::from_millis(500);
/// The most watchers that connect at a time. With more, handshakes could time out while they wait for
/// the generator's only thread.
const CONNECTING_MAX: usize = 512;
const TIMEOUT: Duration = Duration::from_secs(120);

/// The progress of all watchers.
struct State {
    watchers: u64,
    connecting: Semaphore,
    /// Number of confirmed watch requests. A watcher that resumes counts twice.
    created: Cell<u64>,
    /// Watchers that have received an event from their second member, and when the last one did.
    resumed: Cell<(u64, Instant)>,
    events: Cell<u64>,
    errors: RefCell<BTreeMap<String, u64>>,
}

impl State {
    /// Waits until `condition` holds or a watcher has failed. A timeout counts as the error `failure`.
    async fn wait(&self, failure: &str, condition: impl Fn() -> bool) {
        let waiting = until(|| condition() || self.has_failed());
        if tokio::time::timeout(TIMEOUT, waiting).await.is_err() {
            self.count_error(failure.to_owned());
        }
    }

    fn has_resumed(&self) -> bool {
        self.resumed.get().0 == self.watchers
    }

    fn has_failed(&self) -> bool {
        !self.errors.borrow().is_empty()
    }

    fn count_error(&self, text: String) {
        *self.errors.borrow_mut().entry(text).or_default() += 1;
    }
}

pub(super) fn run(
    name: &str,
    server: &str,
    watchers: u64,
    cluster: &Cluster,
) -> Result<Row, LoadError> {
    let leader = cluster.leader()?;
    let follower = (leader + 1) % cluster.size();
    let killed = cluster.member(follower)?;
    let mut others: Vec<Endpoint> =
        cluster.endpoints().into_iter().map(Endpoint::with_shared_login).collect();
    let first = others.remove(follower);
    let pids: Vec<u32> = cluster.pids().into_iter().filter(|pid| *pid != killed.pid()).collect();
    let leader = &cluster.member(leader)?.endpoint;
    let failed = |status: tonic::Status| cluster.error(&CallError::from(status).to_string());
    let state = Rc::new(State {
        watchers,
        connecting: Semaphore::new(CONNECTING_MAX),
        created: Cell::default(),
        resumed: Cell::new((0, Instant::now())),
        events: Cell::default(),
        errors: RefCell::default(),
    });
    block_on(async {
        let writer = leader.client().map_err(failed)?;
        let put = PutRequest { key: KEY, value: vec![0; VALUE_BYTES].into(), ..Default::default() };
        let header = writer.call(put.clone()).await.map_err(failed)?.header.unwrap_or_default();
        for (_, next) in (0..watchers).zip(others.iter().cycle()) {
            let watcher =
                Watcher { state: Rc::clone(&state), revision: header.revision, version: 1 };
            spawn_local(watcher.run(first.clone(), next.clone()));
        }
        state.wait("watchers not created", || state.created.get() == watchers).await;

        let before = Usage::sample(&pids)?;
        killed.signal(Signal::KILL)?;
        let (killed_at, mut puts) = (Instant::now(), 0);
        while !state.has_resumed() && !state.has_failed() && killed_at.elapsed() < TIMEOUT {
            writer.call(put.clone()).await.map_err(failed)?;
            puts += 1;
            tokio::time::sleep(PUT_INTERVAL).await;
        }
        let usage = Usage::sample(&pids)?.since(&before);
        state.wait("events missing", || state.events.get() == puts * watchers).await;

        let term = status(leader).await.map_err(failed)?.raft_term;
        let resumed = state.resumed.get().1.saturating_duration_since(killed_at);
        let mut metrics = Metrics::from([(ELECTIONS, (term - header.raft_term) as f64)]);
        metrics.extend(state.has_resumed().then_some((RESUMED, resumed.as_secs_f64())));
        metrics.extend(usage.server_us_per(watchers).map(|cpu| (SERVER_CPU, cpu)));
        let errors = state.errors.take();
        Ok(Row { failures: errors.values().sum(), errors, ..Row::new(name, server, metrics) })
    })
}

/// A client with one watcher, and the last event that it has received.
struct Watcher {
    state: Rc<State>,
    revision: i64,
    version: i64,
}

impl Watcher {
    async fn run(mut self, first: Endpoint, second: Endpoint) {
        let Err(mut error) = self.watch(first, false).await;
        if error.is_connection_lost() && self.state.created.get() >= self.state.watchers {
            let Err(next) = self.watch(second, true).await;
            error = next;
        }
        self.state.count_error(error.to_string());
    }

    /// Watches on a new connection until that fails.
    async fn watch(
        &mut self,
        endpoint: Endpoint,
        mut is_resuming: bool,
    ) -> Result<Infallible, CallError> {
        let mut permit = self.state.connecting.acquire().await.ok();
        let connection = Connection::open_with(endpoint, FlowControl::like_go(1)).await?;
        let mut grpc = GrpcClient::new(&connection);
        let method = grpc.method(methods::WATCH);
        let (mut requests, mut responses) = grpc.open::<WatchResponse>(&method).await?;
        let start_revision = self.revision + 1;
        let create = WatchCreateRequest { key: KEY, start_revision, ..Default::default() };
        requests
            .send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        while let Some(response) = responses.next().await?.filter(|response| !response.canceled) {
            if permit.take().is_some() {
                self.state.created.update(|created| created + 1);
            }
            for pair in response.events.into_iter().filter_map(|event| event.kv) {
                if pair.version != self.version + 1 {
                    return Err(CallError::InvalidResponse("an event is lost or repeated".into()));
                }
                (self.revision, self.version) = (pair.mod_revision, pair.version);
                self.state.events.update(|events| events + 1);
                if std::mem::take(&mut is_resuming) {
                    self.state.resumed.update(|(count, _)| (count + 1, Instant::now()));
                }
            }
        }
        Err(CallError::InvalidResponse("the server ended a watch".into()))
    }
}
