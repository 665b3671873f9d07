//! The steps of a run: history, watchers, puts, results.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::events::Violations;
use super::phases::{AFTER, BEFORE, Phases, STOPPED};
use super::report::{
    CreateReport, HistoryReport, SlowMemory, SlowReport, WatchMemory, WatchReport,
};
use super::scenario::{Scenario, WatchOptions};
use super::stream::{StreamThread, WatcherGroup};
use super::tracker::{Progress, Results, WatcherKind};
use super::writer::{Puts, WatchedPuts};
use crate::client::Endpoint;
use crate::error::LoadError;
use crate::load::driver::{Measured, Meter, Plan, measure};
use crate::load::keys::KeySpace;
use crate::load::latency::Latencies;
use crate::load::usage::{Memory, Usage};
use crate::runtime::block_on;

const CREATE_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_POLL: Duration = Duration::from_millis(5);
/// How often the server's memory is read while watchers have stopped.
const MEMORY_POLL: Duration = Duration::from_millis(50);
/// Before the server's memory is read with all watchers idle.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// After `--grace`, for the progress notifications that tell skipped events from late ones.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
const LATE: &str = "events not received in time";

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Watched {
    pub(crate) puts: Measured<()>,
    pub(crate) watch: WatchReport,
}

/// Creates the watchers, puts as `plan` says, and waits for the events. `events` receives them
/// as they arrive.
pub(crate) fn run(
    options: &WatchOptions,
    value_bytes: usize,
    plan: &Plan,
    events: &Meter,
) -> Result<Watched, LoadError> {
    run_at(&plan.endpoints, options, value_bytes, plan, events)
}

/// As [`run`], with the watchers at other endpoints than the puts.
pub(crate) fn run_at(
    watched: &[Endpoint],
    options: &WatchOptions,
    value_bytes: usize,
    plan: &Plan,
    events: &Meter,
) -> Result<Watched, LoadError> {
    let mut run = Run::new(options, value_bytes, plan)?;
    if options.scenario == Scenario::Past {
        run.history =
            WatchedPuts { lag_max: None, ..run.puts() }.write_history(options.history, plan)?;
    }
    let memory_before = Memory::of(&plan.pids)?;
    std::thread::scope(|scope| {
        let threads = StreamThreads::start(scope, &run, watched, events)?;
        let before = Usage::sample(&plan.pids)?;
        let created = run.create_watchers(threads.create, &before)?;
        let history = run.wait_for_history(&before)?;
        let memory = run.idle_memory(memory_before)?;
        let (measured, rss) = run.measure(scope, events)?;
        let is_behind = history.as_ref().is_some_and(|history| history.pending > 0);
        let puts = measured.outputs.first().ok_or(LoadError::Thread)?;
        if !is_behind {
            run.wait_for_events(puts, measured.recorder.errors.is_empty());
        }
        let mut results = StreamThreads::stop(threads.running)?;
        let counts = results.logs.iter().map(|log| log.missing_and_late(&puts.logs));
        let (missing, late) = counts.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        if late > 0 && !is_behind && !plan.is_stopped() {
            results.errors.insert(LATE.to_owned(), late);
        }
        let mut violations = Violations::default();
        results.logs.iter().for_each(|log| violations += log.violations);
        let mut latencies = Latencies::default();
        results.steady.latencies.iter().for_each(|phase| latencies.merge(phase));
        let meter = events.clone();
        let events = results.steady.events_in_window + results.stopping.events_in_window;
        let watch = WatchReport {
            scenario: options.scenario,
            watchers: options.watchers,
            streams: run.groups[0].streams,
            keys: run.keys.count(),
            events,
            created,
            memory,
            history,
            events_per_second: events as f64 / measured.seconds.max(1e-9),
            latency: latencies.summary(),
            server_cpu_us_per_event: measured.usage.server_us_per(events),
            generator_cpu_us_per_event: measured.usage.generator_us_per(events),
            slow: run.slow_report(&results, rss),
            cuts: results.cuts,
            missing,
            duplicated: violations.duplicated,
            out_of_order: violations.out_of_order,
            split: violations.split,
            unexpected: violations.unexpected,
            errors: results.errors,
            meter,
        };
        let Measured { plan, recorder, seconds, usage, .. } = measured;
        Ok(Watched {
            puts: Measured { plan, recorder, seconds, usage, outputs: Vec::new() },
            watch,
        })
    })
}

struct Run<'a> {
    options: &'a WatchOptions,
    value_bytes: usize,
    /// The plan of the puts.
    plan: Plan,
    groups: Vec<WatcherGroup>,
    keys: KeySpace,
    phases: Arc<Phases>,
    progress: Arc<Progress>,
    /// The puts from before the watchers.
    history: Puts,
}

