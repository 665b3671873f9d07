//! Members end while clients write: how long no write succeeds, and whether any is lost.
//!
//! Writes are due at a constant rate, each to the next member in turn, or to the one after it if
//! that has no connection. No write waits for another one, and none is repeated: a write that
//! the cluster does not answer must not hide that it serves others again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::{PutRequest, PutResponse};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use rustix::process::Signal;
use tokio::task::JoinSet;

use super::binary::Binary;
use super::cluster::{Cluster, status};
use super::metrics::{
    APPLIED, ELECTIONS, FAILED, GAP_BEFORE, LOST, Metrics, READY, Row, SLOWEST, WRITE_GAP,
};
use super::resets::reset_connections;
use super::settings::{Settings, VALUE_BYTES};
use crate::driver::{Pacer, Schedule};
use crate::error::LoadError;
use crate::grpc::{CallError, Connection, Endpoint, GrpcClient, methods};
use crate::keys::{KeySpace, Values};
use crate::runtime::block_on;
use crate::work::kv::read_revisions;

/// Writes before the signal.
const BEFORE: Duration = Duration::from_secs(3);
/// Writes after the signal: several election timeouts.
const AFTER: Duration = Duration::from_secs(6);
/// Writes after each restart of a rolling restart.
const AFTER_RESTART: Duration = Duration::from_secs(1);
/// The longest pause between two resets.
const RESET_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Longer than all timeouts of a rolling restart together.
const WRITING_TIME_MAX: Duration = Duration::from_secs(3600);
/// Longer than a server's request timeout, which is 5 s and two election timeouts.
const DRAIN: Duration = Duration::from_secs(12);
const WRITES_MAX: u64 = 10_000_000;
/// The most writes in flight: others are not sent.
const IN_FLIGHT_MAX: usize = 10_000;
/// How often broken connections are looked for.
const RECONNECT_POLL: Duration = Duration::from_millis(10);

/// Sends `signal` to the leader, restarts it, and checks every member for the acknowledged writes.
pub(super) fn run(
    name: &str,
    signal: Signal,
    rate: f64,
    binary: &Binary,
    cluster: &mut Cluster,
) -> Result<Row, LoadError> {
    let leader = cluster.leader()?;
    let writes = write_during(cluster, rate, |cluster| {
        cluster.member(leader)?.signal(signal)?;
        std::thread::sleep(AFTER);
        Ok(())
    })?;
    cluster.wait_exit(leader)?;
    cluster.start_member(leader)?;
    cluster.wait_ready(leader)?;
    check(name, binary, cluster, writes, cluster.member(leader)?.ready)
}

/// Restarts one member after the other, and checks every member for the acknowledged writes.
pub(super) fn restart_all(
    name: &str,
    rate: f64,
    binary: &Binary,
    cluster: &mut Cluster,
) -> Result<Row, LoadError> {
    let writes = write_during(cluster, rate, |cluster| {
        for index in 0..cluster.size() {
            cluster.restart(index)?;
            std::thread::sleep(AFTER_RESTART);
        }
        Ok(())
    })?;
    check(name, binary, cluster, writes, cluster.ready())
}

/// Resets the connections of one follower at random times, and counts the elections.
pub(super) fn reset_follower(
    name: &str,
    settings: &Settings<'_>,
    binary: &Binary,
    cluster: &mut Cluster,
) -> Result<Row, LoadError> {
    let leader = cluster.leader()?;
    let follower = cluster.member((leader + 1) % cluster.size())?.pid();
    let term = |cluster: &Cluster| {
        let endpoint = &cluster.member(leader)?.endpoint;
        let status = block_on(async { Ok(status(endpoint).await) })?;
        status.map(|status| status.raft_term).map_err(|error| cluster.error(error.message()))
    };
    let first_term = term(cluster)?;
    let writes = write_during(cluster, settings.restart_rate, |cluster| {
        let (started, mut random, mut resets) = (Instant::now(), SmallRng::seed_from_u64(1), 0);
        while started.elapsed() < settings.seconds {
            resets += reset_connections(follower, &cluster.peer_ports())
                .map_err(|error| cluster.error(&format!("cannot reset connections: {error}")))?;
            std::thread::sleep(RESET_PAUSE_MAX.mul_f64(random.random()));
        }
        if resets == 0 { Err(cluster.error("a follower has no connections")) } else { Ok(()) }
    })?;
    let mut row = check(name, binary, cluster, writes, cluster.ready())?;
    row.metrics.insert(ELECTIONS, term(cluster)?.saturating_sub(first_term) as f64);
    Ok(row)
}

