//! One round: a new cluster, its clients, the faults, and the check.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use castd_check::{Event, Key, LeaseRecord, NEVER, Nanos, Problem, Recording, check_recording};
use castd_common::errln;
use castd_proto::etcdserverpb::PutRequest;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::Settings;
use super::etcd_race::exits_by_race;
use super::report::{FinishedFault, RoundReport, fault_reports, write_gap_ms};
use crate::client::CallError;
use crate::cluster::faults::swap::{self, Swap};
use crate::cluster::faults::{FaultKind, PlannedFault, inject, plan};
use crate::cluster::program::Program;
use crate::cluster::security::ServerSecurity;
use crate::cluster::{Cluster, ClusterConfig, addresses};
use crate::error::LoadError;
use crate::load::driver::Window;
use crate::load::recorded::{
    Clients, LeaseClients, Recorder, STEADY_TTL, Watchers, encode_key, encode_value, read_all,
};
use crate::load::usage::cpu_time;
use crate::report::{WorkloadReport, json_line, write_file};

/// For all members to serve, at the start and after the last fault.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
/// For castd: so little memory that most values are read from disk. etcd ignores it.
const VARIABLES: &[(&str, &str)] = &[("ETCD_MEMORY_BUDGET", "1000000")];
const MARKER_TIMEOUT: Duration = Duration::from_secs(8);
/// How often the members' processes are checked.
const PROCESS_POLL: Duration = Duration::from_millis(200);
/// Load before each planned swap. etcd's leader sets the version of a new cluster within 4 s.
const SWAP_PAUSE: Duration = Duration::from_secs(5);
/// Load after the last fault.
const CALM: Duration = Duration::from_secs(2);
/// An abandoned lease may live longer than its TTL: an election renews all leases, and the
/// number of leases that expire at once is limited.
const LEASE_GRACE: Duration = Duration::from_secs(5);
/// For watchers to catch up, and to read all events.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The same after the cluster failed to recover.
const FAILED_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a round in the calling thread and checks it. Keeps its directory if it fails.
pub(super) async fn run(settings: &Settings, seed: u64) -> Result<RoundReport, LoadError> {
    let dir = tempfile::Builder::new().prefix("castd-chaos-").tempdir_in(&settings.dir);
    let dir =
        dir.map_err(|error| LoadError::file("cannot create a directory in", &settings.dir, error))?;
    let mut result = run_in(settings, seed, dir.path()).await;
    match &mut result {
        Ok(report) if settings.keeps || !report.problems.is_empty() => {
            report.kept = Some(dir.keep())
        }
        Err(LoadError::Server { .. }) => errln!("data and logs are in {}", dir.keep().display()),
        _ => {}
    }
    result
}

async fn run_in(settings: &Settings, seed: u64, dir: &Path) -> Result<RoundReport, LoadError> {
    let (founders, mut swaps) = swap::founding(&settings.programs);
    swaps.extend(settings.tour.iter().flat_map(|visited| swap::tour(&settings.programs, visited)));
    let is_tour = settings.tour.is_some();
    let mut round = Round::start(settings, founders, seed, dir).await?;
    let clients = Clients::start(
        &settings.clients,
        seed,
        round.cluster.endpoints(),
        round.cluster.processes(),
        &round.recorder,
    );
    let meter = clients.meter();
    let window = Window::new(Instant::now().into_std(), Duration::ZERO, settings.duration, false);
    meter.start(window);
    let watchers = Watchers::start(
        round.cluster.endpoints(),
        round.cluster.processes(),
        &round.recorder,
        seed,
    );
    let watcher_count = watchers.count();
    let leases = LeaseClients::start(round.cluster.endpoints(), &round.recorder, seed, is_tour);
    round.swap_all(&swaps).await?;
    if !is_tour && round.problems.is_empty() {
        let plan = plan(seed, &settings.faults, settings.duration, settings.election_ms);
        round.inject_all(&plan, settings.duration).await?;
    }
    round.recover().await?;
    clients.stop().await;
    let load_seconds = window.start.elapsed().as_secs_f64();
    let calls = WorkloadReport::new("reads and writes", &meter, BTreeMap::new(), load_seconds);
    let servers_cpu = round.cluster.pids().into_iter().filter_map(|pid| cpu_time(pid).ok());
    let servers_cpu_seconds = servers_cpu.sum::<Duration>().as_secs_f64();
    let packets = round.cluster.packets();
    let leases = leases.stop().await;
    let recording = round.finish(leases, watchers).await?;

    let mut check_report = check_recording(&recording);
    let etcd_races = exits_by_race(&round.cluster);
    let Round { recorder, faults, mut problems, .. } = round;
    problems.append(&mut check_report.problems);
    problems.extend(expired_steady_leases(&recording));
    if settings.keeps || !problems.is_empty() {
        let operations = recording.records.operations.iter().map(|one| json_line(one) + "\n");
        write_file(&dir.join("history.jsonl"), &operations.collect::<String>())?;
    }
    let mut successes = recording.records.successes;
    successes.sort_unstable();
    Ok(RoundReport {
        seed,
        members: settings.programs.len(),
        reopened_watches: recording
            .watch_history
            .watch_sessions
            .len()
            .saturating_sub(watcher_count),
        packets,
        servers_cpu_seconds,
        calls,
        load_seconds,
        seconds: Duration::from_nanos(recorder.now()).as_secs_f64(),
        tally: recording.records.tally,
        faults: fault_reports(faults, &successes),
        write_gap_ms: write_gap_ms(&successes, 0, NEVER, NEVER),
        check_report,
        problems,
        etcd_races,
        kept: None,
    })
}

