//! A follower with thousands of watchers is killed, and they resume on the other members.
//!
//! The key is the only one that is written, so a watcher has missed nothing if it sees each revision once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use rustix::process::Signal;
use tokio::task::spawn_local;

use super::metrics::{ELECTIONS, Metrics, RESUMED, Row, SERVER_CPU};
use super::servers::Servers;
use super::settings::VALUE_BYTES;
use crate::client::{CallError, Endpoint, FlowControl, WatchResponse, WatchStream};
use crate::error::LoadError;
use crate::load::driver::Plan;
use crate::load::usage::Usage;
use crate::runtime::{block_on, until};

const KEY: Bytes = Bytes::from_static(b"watched");
const PUT_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(120);

/// The progress of all watchers.
struct State {
    watchers: u64,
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
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    let (leader, follower) = servers.roles()?;
    let mut endpoints: Vec<Endpoint> =
        servers.endpoints().into_iter().map(Endpoint::with_shared_login).collect();
    endpoints.rotate_left(follower);
    let plan = Rc::new(Plan { endpoints, fails_over: true, ..Plan::default() });
    let (writer, cluster) = (servers.cluster.root_session(leader, TIMEOUT), &mut servers.cluster);
    let failed = |error: CallError| LoadError::server(server, error);
    let state = Rc::new(State {
        watchers,
        created: Cell::default(),
        resumed: Cell::new((0, Instant::now())),
        events: Cell::default(),
        errors: RefCell::default(),
    });
    block_on(async {
        let put = PutRequest { key: KEY, value: vec![0; VALUE_BYTES].into(), ..Default::default() };
        let header = writer.call(&put).await.map_err(failed)?.header.unwrap_or_default();
        for number in 0..watchers as usize {
            let watcher =
                Watcher { state: Rc::clone(&state), revision: header.revision, is_resuming: false };
            // These connections go to the first endpoint.
            spawn_local(watcher.run(Rc::clone(&plan), number * plan.endpoints.len()));
        }
        state.wait("watchers not created", || state.created.get() == watchers).await;

        let (killed, mut pids) = (cluster.pid(follower)?, cluster.pids());
        pids.retain(|pid| *pid != killed);
        let before = Usage::sample(&pids)?;
        cluster.signal_end(follower, Signal::KILL).await?;
        let (killed_at, mut puts) = (Instant::now(), 0);
        while !state.has_resumed() && !state.has_failed() && killed_at.elapsed() < TIMEOUT {
            writer.call(&put).await.map_err(failed)?;
            puts += 1;
            tokio::time::sleep(PUT_INTERVAL).await;
        }
        let usage = Usage::sample(&pids)?.since(&before);
        state.wait("events missing", || state.events.get() == puts * watchers).await;

        let term = cluster.status(leader).await.map_err(failed)?.raft_term;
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
    /// Whether its stream has broken, and it has had no event since.
    is_resuming: bool,
}

impl Watcher {
    async fn run(mut self, plan: Rc<Plan>, connection: usize) {
        let error = match plan.connect_watchers(connection, FlowControl::like_go(1)).await {
            Ok(connection) => {
                let start_revision = self.revision + 1;
                let create = WatchCreateRequest { key: KEY, start_revision, ..Default::default() };
                match WatchStream::open(&connection, vec![create]) {
                    Ok(stream) => self.read(stream).await.to_string(),
                    Err(error) => error.to_string(),
                }
            }
            Err(error) => error.to_string(),
        };
        self.state.count_error(error);
    }

    /// Reads until the watcher fails. Its stream may break once, when all watchers exist.
    async fn read(&mut self, mut stream: WatchStream) -> CallError {
        let mut may_break = true;
        loop {
            let Err(error) = stream.read(|response| self.record(response)).await else { continue };
            let is_killed =
                error.is_connection_lost() && self.state.created.get() >= self.state.watchers;
            if !is_killed || !std::mem::take(&mut may_break) {
                return error;
            }
            self.is_resuming = true;
        }
    }

    fn record(&mut self, response: &mut WatchResponse<'_>) -> Result<(), CallError> {
        if response.canceled {
            return Err(CallError::InvalidResponse("the server ended a watch".into()));
        }
        self.state.created.update(|created| created + u64::from(response.created));
        while let Some(event) = response.next_event()? {
            self.revision += 1;
            if event.mod_revision != self.revision {
                return Err(CallError::InvalidResponse("an event is lost or repeated".into()));
            }
            self.state.events.update(|events| events + 1);
            if std::mem::take(&mut self.is_resuming) {
                self.state.resumed.update(|(count, _)| (count + 1, Instant::now()));
            }
        }
        Ok(())
    }
}
