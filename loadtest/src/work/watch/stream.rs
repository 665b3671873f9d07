//! The watch streams of one thread.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{RangeRequest, WatchRequest};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::sync::oneshot;

use super::phases::{AFTER, END, Phases, STOPPED};
use super::scenario::{Scenario, WatchedRange};
use super::tracker::{Progress, Results, Tracker, WatcherKind};
use crate::driver::Plan;
use crate::error::LoadError;
use crate::grpc::{
    CallError, Connection, FlowControl, GrpcClient, MessageReader, Method, RequestStream,
    ResponseChunks, methods,
};
use crate::keys::KeySpace;
use crate::runtime::BusyClock;

/// One cut in so many closes the whole connection.
const CONNECTION_CUTS: u32 = 4;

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
pub(super) struct StreamThread {
    pub(super) index: usize,
    pub(super) threads: usize,
    /// Its meter receives the events.
    pub(super) plan: Plan,
    pub(super) groups: Vec<WatcherGroup>,
    pub(super) scenario: Scenario,
    /// Mean time between two cuts of a stream; `None` to cut none.
    pub(super) cut_every: Option<Duration>,
    pub(super) keys: KeySpace,
    /// See [`WatchedRange::confine`].
    pub(super) is_confined: bool,
    /// Where the watchers start; 0 for the current revision.
    pub(super) start_revision: i64,
    pub(super) phases: Arc<Phases>,
    pub(super) progress: Arc<Progress>,
    /// Receives one message when all streams are open or one failed.
    pub(super) ready: SyncSender<Result<(), LoadError>>,
    /// The signal to create the watchers.
    pub(super) create: oneshot::Receiver<()>,
    /// Ends the thread when its sender is dropped.
    pub(super) stop: oneshot::Receiver<()>,
}

impl StreamThread {
    pub(super) async fn run(self) -> Result<Results, LoadError> {
        let (phases, progress) = (Arc::clone(&self.phases), Arc::clone(&self.progress));
        let tracker = Tracker::new(phases, progress, self.keys.table());
        tracker.set_meter(self.plan.meter.clone());
        let streams = match self.open_all(&tracker).await {
            Ok(streams) => streams,
            Err(error) => {
                // The starter returns this error and ignores that of the thread.
                let _ = self.ready.send(Err(error));
                return Err(LoadError::Thread);
            }
        };
        self.ready.send(Ok(())).map_err(|_| LoadError::Thread)?;
        self.create.await.map_err(|_| LoadError::Thread)?;
        for (stream, io) in streams {
            tokio::task::spawn_local(stream.run(io));
        }
        let busy = BusyClock::start();
        // Always an error: nothing is sent.
        let _ = self.stop.await;
        if let Some(meter) = &self.plan.meter {
            meter.record_busy(busy.share());
        }
        Ok(tracker.take_results())
    }

    /// Opens this thread's streams, without watchers.
    async fn open_all(&self, tracker: &Rc<Tracker>) -> Result<Vec<(Stream, StreamIo)>, LoadError> {
        let failed = |source| LoadError::Call { action: "cannot watch", source };
        let mut streams = Vec::new();
        for group in &self.groups {
            for number in (self.index..group.connections).step_by(self.threads) {
                if self.plan.is_stopped() {
                    return Err(LoadError::Interrupted);
                }
                let endpoint = self.plan.endpoint_of(number).clone();
                let connection = Connection::open_with(endpoint, group.flow_control()).await;
                let connection = connection.map_err(LoadError::Connect)?;
                for stream in (number..group.streams).step_by(group.connections) {
                    let grpc = GrpcClient::new(&connection);
                    let mut stream = self.stream(group, stream, grpc, tracker);
                    let io = stream.open().await.map_err(failed)?;
                    streams.push((stream, io));
                }
            }
        }
        Ok(streams)
    }

    /// Stream number `number` of a group, with its share of the watchers.
    fn stream(
        &self,
        group: &WatcherGroup,
        number: usize,
        grpc: GrpcClient,
        tracker: &Rc<Tracker>,
    ) -> Stream {
        let mut watchers = 0..0;
        for watcher in (number..group.watchers).step_by(group.streams) {
            let mut range = group.watched_range(self.scenario, &self.keys, watcher);
            if self.is_confined {
                range.confine(&self.keys);
            }
            let index = tracker.add(range, group.kind, self.start_revision);
            let first = if watchers.is_empty() { index } else { watchers.start };
            watchers = first..index + 1;
        }
        Stream {
            tracker: Rc::clone(tracker),
            watchers,
            kind: group.kind,
            cut_every: self.cut_every,
            random: SmallRng::seed_from_u64(number as u64),
            method: grpc.method(methods::WATCH),
            grpc,
        }
    }
}

