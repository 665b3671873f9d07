//! The watch streams of one thread.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use castd_proto::etcdserverpb::WatchCreateRequest;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;

use super::Watchers;
use super::phases::{AFTER, END, STOPPED};
use super::scenario::{Scenario, WatchedRange};
use super::tracker::{Chunk, Results, Tracker, WatcherKind};
use crate::client::{CallError, Connection, FlowControl, WatchRequests, WatchStream};
use crate::error::LoadError;
use crate::load::keys::KeySpace;

/// One cut in so many closes the whole connection.
const CONNECTION_CUTS: u32 = 4;

/// A thread asks one of its streams for its progress this often, which adds no load worth measuring.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Watchers of one kind.
#[derive(Debug, Clone, Copy)]
pub(super) struct WatcherGroup {
    pub(super) kind: WatcherKind,
    pub(super) watchers: usize,
    /// Streams that the watchers share.
    pub(super) streams: usize,
    /// Connections that the streams share.
    pub(super) connections: usize,
}

impl WatcherGroup {
    /// Each stream has a watcher, and each connection a stream.
    pub(super) fn new(
        kind: WatcherKind,
        watchers: usize,
        streams: usize,
        connections: usize,
    ) -> Self {
        let streams = streams.clamp(1, watchers.max(1));
        Self { kind, watchers, streams, connections: connections.clamp(1, streams) }
    }

    pub(super) fn watched_range(
        &self,
        scenario: Scenario,
        keys: &KeySpace,
        watcher: usize,
    ) -> WatchedRange {
        match self.kind {
            WatcherKind::Steady => scenario.watched_range(keys, watcher),
            WatcherKind::Stopping => WatchedRange::key(keys, watcher as u64 % keys.count()),
        }
    }

    fn flow_control(&self) -> FlowControl {
        match self.kind {
            WatcherKind::Steady => FlowControl::STREAMING,
            WatcherKind::Stopping => FlowControl::like_go(self.streams.div_ceil(self.connections)),
        }
    }
}

/// One thread with its share of each group's connections.
pub(super) struct StreamThread<'a> {
    pub(super) index: usize,
    pub(super) watchers: &'a Watchers,
    /// The store's revision before the first write that the watchers have to see.
    pub(super) revision_before: i64,
    /// Receives one message when all streams are open or one failed.
    pub(super) ready: SyncSender<Result<(), LoadError>>,
    /// A change creates the watchers. Dropping its sender ends the thread.
    pub(super) signal: watch::Receiver<()>,
}

impl StreamThread<'_> {
    pub(super) async fn run(mut self) -> Result<Results, LoadError> {
        let Watchers { journal, keys, plan, .. } = self.watchers;
        let tracker = Tracker::new(
            Arc::clone(journal),
            keys.table(),
            self.revision_before,
            plan.meter.clone(),
        );
        let streams = match self.open_all(&tracker).await {
            Ok(streams) => streams,
            Err(error) => {
                // The starter returns this error and ignores that of the thread.
                let _ = self.ready.send(Err(error));
                return Err(LoadError::Thread);
            }
        };
        self.ready.send(Ok(())).map_err(|_| LoadError::Thread)?;
        self.signal.changed().await.map_err(|_| LoadError::Thread)?;
        let progress = &journal.progress;
        progress.first_request.get_or_init(|| journal.phases.now());
        let mut unfinished: Vec<(WatchRequests, Rc<Cell<i64>>)> = Vec::new();
        let steady = streams.iter().filter(|stream| stream.kind == WatcherKind::Steady);
        tokio::task::spawn_local(request_progress(steady.map(|it| it.watch.requests()).collect()));
        for stream in streams {
            unfinished.push((stream.watch.requests(), Rc::clone(&stream.progress_revision)));
            tokio::task::spawn_local(stream.run());
        }
        let is_over = || {
            if let revision @ 1.. = progress.final_revision.load(Ordering::Relaxed) {
                let finished = unfinished.extract_if(.., |(_, it)| it.get() >= revision).count();
                progress.finished_streams.fetch_add(finished as u64, Ordering::Relaxed);
                // etcd ignores the request while a watcher of the stream is behind.
                for (requests, _) in unfinished.iter() {
                    requests.request_progress();
                }
            }
            self.signal.has_changed().is_err()
        };
        plan.meter.observe_thread(is_over).await;
        Ok(tracker.take_results())
    }

    /// Opens this thread's streams, without watchers.
    async fn open_all(&self, tracker: &Rc<Tracker>) -> Result<Vec<Stream>, LoadError> {
        let failed = |source| LoadError::Call { action: "cannot watch", source };
        let Watchers { options, groups, plan, .. } = self.watchers;
        let step = if options.starts_at_first_endpoint { plan.endpoints.len() } else { 1 };
        let mut streams = Vec::new();
        for group in groups {
            let numbers = (self.index..group.connections).step_by(plan.threads);
            let connect = async |number: usize| {
                if plan.is_stopped() {
                    return Err(LoadError::Interrupted);
                }
                plan.connect_watchers(number * step, group.flow_control()).await
            };
            for (number, connection) in plan.connecting.open_all(numbers, connect).await? {
                let has_cut = Rc::default();
                for stream in (number..group.streams).step_by(group.connections) {
                    let stream = self.open(group, stream, &connection, &has_cut, tracker);
                    streams.push(stream.await.map_err(failed)?);
                }
            }
        }
        Ok(streams)
    }

    /// Opens stream number `number` of a group, for its share of the watchers.
    async fn open(
        &self,
        group: &WatcherGroup,
        number: usize,
        connection: &Rc<Connection>,
        has_cut_connection: &Rc<Cell<bool>>,
        tracker: &Rc<Tracker>,
    ) -> Result<Stream, CallError> {
        let Watchers { options, keys, plan, .. } = self.watchers;
        let start_revision =
            if options.scenario == Scenario::Past { self.revision_before + 1 } else { 0 };
        let mut requests = Vec::new();
        let mut end = 0;
        for watcher in (number..group.watchers).step_by(group.streams) {
            let range = group.watched_range(options.scenario, keys, watcher);
            end = tracker.add(range.keys, group.kind) + 1;
            requests.push(WatchCreateRequest {
                key: range.key,
                range_end: range.range_end,
                start_revision,
                prev_kv: options.prev_kv,
                ..Default::default()
            });
        }
        let watchers = end - requests.len()..end;
        let mut watch = WatchStream::open(connection, requests).await?;
        watch.renews_compacted = true;
        Ok(Stream {
            tracker: Rc::clone(tracker),
            watchers,
            watch,
            kind: group.kind,
            fails_over: plan.fails_over,
            cut_every: (options.scenario == Scenario::Resume).then_some(options.cut_every),
            has_cut_connection: Rc::clone(has_cut_connection),
            progress_revision: Rc::default(),
            random: SmallRng::seed_from_u64(number as u64),
        })
    }
}