/// The checker lets a lease expire whose renewals failed for a whole TTL. In a tour they must not.
fn expired_steady_leases(recording: &Recording) -> impl Iterator<Item = Problem> {
    let has_expired = move |lease: &&LeaseRecord| {
        let mut ends =
            lease.keys.iter().filter_map(|key| recording.watch_history.lease_ends.get(key));
        lease.denied.is_some() || ends.any(|end| *end < lease.abandoned.unwrap_or(NEVER))
    };
    let steady = recording.leases.iter().filter(|lease| lease.ttl == STEADY_TTL);
    steady
        .filter(has_expired)
        .map(|lease| Problem::new("no renewed lease expires", format!("lease {:x}", lease.id)))
}

struct Round {
    cluster: Cluster,
    recorder: Recorder,
    faults: Vec<FinishedFault>,
    faults_under_etcd: Vec<Range<Nanos>>,
    problems: Vec<Problem>,
    catch_up_timeout: Duration,
}

impl Round {
    /// Starts a cluster and waits until all members serve.
    async fn start(
        settings: &Settings,
        founders: Vec<Program>,
        seed: u64,
        dir: &Path,
    ) -> Result<Self, LoadError> {
        let hosts = addresses(founders.len());
        let mut cluster = Cluster::create(ClusterConfig {
            founders,
            replicas: settings.replicas,
            security: ServerSecurity::new(settings.has_tls, settings.has_users, &hosts, dir)?,
            has_auto_tls: !settings.has_tls,
            has_network: settings.has_network,
            has_disks: settings.faults.iter().any(|kind| kind.needs_disk()),
            variables: VARIABLES,
            dir: dir.to_owned(),
            seed,
            ..ClusterConfig::default()
        })?;
        cluster.start_all().await?;
        cluster.wait_serving(READY_TIMEOUT).await?;
        cluster.add_users(READY_TIMEOUT).await?;
        Ok(Self {
            cluster,
            recorder: Recorder::new(),
            faults: Vec::new(),
            faults_under_etcd: Vec::new(),
            problems: Vec::new(),
            catch_up_timeout: CATCH_UP_TIMEOUT,
        })
    }

    /// Makes planned swaps, up to the first that fails.
    async fn swap_all(&mut self, swaps: &[Swap]) -> Result<(), LoadError> {
        for (member, program) in swaps {
            self.observe(SWAP_PAUSE).await?;
            let kind = FaultKind::SwapProgram.name();
            let begin = self.recorder.now();
            let text = match swap::swap(&mut self.cluster, *member, program).await {
                Ok(text) => format!("{kind}: {text}"),
                Err(error) => return self.add_failed_fault(&kind, error),
            };
            self.log(&text);
            self.faults.push(FinishedFault { kind, text, begin, end: self.recorder.now() });
        }
        Ok(())
    }

    async fn inject_all(
        &mut self,
        plan: &[PlannedFault],
        duration: Duration,
    ) -> Result<(), LoadError> {
        let end = Instant::now() + duration;
        for planned in plan {
            self.observe(planned.pause).await?;
            if Instant::now() > end {
                break;
            }
            // A fault expects all members to run, and one may have exited.
            self.cluster.start_all().await?;
            self.inject(planned).await?;
        }
        self.observe(end.saturating_duration_since(Instant::now())).await
    }

    async fn inject(&mut self, planned: &PlannedFault) -> Result<(), LoadError> {
        let kind = planned.kind.name();
        let is_under_etcd = swap::is_etcd_leading_castd(&self.cluster).await;
        let begin = self.recorder.now();
        let fault = match inject::begin(&mut self.cluster, planned).await {
            Ok(fault) => fault,
            Err(error) => return self.add_failed_fault(&kind, error),
        };
        self.log(&format!("{} (for {:.1} s)", fault.text, planned.duration.as_secs_f64()));
        self.observe(planned.duration).await?;
        let text = match inject::end(&mut self.cluster, fault).await {
            Ok(text) => text,
            Err(error) => return self.add_failed_fault(&kind, error),
        };
        self.log(&format!("  {kind} has ended"));
        let end = self.recorder.now();
        self.faults_under_etcd.extend(is_under_etcd.then_some(begin..end));
        self.faults.push(FinishedFault { kind, text, begin, end });
        Ok(())
    }