impl<'a> Run<'a> {
    fn new(options: &'a WatchOptions, value_bytes: usize, plan: &Plan) -> Result<Self, LoadError> {
        let (watchers, connections) = (options.watchers as usize, plan.connections);
        let steady = WatcherGroup::new(WatcherKind::Steady, watchers, options.streams, connections);
        let mut groups = vec![steady];
        let mut plan = plan.clone();
        let mut phases = None;
        if options.scenario == Scenario::Slow {
            let stopped = options.stopped as usize;
            groups.push(WatcherGroup::new(WatcherKind::Stopping, stopped, stopped, connections));
            phases = Some((plan.duration, options.stop_for));
            plan.duration = plan.duration * 2 + options.stop_for;
        }
        let keys = KeySpace::new(&options.key_prefix, options.key_count())?;
        let history = Puts::none(keys.count());
        let (phases, progress) = (Arc::new(Phases::new(phases)), Arc::default());
        Ok(Self { options, value_bytes, plan, groups, keys, phases, progress, history })
    }

    fn watchers(&self) -> u64 {
        self.groups.iter().map(|group| group.watchers as u64).sum()
    }

    fn puts(&self) -> WatchedPuts {
        WatchedPuts {
            keys: self.keys.clone(),
            value_bytes: self.value_bytes,
            txn_keys: self.options.txn_keys(),
            lag_max: self.options.lag_max,
            watchers: self.watchers(),
            earlier: self.history.clone(),
            events: Meter::default(),
            phases: Arc::clone(&self.phases),
            progress: Arc::clone(&self.progress),
        }
    }

    /// Lets the threads create the watchers and waits until the server has confirmed all.
    fn create_watchers(
        &self,
        create: Vec<oneshot::Sender<()>>,
        before: &Usage,
    ) -> Result<CreateReport, LoadError> {
        for thread in create {
            // A thread that has failed is noticed when it is joined.
            let _ = thread.send(());
        }
        let watchers = self.watchers();
        let created = || self.progress.created.load(Ordering::Acquire);
        let error = || self.progress.error.get().cloned();
        self.wait_until(CREATE_TIMEOUT, || created() >= watchers || error().is_some());
        if let Some(source) = error().filter(|_| created() < watchers) {
            return Err(LoadError::Call { action: "cannot watch", source });
        } else if created() < watchers {
            let text = format!("the server confirmed {} of {watchers} watchers", created());
            return Err(LoadError::Usage(text));
        }
        let usage = Usage::sample(&self.plan.pids)?.since(before);
        let seconds = self.seconds_since_create(self.progress.last_created.load(Ordering::Relaxed));
        Ok(CreateReport {
            watchers,
            seconds,
            per_second: watchers as f64 / seconds.max(1e-9),
            server_cpu_us_per_watcher: usage.server_us_per(watchers),
            generator_cpu_us_per_watcher: usage.generator_us_per(watchers),
        })
    }

    fn seconds_since_create(&self, until_ns: u64) -> f64 {
        let first = self.progress.first_request.get().copied().unwrap_or(until_ns);
        Duration::from_nanos(until_ns.saturating_sub(first)).as_secs_f64()
    }

    /// Waits until the watchers have received the puts from before their creation.
    fn wait_for_history(&self, before: &Usage) -> Result<Option<HistoryReport>, LoadError> {
        if self.options.scenario != Scenario::Past {
            return Ok(None);
        }
        let expected = self.expected_events(&self.history);
        let received = || self.progress.received.load(Ordering::Acquire);
        self.wait_until(self.options.patience, || received() >= expected);
        let usage = Usage::sample(&self.plan.pids)?.since(before);
        let events = received();
        let last = self.progress.last_received.load(Ordering::Relaxed);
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

    /// Makes the puts. If watchers stop meanwhile, also observes the server's memory.
    fn measure<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        events: &Meter,
    ) -> Result<(Measured<Puts>, Option<SlowMemory>), LoadError> {
        let is_over = Arc::new(AtomicBool::new(false));
        let is_observed = self.options.scenario == Scenario::Slow && !self.plan.pids.is_empty();
        let observer = is_observed.then(|| {
            let is_over = Arc::clone(&is_over);
            scope.spawn(move || self.observe_memory(&is_over))
        });
        let puts = WatchedPuts { events: events.clone(), ..self.puts() };
        let measured = measure(&puts, &Plan { threads: 1, ..self.plan.clone() });
        is_over.store(true, Ordering::Relaxed);
        let rss =
            observer.map(|thread| thread.join().map_err(|_| LoadError::Thread)).transpose()?;
        Ok((measured?, rss))
    }