/// The writes around a disruption.
struct Writes {
    keys: KeySpace,
    log: WriteLog,
    /// When the first member got its signal.
    signalled: Instant,
    end: Instant,
}

/// Writes on another thread, from [`BEFORE`] the call of `disrupt` until it returns.
fn write_during(
    cluster: &mut Cluster,
    rate: f64,
    disrupt: impl FnOnce(&mut Cluster) -> Result<(), LoadError>,
) -> Result<Writes, LoadError> {
    let (keys, endpoints) = (KeySpace::new("", WRITES_MAX)?, cluster.endpoints());
    let (written_keys, stop) = (keys.clone(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            block_on(async {
                Writers::connect(endpoints, written_keys).await?.run(rate, &stop).await
            })
        });
        std::thread::sleep(BEFORE);
        let signalled = Instant::now();
        let disrupted = disrupt(cluster);
        let end = Instant::now();
        stop.store(true, Ordering::Relaxed);
        let log = writing.join().map_err(|_| LoadError::Thread)??;
        disrupted.map(|()| Writes { keys, log, signalled, end })
    })
}

fn check(
    name: &str,
    binary: &Binary,
    cluster: &Cluster,
    writes: Writes,
    ready: Duration,
) -> Result<Row, LoadError> {
    let Writes { keys, log, signalled, end } = writes;
    let (mut lost, mut applied) = (0_u64, 0);
    for endpoint in cluster.endpoints() {
        let found = block_on(read_revisions(&keys, &endpoint))?;
        let is_lost = |write: &&Acknowledged| found.get(&write.number) != Some(&write.revision);
        let missing = log.acknowledged.iter().filter(is_lost).count();
        lost = lost.max(missing as u64);
        applied = applied.max(found.len() + missing - log.acknowledged.len());
    }
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let first = log.acknowledged.first().map_or(signalled, |write| write.at);
    let metrics = Metrics::from([
        (GAP_BEFORE, ms(log.longest_gap(first, signalled))),
        (APPLIED, applied as f64),
        (WRITE_GAP, ms(log.longest_gap(signalled, end))),
        (SLOWEST, ms(log.slowest)),
        (FAILED, log.failed as f64),
        (LOST, lost as f64),
        (READY, ready.as_secs_f64()),
    ]);
    // Failed writes are expected. Lost ones are not, and writes must succeed again.
    let has_recovered = log.acknowledged.last().is_some_and(|write| write.at > signalled);
    let failures = lost + u64::from(!has_recovered);
    Ok(Row { failures, errors: log.errors, ..Row::new(name, &binary.name, metrics) })
}

#[derive(Debug, Clone, Copy)]
struct Acknowledged {
    /// Number of the write, which is the index of its key.
    number: u64,
    revision: i64,
    /// When the response arrived.
    at: Instant,
}

/// The results of all writes.
#[derive(Debug, Default)]
struct WriteLog {
    /// In the order of the responses.
    acknowledged: Vec<Acknowledged>,
    /// The longest time from when a write was due to its response.
    slowest: Duration,
    /// Writes with an error or without a response.
    failed: u64,
    errors: BTreeMap<String, u64>,
}

impl WriteLog {
    fn record(&mut self, number: u64, due: Instant, response: Result<PutResponse, CallError>) {
        let at = Instant::now();
        self.slowest = self.slowest.max(at.saturating_duration_since(due));
        match response.map(|response| response.header) {
            Ok(Some(header)) => {
                self.acknowledged.push(Acknowledged { number, revision: header.revision, at });
            }
            Ok(None) => self.record_errors("a response without a header".into(), 1),
            Err(error) => self.record_errors(error.to_string(), 1),
        }
    }

    fn record_errors(&mut self, text: String, count: u64) {
        self.failed += count;
        *self.errors.entry(text).or_default() += count;
    }