    /// Records a failure of the cluster. A failure of loadtest itself is returned.
    fn add_failed_fault(&mut self, kind: &str, error: LoadError) -> Result<(), LoadError> {
        if matches!(error, LoadError::Thread | LoadError::Usage(_)) {
            return Err(error);
        }
        self.add_problem("faults are survived", format!("{kind}: {error}"));
        Ok(())
    }

    /// Waits, and records members that exit meanwhile.
    async fn observe(&mut self, time: Duration) -> Result<(), LoadError> {
        let end = Instant::now() + time;
        loop {
            for problem in self.cluster.check_processes().await? {
                self.log(&problem.to_string());
                self.problems.push(problem);
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            sleep(left.min(PROCESS_POLL)).await;
        }
    }

    /// After the last fault every member has to serve again.
    async fn recover(&mut self) -> Result<(), LoadError> {
        self.cluster.start_all().await?;
        let start = Instant::now();
        match self.cluster.wait_serving(READY_TIMEOUT).await {
            Ok(()) => self
                .log(&format!("all members serve again ({:.1} s)", start.elapsed().as_secs_f64())),
            Err(error @ LoadError::Thread) => return Err(error),
            Err(error) => {
                self.add_problem("the cluster recovers", error.to_string());
                self.catch_up_timeout = FAILED_CATCH_UP_TIMEOUT;
            }
        }
        self.observe(CALM).await
    }

    /// Waits until leases have expired and watchers have caught up, reads what every member has
    /// stored, and stops the members.
    async fn finish(
        &mut self,
        leases: Vec<LeaseRecord>,
        watchers: Watchers,
    ) -> Result<Recording, LoadError> {
        let longest_ttl = leases.iter().map(|lease| lease.ttl).max().unwrap_or_default();
        self.log("waiting for leases to expire");
        self.observe(longest_ttl + LEASE_GRACE).await?;
        let leases_over = Some(self.recorder.now());
        let mut stored = Vec::new();
        match self.put_marker().await {
            Ok(revision) => {
                for text in watchers.wait_for(revision, self.catch_up_timeout).await {
                    self.add_problem("watchers catch up", text);
                }
                stored = self.read_stored(revision).await;
            }
            Err(failure) => {
                let text = format!("no member accepts a put at the end: {failure}");
                self.add_problem("the cluster recovers", text);
            }
        }
        let watch_history = watchers.stop().await;
        self.stop_members().await?;
        let records = self.recorder.with_records(std::mem::take);
        Ok(Recording {
            records,
            watch_history,
            leases,
            stored,
            leases_over,
            faults_under_etcd: self.faults_under_etcd.clone(),
            ..Recording::default()
        })
    }

    /// All events of every member, whose hashes have to be equal.
    async fn read_stored(&mut self, revision: i64) -> Vec<Vec<Event>> {
        let mut stored = Vec::new();
        let mut hashes = Vec::new();
        for member in 0..self.cluster.len() {
            let endpoints = self.cluster.endpoints();
            let processes = self.cluster.processes();
            match read_all(endpoints, processes, member, revision, self.catch_up_timeout).await {
                Ok(events) => stored.push(events),
                Err(error) => {
                    let text = format!("m{} does not send all events: {error}", member + 1);
                    self.add_problem("the cluster recovers", text);
                }
            }
            match self.cluster.hash(member, revision).await {
                Ok(hash) => hashes.push(hash),
                Err(failure) => {
                    let text = format!("m{} returns no hash: {failure}", member + 1);
                    self.add_problem("the cluster recovers", text);
                }
            }
        }
        if hashes.windows(2).any(|pair| pair[0] != pair[1]) {
            let text = format!("hashes at revision {revision}: {hashes:x?}");
            self.add_problem("members agree", text);
        }
        stored
    }

    /// Puts a key that no client and no lease uses, and returns its revision: a watcher that has reached it has
    /// received everything before.
    async fn put_marker(&self) -> Result<i64, CallError> {
        let key = encode_key(Key::MAX);
        let value = encode_value(self.recorder.next_value());
        let put = PutRequest { key, value, ..PutRequest::default() };
        let response = self.cluster.root_session(0, MARKER_TIMEOUT).call_any(&put).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// SIGTERM has to end every member.
    async fn stop_members(&mut self) -> Result<(), LoadError> {
        for member in 0..self.cluster.len() {
            match self.cluster.stop(&[member], Signal::TERM).await {
                Ok(_) => {}
                Err(error @ LoadError::Thread) => return Err(error),
                Err(error) => self.add_problem("SIGTERM ends a member", error.to_string()),
            }
        }
        self.observe(Duration::ZERO).await
    }

    fn add_problem(&mut self, guarantee: &'static str, text: String) {
        let problem = Problem::new(guarantee, text);
        self.log(&problem.to_string());
        self.problems.push(problem);
    }

    /// Prints what happens, with the time since the start of the history.
    fn log(&self, text: &str) {
        errln!("[{:8.3}] {text}", Duration::from_nanos(self.recorder.now()).as_secs_f64());
    }
}
