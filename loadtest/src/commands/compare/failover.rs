//! Members end while clients write: how long no write succeeds, and whether any is lost.
//!
//! Writes are due at a constant rate, each to the next member in turn, or to the one after it if
//! that has no connection. No write waits for another one, and none is repeated: a write that
//! the cluster does not answer must not hide that it serves others again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::PutRequest;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use super::binary::Binary;
use super::metrics::{
    APPLIED, ELECTIONS, FAILED, GAP_BEFORE, LOST, Metrics, READY, Row, SLOWEST, WRITE_GAP,
};
use super::servers::Servers;
use super::settings::{Settings, VALUE_BYTES};
use crate::client::{CallError, Channel};
use crate::cluster::resets::reset_connections;
use crate::error::LoadError;
use crate::load::driver::{COUNTED_DURATION_MAX, Client, Done, Partition, Plan, Workload, measure};
use crate::load::keys::KeySpace;
use crate::load::work::Values;
use crate::load::work::kv::read_revisions;
use crate::runtime::block_on;

/// Writes before the signal.
const BEFORE: Duration = Duration::from_secs(3);
/// Writes after the signal: several election timeouts.
const AFTER: Duration = Duration::from_secs(6);
/// Writes after each restart of a rolling restart.
const AFTER_RESTART: Duration = Duration::from_secs(1);
/// The longest pause between two resets.
const RESET_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Longer than a server's request timeout, which is 5 s and two election timeouts.
const DRAIN: Duration = Duration::from_secs(12);
const WRITES_MAX: u64 = 10_000_000;
/// The most writes in flight: others are not sent.
const IN_FLIGHT_MAX: usize = 10_000;

/// Sends `signal` to the leader, restarts it, and checks every member for the acknowledged writes.
pub(super) fn run(
    name: &str,
    signal: Signal,
    rate: f64,
    binary: &Binary,
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    let leader = servers.leader()?;
    let writes = write_during(servers, rate, |servers| {
        block_on(servers.cluster.signal_end(leader, signal))?;
        std::thread::sleep(AFTER);
        Ok(())
    })?;
    block_on(servers.cluster.wait_exit(leader))?;
    servers.start_all()?;
    check(name, binary, servers, writes, servers.cluster.ready_time(leader))
}

/// Restarts one member after the other, and checks every member for the acknowledged writes.
pub(super) fn restart_all(
    name: &str,
    rate: f64,
    binary: &Binary,
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    let writes = write_during(servers, rate, |servers| {
        for index in 0..servers.cluster.len() {
            servers.restart(index)?;
            std::thread::sleep(AFTER_RESTART);
        }
        Ok(())
    })?;
    check(name, binary, servers, writes, servers.ready_time())
}

/// Resets the connections of one follower at random times, and counts the elections.
pub(super) fn reset_follower(
    name: &str,
    settings: &Settings<'_>,
    binary: &Binary,
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    let (leader, follower) = servers.roles()?;
    let follower = servers.cluster.pid(follower)?;
    let first_term = servers.term(leader)?;
    let writes = write_during(servers, settings.restart_rate, |servers| {
        let started = Instant::now();
        let mut random = SmallRng::seed_from_u64(1);
        let mut resets = 0;
        while started.elapsed() < settings.seconds {
            resets += reset_connections(follower, &servers.cluster.peer_ports())
                .map_err(|error| servers.error(&format!("cannot reset connections: {error}")))?;
            std::thread::sleep(RESET_PAUSE_MAX.mul_f64(random.random()));
        }
        if resets == 0 { Err(servers.error("a follower has no connections")) } else { Ok(()) }
    })?;
    let mut row = check(name, binary, servers, writes, servers.ready_time())?;
    row.metrics.insert(ELECTIONS, servers.term(leader)?.saturating_sub(first_term) as f64);
    Ok(row)
}

/// The writes around a disruption.
struct Writes {
    keys: KeySpace,
    log: WriteLog,
    /// The longest time from when a write was due to its acknowledgement.
    slowest_ms: f64,
    errors: BTreeMap<String, u64>,
    /// When the first member got its signal.
    signalled: Instant,
    end: Instant,
}