    fn observe_memory(&self, is_over: &AtomicBool) -> SlowMemory {
        let mut rss = SlowMemory::default();
        while !is_over.load(Ordering::Relaxed) {
            // The server may have died.
            let Ok(Memory { rss_bytes: now, .. }) = Memory::of(&self.plan.pids) else { break };
            if self.phases.now() < self.phases.begin(STOPPED) {
                (rss.before_bytes, rss.peak_bytes) = (now, now);
            } else {
                rss.peak_bytes = rss.peak_bytes.max(now);
            }
            std::thread::sleep(MEMORY_POLL);
        }
        rss
    }

    /// Number of events that all watchers together should receive of these puts.
    fn expected_events(&self, puts: &Puts) -> u64 {
        // The number of puts of all keys below each index.
        let mut sums = vec![0];
        for log in &puts.logs {
            sums.push(sums[sums.len() - 1] + log.acknowledged.len());
        }
        let of_watcher = |group: &WatcherGroup, watcher| {
            let keys = group.watched_range(self.options.scenario, &self.keys, watcher).keys;
            sums[keys.end as usize] - sums[keys.start as usize]
        };
        let of_group = |group: &WatcherGroup| -> u64 {
            (0..group.watchers).map(|watcher| of_watcher(group, watcher)).sum()
        };
        self.groups.iter().map(of_group).sum()
    }

    /// Waits until the watchers have received all acknowledged puts, or the server says that it has sent them.
    /// Unless `has_all_succeeded`, the number of events is not known: a put that has failed may have one.
    fn wait_for_events(&self, puts: &Puts, has_all_succeeded: bool) {
        let (expected, progress) = (self.expected_events(puts), &self.progress);
        let received = || progress.received.load(Ordering::Acquire);
        self.wait_until(self.options.grace, || received() >= expected);
        if received() < expected || !has_all_succeeded {
            let revision = puts.logs.iter().map(|log| log.last_revision).max().unwrap_or(0);
            progress.final_revision.store(revision, Ordering::Relaxed);
            let streams: u64 = self.groups.iter().map(|group| group.streams as u64).sum();
            let finished = || progress.finished_streams.load(Ordering::Relaxed);
            self.wait_until(FINISH_TIMEOUT, || revision == 0 || finished() == streams);
        }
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

/// A thread with watch streams. Dropping the sender stops it.
type RunningThread<'scope> =
    (oneshot::Sender<()>, ScopedJoinHandle<'scope, Result<Results, LoadError>>);

struct StreamThreads<'scope> {
    running: Vec<RunningThread<'scope>>,
    /// The signals to create the watchers.
    create: Vec<oneshot::Sender<()>>,
}

impl<'scope> StreamThreads<'scope> {
    /// Starts the threads and waits until all streams are open.
    fn start(
        scope: &'scope Scope<'scope, '_>,
        run: &Run<'_>,
        endpoints: &[Endpoint],
        events: &Meter,
    ) -> Result<Self, LoadError> {
        let connections = run.groups.iter().map(|group| group.connections).max().unwrap_or(1);
        let threads = run.plan.threads.clamp(1, connections);
        let (ready_sender, ready) = sync_channel(threads);
        let mut started = Self { running: Vec::new(), create: Vec::new() };
        for index in 0..threads {
            let (create_sender, create) = oneshot::channel();
            let (stop_sender, stop) = oneshot::channel();
            let thread = StreamThread {
                index,
                threads,
                plan: Plan {
                    meter: events.clone(),
                    endpoints: endpoints.to_vec(),
                    ..run.plan.clone()
                },
                is_confined: run.options.is_confined,
                groups: run.groups.clone(),
                scenario: run.options.scenario,
                cut_every: (run.options.scenario == Scenario::Resume)
                    .then_some(run.options.cut_every),
                keys: run.keys.clone(),
                start_revision: run.history.first_revision.unwrap_or(0),
                phases: Arc::clone(&run.phases),
                progress: Arc::clone(&run.progress),
                ready: ready_sender.clone(),
                create,
                stop,
            };
            let handle = scope.spawn(move || block_on(thread.run()));
            started.running.push((stop_sender, handle));
            started.create.push(create_sender);
        }
        for _ in 0..threads {
            ready.recv().map_err(|_| LoadError::Thread)??;
        }
        Ok(started)
    }

    /// Stops the threads and merges their results.
    fn stop(running: Vec<RunningThread<'scope>>) -> Result<Results, LoadError> {
        let mut results = Results::default();
        for (stop, handle) in running {
            drop(stop);
            results.merge(handle.join().map_err(|_| LoadError::Thread)??);
        }
        Ok(results)
    }
}
