//! The steps of a run: history, watchers, writes, results.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::events::{Numbering, Violations, WriteLog};
use super::journal::{Journal, Progress};
use super::phases::{AFTER, BEFORE, Phases, STOPPED};
use super::report::{
    COMPACTED, CreateReport, HistoryReport, LATE, SlowMemory, SlowReport, WatchMemory, WatchReport,
};
use super::revisions::PutRevisions;
use super::scenario::{Scenario, WatchOptions};
use super::stream::{StreamThread, WatcherGroup};
use super::tracker::{Results, WatcherKind};
use crate::error::LoadError;
use crate::load::driver::{Measured, Meter, Plan, Workload, measure, measure_with};
use crate::load::keys::{Distribution, KeySpace};
use crate::load::latency::Latencies;
use crate::load::usage::{Memory, Usage};
use crate::load::work::kv::{KvOptions, KvWorkload, current_revision};
use crate::load::work::leases::Leases;
use crate::load::work::{Outcome, Values};
use crate::runtime::block_on;

const CREATE_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_POLL: Duration = Duration::from_millis(5);
/// How often the server's memory is read while watchers have stopped.
const MEMORY_POLL: Duration = Duration::from_millis(50);
/// Before the server's memory is read with all watchers idle.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// After `--grace`, for the progress notifications that tell skipped events from late ones.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
const HISTORY_CLIENTS: usize = 256;

/// Runs a workload, whose values must have the journal of `watchers`.
pub(crate) fn measure_watched(
    workload: &impl Workload<Output = ()>,
    plan: &Plan,
    watchers: Option<&Watchers>,
) -> Result<Outcome, LoadError> {
    let Some(watchers) = watchers else { return measure(workload, plan).map(Outcome::from) };
    let revision_before = current_revision(&watchers.keys, &plan.endpoints[0])?;
    if watchers.options.scenario == Scenario::Past {
        let history = plan.preparation(HISTORY_CLIENTS).counted(watchers.options.history);
        measure(workload, &history)?.complete("cannot write the history")?;
    }
    watchers.beside(revision_before, || watchers.measure(workload, plan))
}

#[derive(Debug)]
pub(crate) struct Watchers {
    pub(super) options: WatchOptions,
    pub(super) keys: KeySpace,
    /// The endpoints, connections and threads of the watchers. `plan.meter` records the events.
    pub(super) plan: Plan,
    pub(super) groups: Vec<WatcherGroup>,
    pub(super) journal: Arc<Journal>,
    /// The leases of the keys. Their expiry explains deletions that the run has not asked for.
    leases: Option<Leases>,
}

impl Watchers {
    /// In the scenario `slow`, the plan's duration is measured before the stop and again after it.
    pub(crate) fn new(options: &WatchOptions, keys: KeySpace, mut plan: Plan) -> Self {
        let group = |kind, watchers: u64, streams| {
            WatcherGroup::new(kind, watchers as usize, streams, plan.connections)
        };
        let mut groups = vec![group(WatcherKind::Steady, options.watchers, options.streams)];
        let mut phases = Phases::new(None);
        if options.scenario == Scenario::Slow {
            groups.push(group(WatcherKind::Stopping, options.stopped, options.stopped as usize));
            phases = Phases::new(Some((plan.duration, options.stop_for)));
            plan.duration = plan.duration * 2 + options.stop_for;
        }
        let connections = groups.iter().map(|group| group.connections).max().unwrap_or(1);
        plan.threads = plan.threads.clamp(1, connections);
        let numbering =
            if options.scenario == Scenario::All { Numbering::Overall } else { Numbering::ByKey };
        let logs = numbering.logs_of(&(0..keys.count() as u32)).map(|_| WriteLog::default());
        let journal = Journal {
            phases,
            progress: Progress::default(),
            numbering,
            logs: Mutex::new(logs.collect()),
            put_revisions: PutRevisions::default(),
            lag_max: options.lag_max,
            value_check: options.value_check.clone(),
        };
        let journal = Arc::new(journal);
        Self { options: options.clone(), keys, plan, groups, journal, leases: None }
    }

    pub(crate) fn with_leases(self, leases: Option<Leases>) -> Self {
        Self { leases, ..self }
    }

