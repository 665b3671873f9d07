//! One run at one scale: create the sandbox, prepare, start all jobs together, clean up.
//!
//! Each job has its own threads. The calling thread supervises them and observes the members.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use castd_check::{Recording, check_recording};

use super::job::Job;
use super::monitor::Monitor;
use super::resources::Resource;
use super::sandbox::{Removed, Sandbox, count_runs};
use super::{CALL_TIMEOUT, STALL_SECONDS_MIN, Settings, aftermath, compaction, preflight};
use crate::client::{Endpoint, Session};
use crate::error::LoadError;
use crate::format::{count, megabytes, printable};
use crate::interrupt;
use crate::load::driver::{Plan, StartGate, Window};
use crate::load::profile::Profile;
use crate::load::recorded::Probe;
use crate::load::usage::cpu_time;
use crate::load::work::Outcome;
use crate::report::{Outage, Progress, RunReport, Span, Stop, build_note};
use crate::runtime::{block_on, until};

/// How long responses and events are waited for after the window.
const DRAIN: Duration = Duration::from_secs(10);
/// Between opening the gate and the first call, so that all threads are awake.
const START_DELAY: Duration = Duration::from_millis(20);
/// How often the generators are counted before `--start-at`.
const COUNT_INTERVAL: Duration = Duration::from_millis(200);
const CLEAN_UP_RETRIES: u32 = 4;
const CLEAN_UP_PAUSE: Duration = Duration::from_secs(1);
/// Kubernetes' interval.
const DEFAULT_COMPACT_EVERY: Duration = Duration::from_secs(300);

type JobThread = JoinHandle<Result<Outcome, LoadError>>;

/// Runs a profile, and removes what it has written whether or not that succeeds.
pub(crate) fn run(
    profile: &Profile,
    scale: u64,
    settings: &Settings,
) -> Result<RunReport, LoadError> {
    block_on(async {
        let trial = Trial::new(profile, scale, settings).await?;
        // Generators that start together share the prefix.
        if count_runs(&trial.session, &settings.prefix).await? > 0 && settings.start_at.is_none() {
            return Err(LoadError::PrefixInUse(settings.prefix.clone()));
        }
        trial.monitor.unseen.iter().filter(|_| settings.shows_progress).for_each(|it| warn(it));
        trial.sandbox.create(&trial.session).await?;
        trial.count_generators().await;
        let report = tokio::select! {
            report = trial.load() => report,
            () = trial.guard() => unreachable!("the guard never returns"),
        };
        let mut problem = trial.clean_up().await.err();
        let harm = aftermath::check(&trial.session, &trial.monitor, &trial.sandbox).await.err();
        let harm = harm.map(|harm| harm.to_string()).inspect(|harm| warn(harm));
        if problem.is_none() {
            problem = trial.sandbox.remove_marker(&trial.session).await.err();
        }
        if let (Err(_), Some(problem)) = (&report, &problem) {
            warn(&problem.to_string());
        }
        let quota_use = trial.monitor.quota_use().await;
        let mut report = RunReport { harm, quota_use, ..report? };
        report.problems.extend(problem.map(|problem| problem.to_string()));
        Ok(report.judged())
    })
}

/// A closed terminal must not prevent the clean-up or the report.
pub(super) fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "loadtest: {}", printable(text));
}

struct Trial<'a> {
    profile: &'a Profile,
    scale: u64,
    settings: &'a Settings,
    session: Session,
    monitor: Monitor,
    sandbox: Sandbox,
    jobs: Vec<Job>,
    /// What the plans of all jobs share, such as `gate` and `stop`.
    plan: Plan,
    gate: Arc<StartGate>,
    stop: Arc<AtomicBool>,
}

impl<'a> Trial<'a> {
    async fn new(
        profile: &'a Profile,
        scale: u64,
        settings: &'a Settings,
    ) -> Result<Self, LoadError> {
        let endpoints = preflight::check(settings).await?;
        let session = Session::new(&endpoints, 0, CALL_TIMEOUT);
        let mut monitor = Monitor::new(&endpoints, settings).await?;
        let gate = Arc::default();
        let stop = Arc::default();
        let plan = Plan {
            endpoints,
            fails_over: settings.fails_over,
            shape: profile.shape(),
            warmup: profile.warmup,
            duration: profile.duration(),
            drain: DRAIN,
            stop: Some(Arc::clone(&stop)),
            budget: Some(Arc::clone(&monitor.budget)),
            gate: Some(Arc::clone(&gate)),
            ..Plan::default()
        };
        let mut sandbox = Sandbox::new(&settings.prefix);
        let job = |index| Job::new(profile, index, scale, settings, &plan, &mut sandbox);
        let jobs = (0..profile.workloads.len()).map(job).collect::<Result<Vec<Job>, _>>()?;
        monitor.admit(jobs.iter().map(Job::demand).collect())?;
        Ok(Self { profile, scale, settings, session, monitor, sandbox, jobs, plan, gate, stop })
    }