/// Writes on another thread, from [`BEFORE`] the call of `disrupt` until it returns.
fn write_during(
    servers: &mut Servers,
    rate: f64,
    disrupt: impl FnOnce(&mut Servers) -> Result<(), LoadError>,
) -> Result<Writes, LoadError> {
    let keys = KeySpace::new("", WRITES_MAX)?;
    let stop = Arc::new(AtomicBool::new(false));
    let workload = UniquePuts { keys: keys.clone(), values: Values::new(VALUE_BYTES) };
    let plan = Plan {
        endpoints: servers.endpoints(),
        fails_over: true,
        clients: IN_FLIGHT_MAX,
        rate: Some(rate),
        duration: COUNTED_DURATION_MAX,
        total: Some(WRITES_MAX),
        drain: DRAIN,
        stop: Some(Arc::clone(&stop)),
        ..Plan::default()
    };
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| measure(&workload, &plan));
        std::thread::sleep(BEFORE);
        let signalled = Instant::now();
        let disrupted = disrupt(servers);
        let end = Instant::now();
        stop.store(true, Ordering::Relaxed);
        let mut measured = writing.join().map_err(|_| LoadError::Thread)??;
        let log = measured.outputs.pop().ok_or(LoadError::Thread)?;
        let slowest_ms = measured.recorder.latencies.summary().max_ms;
        let errors = measured.recorder.errors;
        disrupted.map(|()| Writes { keys, log, slowest_ms, errors, signalled, end })
    })
}

fn check(
    name: &str,
    binary: &Binary,
    servers: &Servers,
    writes: Writes,
    ready: Duration,
) -> Result<Row, LoadError> {
    let Writes { keys, log, slowest_ms, errors, signalled, end } = writes;
    let mut lost = 0_u64;
    let mut applied = 0;
    for endpoint in servers.endpoints() {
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
        (SLOWEST, ms(log.slowest_failure).max(slowest_ms)),
        (FAILED, errors.values().sum::<u64>() as f64),
        (LOST, lost as f64),
        (READY, ready.as_secs_f64()),
    ]);
    // Failed writes are expected. Lost ones are not, and writes must succeed again.
    let has_recovered = log.acknowledged.last().is_some_and(|write| write.at > signalled);
    let failures = lost + u64::from(!has_recovered);
    Ok(Row { failures, broken_guarantees: lost, errors, ..Row::new(name, &binary.name, metrics) })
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
    started: u64,
    /// The longest time until a write failed.
    slowest_failure: Duration,
}

impl WriteLog {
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

/// Puts each key once, on one thread.
#[derive(Debug, Clone)]
struct UniquePuts {
    keys: KeySpace,
    values: Values,
}

struct Writer {
    puts: UniquePuts,
    log: Rc<RefCell<WriteLog>>,
    channel: Rc<Channel>,
}

impl Workload for UniquePuts {
    type State = RefCell<WriteLog>;
    type Client = Writer;
    type Output = WriteLog;

    fn state(&self, _: Partition) -> Self::State {
        RefCell::default()
    }

    fn client(&self, log: &Rc<Self::State>, _: usize, channel: Rc<Channel>) -> Writer {
        Writer { puts: self.clone(), log: Rc::clone(log), channel }
    }

    fn output(&self, log: &Self::State) -> WriteLog {
        log.take()
    }
}

impl Client for Writer {
    async fn call(&mut self) -> Result<Done, CallError> {
        let number = self.log.borrow().started;
        let sent = Instant::now();
        self.log.borrow_mut().started += 1;
        let key = self.puts.keys.key(number);
        let value = self.puts.values.next(number, &key, &mut SmallRng::seed_from_u64(number));
        let put = PutRequest { key, value, ..PutRequest::default() };
        let response = self.channel.call(&put).await;
        let log = &mut *self.log.borrow_mut();
        let at = Instant::now();
        let response =
            response.inspect_err(|_| log.slowest_failure = log.slowest_failure.max(at - sent))?;
        let revision = response.header.unwrap_or_default().revision;
        log.acknowledged.push(Acknowledged { number, revision, at });
        Ok(Done::ONE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_gap_starts_at_the_last_success_before_the_signal() {
        let start = Instant::now();
        let ms = Duration::from_millis;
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