    /// Watchers of the keys of the options, with the endpoints and connections of the writers'
    /// plan.
    pub(crate) fn of_puts(options: &WatchOptions, plan: &Plan) -> Result<Self, LoadError> {
        let keys = KeySpace::new(&options.key_prefix, options.key_count())?;
        Ok(Self::new(options, keys, Plan { meter: Meter::default(), ..plan.clone() }))
    }

    pub(crate) fn journal(&self) -> Arc<Journal> {
        Arc::clone(&self.journal)
    }

    /// The puts of the scenario.
    pub(crate) fn puts(&self, mut values: Values) -> KvWorkload {
        values.journal = Some(self.journal());
        let options = KvOptions { distribution: Distribution::Sequential, ..KvOptions::default() };
        KvWorkload::new(self.options.operation(), self.keys.clone(), values).with_options(options)
    }

    /// Creates the watchers, makes the puts of the scenario, and waits for the events.
    pub(crate) fn run(&self, values: Values, plan: &Plan) -> Result<Outcome, LoadError> {
        let plan = Plan { threads: 1, duration: self.plan.duration, ..plan.clone() };
        measure_watched(&self.puts(values), &plan, Some(self))
    }

    /// Creates the watchers, and calls `work`, which has to call [`Watchers::measure`].
    pub(crate) fn beside(
        &self,
        revision_before: i64,
        work: impl FnOnce() -> Result<Measured<()>, LoadError>,
    ) -> Result<Outcome, LoadError> {
        let memory_before = Memory::of(&self.plan.pids)?;
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let (ready_sender, ready) = sync_channel(self.plan.threads);
            let signal = watch::Sender::new(());
            let mut threads = Vec::new();
            for index in 0..self.plan.threads {
                let thread = StreamThread {
                    index,
                    watchers: self,
                    revision_before,
                    ready: ready_sender.clone(),
                    signal: signal.subscribe(),
                };
                threads.push(scope.spawn(move || block_on(thread.run())));
            }
            for _ in &threads {
                ready.recv().map_err(|_| LoadError::Thread)??;
            }
            let before = Usage::sample(&self.plan.pids)?;
            signal.send_replace(());
            let created = self.wait_for_creation(&before)?;
            let history = self.wait_for_history(&before)?;
            let memory = self.idle_memory(memory_before)?;

            let observer = scope.spawn(|| self.observe_memory(&is_over));
            let calls = work();
            is_over.store(true, Ordering::Relaxed);
            let rss = observer.join().map_err(|_| LoadError::Thread)?;
            let calls = calls?;
            drop(signal);
            let mut results = Results::default();
            for thread in threads {
                results.merge(thread.join().map_err(|_| LoadError::Thread)??);
            }
            let slow = self.slow_report(&results, rss);
            let watch =
                WatchReport { memory, slow, ..self.report(results, &calls, created, history) };
            Ok(Outcome { calls, watch: Some(watch) })
        })
    }

    /// Makes the writes, and waits for their events.
    pub(crate) fn measure(
        &self,
        workload: &impl Workload<Output = ()>,
        plan: &Plan,
    ) -> Result<Measured<()>, LoadError> {
        let calls = measure_with(workload, plan, |window| {
            self.journal.phases.set(window);
            self.plan.meter.start(window);
        })?;
        self.wait_for_events(
            calls.recorder.errors.is_empty() && calls.recorder.violations.is_empty(),
        );
        Ok(calls)
    }

    fn report(
        &self,
        mut results: Results,
        calls: &Measured<()>,
        created: CreateReport,
        history: Option<HistoryReport>,
    ) -> WatchReport {
        let writes = self.journal.logs.lock();
        let falsified = self.journal.put_revisions.disputed();
        let mut violations = Violations { falsified, ..Violations::default() };
        let mut late = 0;
        let mut compacted_events = 0;
        let may_have_expired = self.leases.as_ref().is_some_and(Leases::may_have_expired);
        for log in &mut results.logs {
            if !may_have_expired {
                log.reject_surplus(writes[0].deletes_sent);
            }
            let undelivered = log.finish(&writes);
            late += undelivered.late;
            if log.kind == WatcherKind::Steady {
                compacted_events += undelivered.compacted;
            }
            violations += log.violations;
        }
        if self.plan.is_stopped() || history.as_ref().is_some_and(|history| history.pending > 0) {
            late = 0;
        }
        if late > 0 {
            results.errors.insert(LATE.to_owned(), late);
        }
        if compacted_events > 0 {
            results.errors.insert(COMPACTED.to_owned(), compacted_events);
        }
        let last_received = self.journal.progress.last_received.load(Ordering::Relaxed);
        let mut latencies = Latencies::default();
        results.steady.latencies.iter().for_each(|phase| latencies.merge(phase));
        let events = results.steady.events_in_window + results.stopping.events_in_window;
        WatchReport {
            scenario: self.options.scenario,
            watchers: self.options.watchers,
            streams: self.groups[0].streams,
            keys: self.keys.count(),
            events,
            created,
            memory: None,
            history,
            events_per_second: events as f64 / calls.seconds.max(1e-9),
            latency: latencies.summary(),
            server_cpu_us_per_event: calls.usage.server_us_per(events),
            generator_cpu_us_per_event: calls.usage.generator_us_per(events),
            slow: None,
            cuts: results.cuts,
            compacted: results.compacted,
            compacted_events,
            violations,
            late,
            is_silent: self.journal.phases.instant(last_received).elapsed() >= FINISH_TIMEOUT,
            errors: results.errors,
            meter: self.plan.meter.clone(),
        }
    }

    fn watchers(&self) -> u64 {
        self.groups.iter().map(|group| group.watchers as u64).sum()
    }

    /// Waits until the server has confirmed all watchers.
    fn wait_for_creation(&self, before: &Usage) -> Result<CreateReport, LoadError> {
        let watchers = self.watchers();
        let created = || self.journal.progress.created.load(Ordering::Acquire);
        let error = || self.journal.progress.error.get().cloned();
        self.wait_until(CREATE_TIMEOUT, || created() >= watchers || error().is_some());
        if let Some(source) = error().filter(|_| created() < watchers) {
            return Err(LoadError::Call { action: "cannot watch", source });
        } else if created() < watchers {
            let text = format!("the server confirmed {} of {watchers} watchers", created());
            return Err(LoadError::Usage(text));
        }
        let usage = Usage::sample(&self.plan.pids)?.since(before);
        let seconds =
            self.seconds_since_create(self.journal.progress.last_created.load(Ordering::Relaxed));
        Ok(CreateReport {
            watchers,
            seconds,
            per_second: watchers as f64 / seconds.max(1e-9),
            server_cpu_us_per_watcher: usage.server_us_per(watchers),
            generator_cpu_us_per_watcher: usage.generator_us_per(watchers),
        })
    }

    fn seconds_since_create(&self, until_ns: u64) -> f64 {
        let first = self.journal.progress.first_request.get().copied().unwrap_or(until_ns);
        Duration::from_nanos(until_ns.saturating_sub(first)).as_secs_f64()
    }

    /// Waits until the watchers have received the puts from before their creation.
    fn wait_for_history(&self, before: &Usage) -> Result<Option<HistoryReport>, LoadError> {
        if self.options.scenario != Scenario::Past {
            return Ok(None);
        }
        let expected = self.expected_events();
        let received = || self.journal.progress.received.load(Ordering::Acquire);
        self.wait_until(self.options.patience, || received() >= expected);
        let usage = Usage::sample(&self.plan.pids)?.since(before);
        let events = received();
        let last = self.journal.progress.last_received.load(Ordering::Relaxed);
        let seconds = self.seconds_since_create(last);
        Ok(Some(HistoryReport {
            events,
            pending: expected.saturating_sub(events),
            seconds,
            events_per_second: events as f64 / seconds.max(1e-9),
            server_cpu_us_per_event: usage.server_us_per(events),
        }))
    }

    fn idle_memory(&self, before: Memory) -> Result<Option<WatchMemory>, LoadError> {
        if self.plan.pids.is_empty() {
            return Ok(None);
        }
        std::thread::sleep(SETTLE_TIME);
        let now = Memory::of(&self.plan.pids)?;
        let watchers = self.watchers().max(1) as f64;
        let growth = |now: u64, before: u64| (now as f64 - before as f64) / watchers;
        Ok(Some(WatchMemory {
            before,
            open: now,
            rss_bytes: now.rss_bytes,
            anon_bytes: now.anon_bytes,
            rss_bytes_per_watcher: growth(now.rss_bytes, before.rss_bytes),
            anon_bytes_per_watcher: growth(now.anon_bytes, before.anon_bytes),
        }))
    }

    /// Returns at once unless watchers stop, and the server's process is known.
    fn observe_memory(&self, is_over: &AtomicBool) -> Option<SlowMemory> {
        if self.options.scenario != Scenario::Slow || self.plan.pids.is_empty() {
            return None;
        }
        let phases = &self.journal.phases;
        let mut rss = SlowMemory::default();
        // The server may die.
        while let Ok(Memory { rss_bytes, .. }) = Memory::of(&self.plan.pids)
            && !is_over.load(Ordering::Relaxed)
        {
            if phases.now() < phases.begin(STOPPED) {
                rss.before_bytes = rss_bytes;
                rss.peak_bytes = rss_bytes;
            }
            rss.peak_bytes = rss.peak_bytes.max(rss_bytes);
            std::thread::sleep(MEMORY_POLL);
        }
        Some(rss)
    }

    /// Number of events that all watchers together should receive of the puts so far.
    fn expected_events(&self) -> u64 {
        // The number of puts in all logs below each index.
        let mut sums = vec![0];
        for log in self.journal.logs.lock().iter() {
            sums.push(sums[sums.len() - 1] + log.put_count());
        }
        let mut events = 0;
        for group in &self.groups {
            for watcher in 0..group.watchers {
                let keys = group.watched_range(self.options.scenario, &self.keys, watcher).keys;
                let logs = self.journal.numbering.logs_of(&keys);
                events += sums[logs.end] - sums[logs.start];
            }
        }
        events
    }

    /// Waits until the watchers have received all acknowledged writes, or the server says that it
    /// has sent them.
    /// Unless `has_all_succeeded`, the number of events is not known: a write that has failed may
    /// have one.
    fn wait_for_events(&self, has_all_succeeded: bool) {
        let progress = &self.journal.progress;
        let expected = self.expected_events();
        let deletions = self.journal.logs.lock()[0].deletes.count * self.watchers();
        let has_all = || {
            progress.received.load(Ordering::Acquire) >= expected
                && progress.deletions.load(Ordering::Acquire) >= deletions
        };
        let mut timeout = FINISH_TIMEOUT + self.options.grace;
        if has_all_succeeded {
            self.wait_until(self.options.grace, has_all);
            if has_all() {
                return;
            }
            timeout = FINISH_TIMEOUT;
        }
        let revision =
            self.journal.logs.lock().iter().map(|log| log.last_revision).max().unwrap_or(0);
        progress.final_revision.store(revision, Ordering::Relaxed);
        let streams: u64 = self.groups.iter().map(|group| group.streams as u64).sum();
        let finished = || progress.finished_streams.load(Ordering::Relaxed);
        self.wait_until(timeout, || revision == 0 || finished() == streams);
    }

    fn slow_report(&self, results: &Results, rss: Option<SlowMemory>) -> Option<SlowReport> {
        if self.options.scenario != Scenario::Slow {
            return None;
        }
        let after_bytes = Memory::of(&self.plan.pids).unwrap_or_default().rss_bytes;
        let latencies = &results.steady.latencies;
        Some(SlowReport {
            stopped: self.options.stopped,
            stop_seconds: self.options.stop_for.as_secs_f64(),
            events: results.stopping.events_in_window,
            before: latencies[BEFORE].summary(),
            during: latencies[STOPPED].summary(),
            after: latencies[AFTER].summary(),
            recovery: results.stopping.recoveries.summary(),
            rss: rss.map(|rss| SlowMemory { after_bytes, ..rss }),
        })
    }

    /// Waits until `condition` holds, for `timeout` at most, and not after a stop.
    fn wait_until(&self, timeout: Duration, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + timeout;
        while !condition() && Instant::now() <= deadline && !self.plan.is_stopped() {
            std::thread::sleep(PROGRESS_POLL);
        }
    }
}