/// A watch stream, which is opened again after each cut.
struct Stream {
    tracker: Rc<Tracker>,
    /// Indexes of its watchers in the tracker.
    watchers: Range<usize>,
    kind: WatcherKind,
    cut_every: Option<Duration>,
    random: SmallRng,
    method: Method,
    grpc: GrpcClient,
}

struct StreamIo {
    /// Kept open: the server ends the stream when the client closes its half.
    requests: RequestStream,
    responses: ResponseChunks,
    reader: MessageReader,
}

impl Stream {
    async fn run(mut self, mut io: StreamIo) {
        loop {
            let time_to_cut = self.time_to_cut();
            let reading = self.create_and_read(&mut io);
            let ended = match time_to_cut {
                None => Some(reading.await),
                Some(time) => tokio::time::timeout(time, reading).await.ok(),
            };
            match ended {
                None => {
                    self.tracker.count_cut();
                    if self.random.random_ratio(1, CONNECTION_CUTS) {
                        self.grpc.connection().abort();
                    }
                }
                // Another stream's cut closed the connection.
                Some(error)
                    if self.cut_every.is_some()
                        && error.is_connection_lost()
                        && self.grpc.is_outdated() => {}
                Some(error) => return self.tracker.count_error(error.to_string()),
            }
            drop(io);
            io = self.reopen().await;
        }
    }

    /// Creates or resumes the watchers and reads until the stream ends, which it should not.
    async fn create_and_read(&self, io: &mut StreamIo) -> CallError {
        if let Err(error) = self.create_watchers(&mut io.requests) {
            return error;
        }
        loop {
            if self.kind == WatcherKind::Stopping {
                self.wait_while_stopped().await;
            }
            let recorded = match io.responses.next().await {
                Ok(Some(chunk)) => self.tracker.record(&mut io.reader, &chunk, self.watchers.start),
                Ok(None) => {
                    let ended = || CallError::InvalidResponse("the server ended a watch".into());
                    return io.reader.finish().err().unwrap_or_else(ended);
                }
                Err(error) => Err(error),
            };
            if let Err(error) = recorded {
                return error;
            }
        }
    }

    fn create_watchers(&self, requests: &mut RequestStream) -> Result<(), CallError> {
        let now = self.tracker.phases.now();
        self.tracker.progress.first_request.fetch_min(now, Ordering::Relaxed);
        for watcher in self.watchers.clone() {
            let create = self.tracker.create_request(watcher);
            let request_union = Some(RequestUnion::CreateRequest(create));
            requests.send(&WatchRequest { request_union })?;
        }
        Ok(())
    }

    async fn wait_while_stopped(&self) {
        let phases = &self.tracker.phases;
        if phases.phase(phases.now()) == Some(STOPPED) {
            tokio::time::sleep_until(phases.instant(phases.begin(AFTER)).into()).await;
        }
    }

    /// Time until the stream is to be cut; `None` for never.
    fn time_to_cut(&mut self) -> Option<Duration> {
        let phases = &self.tracker.phases;
        let mean = self.cut_every?;
        let is_over = phases.now() >= phases.begin(END);
        (!is_over).then(|| mean.mul_f64(self.random.random_range(0.0..2.0)))
    }

    async fn open(&mut self) -> Result<StreamIo, CallError> {
        let (requests, responses) = self.grpc.open_raw(&self.method).await?;
        Ok(StreamIo { requests, responses, reader: MessageReader::default() })
    }

    /// Opens the stream again, over a new connection if necessary.
    async fn reopen(&mut self) -> StreamIo {
        loop {
            self.grpc.reconnect().await;
            if self.grpc.connection().token().is_some() && !self.watchers.is_empty() {
                // A unary call replaces an expired token. Other errors show again in the stream.
                let key = self.tracker.create_request(self.watchers.start).key;
                let get = RangeRequest { key, serializable: true, ..RangeRequest::default() };
                let _ = self.grpc.call(&get).await;
            }
            if let Ok(io) = self.open().await {
                return io;
            }
        }
    }
}