/// Gives the server the chance to report its progress ahead of events.
async fn request_progress(streams: Vec<WatchRequests>) {
    for requests in streams.iter().cycle() {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        requests.request_progress();
    }
}

/// A watch stream that the scenario stops or cuts.
struct Stream {
    tracker: Rc<Tracker>,
    /// Indexes of its watchers in the tracker.
    watchers: Range<usize>,
    watch: WatchStream,
    kind: WatcherKind,
    /// With failover, a lost connection is no error.
    fails_over: bool,
    cut_every: Option<Duration>,
    /// Whether a stream of its connection has ever cut that connection.
    has_cut_connection: Rc<Cell<bool>>,
    /// Revision of the latest progress notification.
    progress_revision: Rc<Cell<i64>>,
    random: SmallRng,
}

impl Stream {
    async fn run(mut self) {
        loop {
            let error = match self.time_to_cut() {
                None => Some(self.read().await),
                Some(time) => tokio::time::timeout(time, self.read()).await.ok(),
            };
            let is_expected = self.fails_over || self.has_cut_connection.get();
            match error {
                None => self.cut(),
                Some(error) if is_expected && error.is_unavailable() => {}
                Some(error) => {
                    self.tracker.count_error(error.to_string());
                    self.tracker.journal.progress.error.get_or_init(|| error);
                }
            }
        }
    }

    /// Reads until the stream breaks.
    async fn read(&mut self) -> CallError {
        loop {
            if self.kind == WatcherKind::Stopping {
                self.wait_while_stopped().await;
            }
            let tracker = &self.tracker;
            let watchers = &self.watchers;
            let mut chunk = Chunk::default();
            let result =
                self.watch.read(|it| tracker.record(it, watchers.clone(), &mut chunk)).await;
            tracker.end_chunk(&chunk);
            if chunk.progress_revision > 0 {
                self.progress_revision.set(chunk.progress_revision);
            }
            if let Err(error) = result {
                return error;
            }
        }
    }

    fn cut(&mut self) {
        self.tracker.count_cut();
        self.watch.close();
        if self.random.random_ratio(1, CONNECTION_CUTS) {
            self.has_cut_connection.set(true);
            self.watch.connection().abort();
        }
    }

    async fn wait_while_stopped(&self) {
        let phases = &self.tracker.journal.phases;
        if phases.phase(phases.now()) == Some(STOPPED) {
            tokio::time::sleep_until(phases.instant(phases.begin(AFTER)).into()).await;
        }
    }

    /// Time until the stream is to be cut; `None` for never.
    fn time_to_cut(&mut self) -> Option<Duration> {
        let phases = &self.tracker.journal.phases;
        let mean = self.cut_every?;
        let is_over = phases.now() >= phases.begin(END);
        (!is_over).then(|| mean.mul_f64(self.random.random_range(0.0..2.0)))
    }
}