    /// The longest time without a successful write between the last one up to `from` and
    /// `until`.
    fn longest_gap(&self, from: Instant, until: Instant) -> Duration {
        let times = || self.acknowledged.iter().map(|write| write.at);
        let mut last = times().take_while(|at| *at <= from).last().unwrap_or(from);
        let mut longest = Duration::ZERO;
        for at in times().filter(|at| (from..until).contains(at)).chain([until]) {
            longest = longest.max(at.saturating_duration_since(last));
            last = at;
        }
        longest
    }
}

/// Writes each key once, over one connection to each member.
#[derive(Debug)]
struct Writers {
    connections: Vec<Rc<Connection>>,
    keys: KeySpace,
    values: Values,
    log: RefCell<WriteLog>,
}

impl Writers {
    async fn connect(endpoints: Vec<Endpoint>, keys: KeySpace) -> Result<Rc<Self>, LoadError> {
        let mut connections = Vec::new();
        for endpoint in endpoints {
            connections.push(Connection::open(endpoint).await.map_err(LoadError::Connect)?);
        }
        let values = Values::new(VALUE_BYTES);
        Ok(Rc::new(Self { connections, keys, values, log: RefCell::default() }))
    }

    /// Writes until `stop` is set and then waits for the responses.
    async fn run(self: Rc<Self>, rate: f64, stop: &AtomicBool) -> Result<WriteLog, LoadError> {
        let mut reconnects = JoinSet::new();
        for connection in &self.connections {
            let grpc = GrpcClient::new(connection);
            reconnects.spawn_local(async move {
                loop {
                    grpc.reconnect().await;
                    tokio::time::sleep(RECONNECT_POLL).await;
                }
            });
        }
        let pacer = Pacer::new(Schedule::new(Instant::now(), rate));
        let (timer, end) = (Rc::clone(&pacer), Instant::now() + WRITING_TIME_MAX);
        let timer = tokio::task::spawn_local(async move { timer.release_until(end).await });
        let mut in_flight = JoinSet::new();
        let mut sent = 0;
        while !stop.load(Ordering::Relaxed)
            && let Some(due) = pacer.next().await
        {
            while in_flight.try_join_next().is_some() {}
            if in_flight.len() < IN_FLIGHT_MAX && sent < self.keys.count() {
                in_flight.spawn_local(Rc::clone(&self).write(sent, due));
                sent += 1;
            }
        }
        timer.abort();
        if let Ok(Err(error)) = timer.await {
            return Err(LoadError::Runtime(error));
        }
        let all_ended = async { while in_flight.join_next().await.is_some() {} };
        // Those without a response are counted below.
        let _ = tokio::time::timeout(DRAIN, all_ended).await;
        let mut log = self.log.take();
        let unanswered = sent - log.acknowledged.len() as u64 - log.failed;
        if unanswered > 0 {
            log.record_errors("no response before the end of the run".into(), unanswered);
        }
        Ok(log)
    }

    async fn write(self: Rc<Self>, number: u64, due: Instant) {
        let response = self.put(number).await;
        self.log.borrow_mut().record(number, due, response);
    }

    async fn put(&self, number: u64) -> Result<PutResponse, CallError> {
        let value = self.values.next(&mut SmallRng::seed_from_u64(number));
        let request = PutRequest { key: self.keys.key(number), value, ..PutRequest::default() };
        let mut refused = CallError::Connection("no member".into());
        let first = number as usize % self.connections.len();
        let (after, before) = (&self.connections[first..], &self.connections[..first]);
        for connection in after.iter().chain(before) {
            let mut grpc = GrpcClient::new(connection);
            match grpc.ready().await {
                Ok(()) => return grpc.unary(&grpc.method(methods::PUT), &request).await,
                Err(error) => refused = error,
            }
        }
        Err(refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_gap_starts_at_the_last_success_before_the_signal() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let write = |at| Acknowledged { number: 0, revision: 0, at: start + ms(at) };
        let acknowledged = [0, 400, 500, 900, 910, 1000].map(write).to_vec();
        let log = WriteLog { acknowledged, ..WriteLog::default() };
        let gap = |from, until| log.longest_gap(start + ms(from), start + ms(until));
        assert_eq!(gap(600, 1000), ms(400), "from 500 to 900");
        assert_eq!(gap(900, 1000), ms(90));
        assert_eq!(gap(900, 3000), ms(2000), "no further success");
        assert_eq!(gap(0, 600), ms(400));
        assert_eq!(WriteLog::default().longest_gap(start, start + ms(70)), ms(70));
    }
}