    /// Keeps the write budget up to date. Never returns.
    async fn guard(&self) {
        let count_until_start = async {
            while self.settings.start_at.is_some_and(|start| SystemTime::now() < start) {
                tokio::time::sleep(COUNT_INTERVAL).await;
                self.count_generators().await;
            }
        };
        tokio::join!(count_until_start, self.monitor.guard());
    }

    /// After an error the last count stays in force.
    async fn count_generators(&self) {
        if let Ok(runs) = count_runs(&self.session, &self.settings.prefix).await {
            self.monitor.share_room(runs);
        }
    }

    async fn load(&self) -> Result<RunReport, LoadError> {
        let meters: Vec<_> = self.jobs.iter().flat_map(Job::meters).collect();
        let progress = self
            .settings
            .shows_progress
            .then(|| Progress::show(meters.clone(), Arc::clone(&self.plan.connecting)));
        let spawn = |job: Job| std::thread::spawn(move || job.run());
        let threads: Vec<JobThread> = self.jobs.iter().cloned().map(spawn).collect();
        let mut report = self.empty_report();

        let is_ready = self.wait_for_start(&threads, &mut report).await;
        report.stopped = self.stop_reason();
        let Plan { warmup, duration, .. } = self.plan;
        let window = Window::new(Instant::now() + START_DELAY, warmup, duration, false);
        let since_1970 = UNIX_EPOCH.elapsed().unwrap_or_default() + START_DELAY + warmup;
        report.started_unix_ms = since_1970.as_millis() as u64;
        for (_, meter) in meters.iter() {
            meter.start(window);
        }
        self.stop.store(!is_ready, Ordering::Relaxed);
        self.gate.open(window.start);
        let recording = if is_ready { self.supervise(window, &mut report).await } else { None };
        drop(progress);

        let mut outcomes = self.join(threads).await;
        // A stop during the drain shortens it, and missing events are not counted then.
        report.stopped = report.stopped.or(self.stop_reason());
        if report.stopped.is_none() && report.problems.is_empty() {
            // A job that fails interrupts the others. Its error is the cause.
            let is_cause = |it: &_| !matches!(it, Ok(_) | Err(LoadError::Interrupted));
            if let Some(failed) = outcomes.iter().position(is_cause) {
                outcomes.remove(failed)?;
            }
        }
        let has_outage = self.monitor.all().any(|member| !member.is_answering());
        for (job, outcome) in self.jobs.iter().zip(outcomes) {
            report.workloads.extend(job.reports(outcome.ok(), report.seconds, has_outage));
            report.notes.extend(job.key_size_note());
            report.notes.extend(job.short_values_note());
        }
        report.members = self.monitor.reports();
        report.exhausted =
            self.monitor.exhausted().map(|(it, member)| format!("the {} of {member}", it.name()));
        report.notes.extend(build_note());
        report.notes.extend(self.monitor.idle_members_note());
        report.notes.extend(self.monitor.unseen.iter().cloned());
        report.notes.extend(self.plan.endpoints.iter().filter_map(Endpoint::stream_limit_note));
        let pauses =
            Outage::of_generator(&report.workloads).filter(|it| it.seconds() >= STALL_SECONDS_MIN);
        let is_in_run = |it: &Outage| it.end > -warmup.as_secs_f64() && it.start <= report.seconds;
        report.outages =
            self.monitor.outages(window.begin).filter(is_in_run).chain(pauses).collect();
        if let Some(recording) = recording {
            check(&recording, &mut report);
        }
        Ok(report)
    }

    /// Waits until all jobs are at the gate, and for `--start-at`. Returns whether to start.
    async fn wait_for_start(&self, threads: &[JobThread], report: &mut RunReport) -> bool {
        let has_failed =
            || self.stop_reason().is_some() || threads.iter().any(JobThread::is_finished);
        until(|| has_failed() || self.gate.waiting() == threads.len()).await;
        if let Some(start) = self.settings.start_at {
            if SystemTime::now() > start {
                report.problems.push("the preparation was not finished at --start-at".into());
                return false;
            }
            until(|| has_failed() || SystemTime::now() >= start).await;
        }
        !has_failed()
    }

    /// Waits until the window ends, or stops the jobs before. Returns the history of `--check`.
    async fn supervise(&self, window: Window, report: &mut RunReport) -> Option<Recording> {
        let probe =
            self.settings.checks.then(|| Probe::start(&self.plan.endpoints, &self.sandbox.prefix));
        let cpu = || cpu_time(std::process::id()).unwrap_or_default();
        let cpu_before = cpu();
        let interval = self.profile.compact_every.map_or(DEFAULT_COMPACT_EVERY, |time| time.0);
        let compactions =
            compaction::compact_every(&self.session, interval, self.sandbox.marker_key());
        let mut traffic_before = None;
        let whole_window = async {
            tokio::time::sleep_until(window.begin.into()).await;
            traffic_before = Some(self.traffic());
            tokio::time::sleep_until(window.end.into()).await;
        };
        tokio::select! {
            () = whole_window => {}
            () = until(|| self.stop_reason().is_some()) => {}
            () = self.monitor.sample(window.begin, window.end) => {}
            Err(error) = compactions, if self.settings.compacts => {
                report.problems.push(format!("cannot compact: {error}"));
            }
        }
        report.stopped = self.stop_reason();
        if let Some((sent, received)) = traffic_before {
            let now = self.traffic();
            report.sent_bytes = now.0 - sent;
            report.received_bytes = now.1 - received;
        }
        let end = Instant::now().min(window.end);
        self.stop.store(end < window.end, Ordering::Relaxed);
        report.seconds = end.saturating_duration_since(window.begin).as_secs_f64();
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
        let available = window.start.elapsed().max(START_DELAY).mul_f64(cores);
        report.generator_cpu_share = cpu().saturating_sub(cpu_before).div_duration_f64(available);
        let recording = async { Some(probe?.stop().await) };
        tokio::join!(recording, self.monitor.sample_once(window.begin)).0
    }

    /// The bytes that were sent to all endpoints, and received from them.
    fn traffic(&self) -> (u64, u64) {
        let all = || self.plan.endpoints.iter().map(|endpoint| &endpoint.traffic);
        (all().map(|it| it.sent_bytes()).sum(), all().map(|it| it.received_bytes()).sum())
    }

    /// A job may wait for ever for a frozen server. Its thread is left behind then.
    async fn join(&self, threads: Vec<JobThread>) -> Vec<Result<Outcome, LoadError>> {
        let start = Instant::now();
        // One drain each for the responses, the events and the leases, and one to spare.
        let is_late = || start.elapsed() > 4 * self.plan.drain_time();
        until(|| threads.iter().all(JobThread::is_finished) || is_late()).await;
        let result = |thread: JobThread| thread.is_finished().then(|| thread.join().ok())?;
        threads.into_iter().map(|thread| result(thread).unwrap_or(Err(LoadError::Thread))).collect()
    }

    fn stop_reason(&self) -> Option<Stop> {
        if interrupt::is_requested() {
            Some(Stop::Interrupted)
        } else if let Some((resource, _)) = self.monitor.exhausted() {
            Some(if resource == Resource::Quota { Stop::Quota } else { Stop::Resource })
        } else {
            self.monitor.is_cluster_silent().then_some(Stop::Unreachable)
        }
    }

    fn empty_report(&self) -> RunReport {
        let phases = self.profile.phases().map(|(name, time)| Span {
            name: name.to_owned(),
            start: time.start,
            end: time.end,
            is_outage: false,
        });
        RunReport {
            profile: self.profile.name.clone(),
            scale: self.scale,
            unit: self.profile.is_scaled().then(|| self.profile.unit().to_owned()),
            prefixes: vec![self.sandbox.prefix.clone()],
            phases: phases.collect(),
            fails_over: self.settings.fails_over,
            notes: Vec::from_iter(self.settings.data_bytes_max.map(|bytes| {
                format!("Each workload had at most {} of values.", megabytes(bytes as f64))
            })),
            ..RunReport::default()
        }
    }

    async fn clean_up(&self) -> Result<(), LoadError> {
        let action = "cannot remove the keys and leases, use `loadtest clean`";
        // The cluster may still be overloaded, closing the run's connections, or electing a leader.
        let patience = 2 * self.plan.drain_time();
        let mut retries = if self.monitor.is_cluster_silent() { 0 } else { CLEAN_UP_RETRIES };
        // A stalled member may still make writes of this run, so the removal comes afterwards.
        let stalled = self.monitor.wait_for_stalled(patience).await;
        let deadline = Instant::now() + patience;
        while let Err(source) = self.sandbox.remove(&self.session, &mut Removed::default()).await {
            if retries == 0 || Instant::now() > deadline {
                return Err(LoadError::Call { action, source });
            }
            retries -= 1;
            tokio::time::sleep(CLEAN_UP_PAUSE).await;
        }
        if let Some(member) = stalled {
            // `clean` removes only keys that have a marker.
            self.sandbox.create(&self.session).await?;
            let problem = "is stalled, and may still make writes of this run: use `loadtest clean` when it answers";
            return Err(LoadError::server(&member.to_string(), problem));
        }
        if self.settings.compacts {
            let failed = |source| LoadError::Call { action: "cannot compact", source };
            compaction::compact_all(&self.session, self.sandbox.marker_key())
                .await
                .map_err(failed)?;
        }
        Ok(())
    }
}

fn check(recording: &Recording, report: &mut RunReport) {
    let checked = check_recording(recording);
    report.problems.extend(checked.problems.iter().map(|problem| format!("violated: {problem}")));
    if recording.records.tally.ok == 0 {
        report.problems.push("no call of --check succeeded".into());
    }
    let [operations, keys, undecided] =
        [checked.operations, checked.keys, checked.undecided].map(count);
    report.notes.push(format!(
        "History checked: {operations} operations on {keys} keys, {undecided} keys undecided."
    ));
}
