//! The actor of a WatchHub shard: mailboxes, channels and timers around [`HubCore`].

use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::{Duration, Instant};

use castd_storage::damage::Damage;
use castd_storage::mvcc::View;
use foldhash::HashMap;
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::core::{HubCore, HubSettings, Outbox};
use super::metrics::{HubMetrics, RevisionTimes};
use super::pace::Pace;
use super::store_read::{StoreEvents, StoreRead};
use super::stream::RequiredRoom;
use crate::framework::{
    Actor, Context, Inbox, KeptViews, Published, UnsentBytes, panic_text, run_blocking,
};
use crate::messages::budgets::Budgets;
use crate::messages::storage_monitor::DamageReporter;
use crate::messages::watch_hub::{
    Chunk, HubMessage, LaggingWatchers, STREAM_CAPACITY_CHUNKS, StreamId,
};

/// Limits how many chunks of responses a shard sends before it yields; see [`Pace`]. Serving one
/// stream once is called a *turn*. A turn costs 1, or more if it reads the store. The shard yields
/// when the total cost of its turns reaches this budget.
const TURN_BUDGET: usize = 64;
/// How often the shard updates the lag metrics, frees what it no longer needs, and looks for a
/// compaction of which it has to inform watchers.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Read-only access to the state that other actors publish.
#[derive(Clone, Debug)]
pub struct HubEdges {
    /// The latest view of the store. May be ahead of the events that the hub has received.
    pub view: Published<View>,
    /// Receives the damage that a read of past events has found.
    pub damages: DamageReporter,
    /// The budget in which the events count until their clients have read them.
    pub unsent: UnsentBytes,
    /// Counts the views that watchers still need after a compaction.
    pub kept_views: KeptViews,
    /// The memory limits. A shard reads them on each tick.
    pub budgets: Published<Budgets>,
}

impl HubEdges {
    fn new_core(&self, settings: HubSettings, metrics: HubMetrics) -> HubCore {
        let Self { view, unsent, kept_views, .. } = self;
        HubCore::new(settings, view.get(), unsent.clone(), kept_views.clone(), metrics)
    }
}

/// A stream that is no longer blocked. If it was waiting for a disk read, the second field holds
/// the result of that read.
type Unblocked = (StreamId, Option<Result<Box<StoreEvents>, Damage>>);

/// Maximum number of concurrent disk reads of a shard.
const DISK_READS_MAX: usize = 4;

/// Streams that cannot be sent their next chunk yet, because their channel is full or because the
/// chunk's events are still being read from disk.
#[derive(Debug)]
struct BlockedStreams {
    /// One future for each blocked stream. It completes when the stream can continue or is closed.
    streams: FuturesUnordered<LocalBoxFuture<'static, Unblocked>>,
    /// Limits the concurrent disk reads to [`DISK_READS_MAX`].
    disk_reads: Arc<Semaphore>,
    /// Wakes the actor when a stream is added.
    waker: Option<Waker>,
}

impl Default for BlockedStreams {
    fn default() -> Self {
        let disk_reads = Arc::new(Semaphore::new(DISK_READS_MAX));
        Self { streams: FuturesUnordered::new(), disk_reads, waker: None }
    }
}

impl BlockedStreams {
    /// Adds `stream` to the blocked streams, until its channel has room for `capacity` chunks.
    fn await_room(&mut self, stream: StreamId, capacity: usize, chunks: Sender<Box<Chunk>>) {
        self.add(async move {
            // The reservation only serves to wait for room, so it is dropped at once. The chunk is
            // sent later, with `try_send`.
            drop(chunks.reserve_many(capacity).await);
            (stream, None)
        });
    }

    /// Runs `read` on the blocking thread pool. `stream` counts as blocked until the read is done.
    fn read_from_disk(&mut self, stream: StreamId, read: Box<StoreRead>) {
        let disk_reads = Arc::clone(&self.disk_reads);
        self.add(async move {
            let permit = disk_reads.acquire_owned().await;
            let events = run_blocking(move |wait| {
                let events = read.run(wait);
                drop(permit);
                events.map(Box::new)
            });
            // If the read did not run, it is repeated when the stream is served again.
            (stream, events.await.ok())
        });
    }

    /// Adds the future of a blocked stream, and wakes the actor so that it polls the future.
    fn add(&mut self, until_unblocked: impl Future<Output = Unblocked> + 'static) {
        self.streams.push(Box::pin(until_unblocked));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns all streams that are no longer blocked, or `Pending` if there is none yet.
    fn poll_unblocked(&mut self, context: &mut task::Context<'_>) -> Poll<Vec<Unblocked>> {
        let mut unblocked = Vec::new();
        while let Poll::Ready(Some(stream)) = self.streams.poll_next_unpin(context) {
            unblocked.push(stream);
        }
        if unblocked.is_empty() {
            self.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(unblocked)
    }
}

#[derive(Debug)]
struct StreamChannel {
    chunks: Sender<Box<Chunk>>,
    client: Arc<str>,
    /// Identifies the thread that reads this channel. The number comes from [`Pace::register`].
    reader: Option<usize>,
    /// One permit for each batch of the stream's requests that is not answered yet. Holding the
    /// permits limits how many more requests the client can submit.
    permits: Vec<OwnedSemaphorePermit>,
}

#[derive(Debug, Default)]
struct StreamChannels {
    channels: HashMap<StreamId, StreamChannel>,
    blocked: Rc<RefCell<BlockedStreams>>,
    pace: Pace,
}

impl Outbox for StreamChannels {
    fn has_room(&self, stream: StreamId, room: RequiredRoom) -> bool {
        let Some(channel) = self.channels.get(&stream) else { return true };
        channel.chunks.capacity() >= required_capacity(room) || channel.chunks.is_closed()
    }

    fn send(&mut self, stream: StreamId, chunk: Chunk) {
        if let Some(channel) = self.channels.get(&stream) {
            if let Some(thread_index) = channel.reader {
                self.pace.record_chunk(thread_index);
            }
            let sent = channel.chunks.try_send(Box::new(chunk));
            // The only acceptable error is that the stream has ended.
            assert!(!matches!(sent, Err(TrySendError::Full(_))), "the caller checks for room");
        }
    }

    fn await_room(&mut self, stream: StreamId, room: RequiredRoom) {
        if let Some(channel) = self.channels.get(&stream) {
            let capacity = required_capacity(room);
            self.blocked.borrow_mut().await_room(stream, capacity, channel.chunks.clone());
        }
    }

    fn read_from_disk(&mut self, stream: StreamId, read: Box<StoreRead>) {
        self.blocked.borrow_mut().read_from_disk(stream, read);
    }

    fn answered(&mut self, stream: StreamId) {
        if let Some(channel) = self.channels.get_mut(&stream) {
            // Releasing the permits lets the client send further requests.
            channel.permits.clear();
        }
    }
}

/// Converts `room` to the number of chunks that must fit into a stream's channel.
fn required_capacity(room: RequiredRoom) -> usize {
    match room {
        RequiredRoom::Any => 1,
        RequiredRoom::All => STREAM_CAPACITY_CHUNKS,
    }
}

/// The actor for one shard of the watch streams. The [module documentation](super) describes the
/// design.
pub struct WatchHub {
    core: HubCore,
    settings: HubSettings,
    edges: HubEdges,
    streams: StreamChannels,
    events: Inbox<HubMessage>,
    requests: Inbox<HubMessage>,
    /// The shard's number, as a metric label.
    shard: String,
    metrics: HubMetrics,
    revision_times: RevisionTimes,
    /// Whether the shard has paused sending, and has scheduled its next round of serving streams.
    /// No stream is served until that round begins.
    is_round_scheduled: bool,
    /// Gets its reply when the watchers have been informed before a stop.
    stopping: Option<oneshot::Sender<()>>,
}

impl WatchHub {
    /// Creates the shard with the number `shard`. Mvcc sends to the inbox `events`, and the gRPC
    /// services send to the inbox `requests`. The inboxes are separate so that Mvcc never waits
    /// behind clients.
    pub fn new(
        shard: usize,
        settings: HubSettings,
        edges: HubEdges,
        (events, requests): (Inbox<HubMessage>, Inbox<HubMessage>),
        metrics: HubMetrics,
    ) -> Self {
        Self {
            core: edges.new_core(settings, metrics.clone()),
            settings,
            edges,
            streams: StreamChannels::default(),
            events,
            requests,
            shard: shard.to_string(),
            metrics,
            revision_times: RevisionTimes::default(),
            is_round_scheduled: false,
            stopping: None,
        }
    }

    /// Sends progress notifications to idle watchers that asked for them.
    fn notify_progress(&mut self, context: &mut Context<Self>) {
        self.update(context, |hub| hub.core.notify_progress());
    }

    /// Handles a batch of messages from one inbox, and then serves the streams.
    fn handle_batch(&mut self, batch: Vec<HubMessage>, context: &mut Context<Self>) {
        let now = context.now();
        self.update(context, |hub| {
            hub.refresh_from_view();
            let mut request_count = 0;
            for message in &batch {
                if let HubMessage::Requests { requests, .. } = message {
                    request_count += requests.len();
                }
            }
            hub.core.expect_requests(request_count);
            for message in batch {
                hub.handle(message, now);
            }
            hub.revision_times.record(hub.core.revision(), now);
            hub.core.inform_after_compaction(now);
            if hub.core.views.needs_release(now) {
                hub.core.release_views(now);
            }
        });
    }

    /// Registers a callback that serves blocked streams as soon as they can continue. Call this
    /// function only once, when the actor starts: the callback registers itself again.
    fn serve_when_unblocked(&mut self, context: &mut Context<Self>) {
        let blocked = Rc::clone(&self.streams.blocked);
        let unblocked = poll_fn(move |context| blocked.borrow_mut().poll_unblocked(context));
        context.run_when_ready(
            unblocked,
            |hub: &mut Self, context: &mut Context<Self>, streams| {
                hub.serve_when_unblocked(context);
                hub.update(context, |hub| {
                    hub.refresh_from_view();
                    for (stream, read) in streams {
                        match read.transpose() {
                            Ok(events) => hub.core.unblock(stream, events),
                            // The client resumes its watches, perhaps at another member.
                            Err(damage) => {
                                hub.edges.damages.report(damage);
                                hub.close(stream);
                            }
                        }
                    }
                });
            },
        );
    }

    /// Runs `change`, and then serves the streams that have something to send. If either step
    /// panics, the shard closes its streams, but the process keeps running. The clients then
    /// reconnect, and resume from the last revision that they received.
    fn update(&mut self, context: &mut Context<Self>, change: impl FnOnce(&mut Self)) {
        let run = || {
            change(self);
            self.serve_streams()
        };
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(has_more) => {
                if has_more {
                    self.schedule_next_round(context);
                }
            }
            Err(panic) => self.restart(&panic_text(panic.as_ref())),
        }
    }

    /// Recovers from a panic by closing all streams and starting with an empty [`HubCore`].
    fn restart(&mut self, panic: &str) {
        let shard = &self.shard;
        let streams = self.streams.channels.len();
        tracing::error!(shard, streams, panic, "watch shard panicked; closing its streams");
        self.streams.channels.clear();
        self.core = self.edges.new_core(self.settings, self.metrics.clone());
    }

    /// Runs [`Self::serve_round`], unless the shard is waiting for a scheduled round. Then
    /// publishes the metrics. Returns whether there may be more streams to serve.
    fn serve_streams(&mut self) -> bool {
        let has_more = self.is_round_scheduled || self.serve_round();
        self.core.publish_metrics();
        if let Some(reply) = self.stopping.take_if(|_| !self.core.has_running_round()) {
            let _ = reply.send(());
        }
        has_more
    }

    /// Serves streams, one chunk at a time. Returns true if it stopped because [`TURN_BUDGET`] is
    /// used up, and false if no stream is left to serve.
    fn serve_round(&mut self) -> bool {
        let mut spent = 0;
        while spent < TURN_BUDGET {
            let cost = self.core.serve_next(&mut self.streams);
            if cost == 0 {
                return false;
            }
            spent += cost;
        }
        true
    }

    /// Schedules the next round of serving streams. Before that round, the shard waits for the
    /// reader threads to take the chunks that were just sent, and it reads its own mailboxes.
    fn schedule_next_round(&mut self, context: &mut Context<Self>) {
        if self.is_round_scheduled {
            return;
        }
        self.is_round_scheduled = true;
        context.run_when_ready(
            self.streams.pace.end_round(),
            |hub: &mut Self, context: &mut Context<Self>, ()| {
                hub.is_round_scheduled = false;
                // There is nothing to change; `update` is called only to serve the streams.
                hub.update(context, |_| {});
            },
        );
    }

    /// Updates the term and the compact revision from the newest view.
    fn refresh_from_view(&mut self) {
        let view = self.edges.view.get();
        self.core.advance_term(&view);
        self.core.set_compact_revision(view.compact_revision());
    }

    fn handle(&mut self, message: HubMessage, now: Instant) {
        match message {
            HubMessage::Events(batch) => self.core.handle_events(&batch),
            HubMessage::Replaced(view) => self.core.install_snapshot(view),
            HubMessage::Open { stream, chunks, client, connection, reader, limit } => {
                let mut channel =
                    StreamChannel { chunks, client, reader: None, permits: Vec::new() };
                if let Some(thread) = reader {
                    channel.reader = Some(self.streams.pace.register(thread));
                }
                self.streams.channels.insert(stream, channel);
                self.core.open(connection, stream, limit);
            }
            HubMessage::Requests { stream, requests, permit } => {
                let Some(channel) = self.streams.channels.get_mut(&stream) else { return };
                channel.permits.push(permit);
                let newest = self.edges.view.get();
                self.core.handle_requests(stream, &requests, &newest, &mut self.streams);
            }
            HubMessage::Lagging(reply) => {
                // Ignore the error: the requester may have stopped waiting.
                let _ = reply.send(self.lagging_watchers(now));
            }
            HubMessage::Count(reply) => {
                let _ = reply.send(self.count_watchers());
            }
            HubMessage::Stopping(reply) => {
                self.core.inform_before_stop();
                self.stopping = Some(reply);
            }
            HubMessage::Close { stream } => self.close(stream),
        }
    }

    fn close(&mut self, stream: StreamId) {
        self.streams.channels.remove(&stream);
        self.core.close(stream);
    }

    /// The watchers that are furthest behind.
    fn lagging_watchers(&self, now: Instant) -> Vec<LaggingWatchers> {
        self.core.lagging(|stream, revision| {
            let client = match self.streams.channels.get(&stream) {
                Some(channel) => Arc::clone(&channel.client),
                None => Arc::default(),
            };
            (client, self.revision_times.age(revision, now))
        })
    }

    /// Returns the client's name and the number of watchers for each stream that has watchers.
    fn count_watchers(&self) -> Vec<(Arc<str>, u64)> {
        let mut counts = Vec::new();
        for (_, stream) in self.core.streams.iter() {
            if !stream.watchers.is_empty()
                && let Some(channel) = self.streams.channels.get(&stream.id)
            {
                counts.push((Arc::clone(&channel.client), stream.watchers.len() as u64));
            }
        }
        counts
    }

    /// Publishes how far the slowest watcher is behind.
    fn publish_lag(&mut self, context: &mut Context<Self>) {
        let next_revision = self.core.revision() + 1;
        let oldest_unsent = self.core.oldest_unsent_revision().unwrap_or(next_revision);
        self.revision_times.remove_before(oldest_unsent);
        let age = self.revision_times.age(oldest_unsent, context.now());
        self.metrics.set_lag(&self.shard, next_revision - oldest_unsent, age);
    }
}

impl Actor for WatchHub {
    const NAME: &'static str = "watch_hub";

    fn start(&mut self, context: &mut Context<Self>) {
        self.serve_when_unblocked(context);
        context.run_interval(self.settings.progress_interval, Self::notify_progress);
        context.run_interval(TICK_INTERVAL, |hub, context| {
            let now = context.now();
            hub.update(context, |hub| {
                hub.refresh_from_view();
                hub.core.set_log_bytes(hub.edges.budgets.get().watch_log_bytes as usize);
                hub.core.forget_reads();
                hub.core.release_views(now);
                hub.core.inform_after_compaction(now);
            });
            hub.publish_lag(context);
        });
    }

    fn step(&mut self, context: &mut Context<Self>) {
        // With `--cores=32`, dozing saves 17 % of the CPU time of 1,000 unwatched puts a second.
        let is_dozing = self.streams.channels.is_empty();
        if let Some(batch) = context.take_batch_dozing(&mut self.events, is_dozing) {
            self.handle_batch(batch, context);
        }
        if let Some(batch) = context.take_batch(&mut self.requests) {
            self.handle_batch(batch, context);
        }
        if is_dozing && !self.streams.channels.is_empty() {
            context.wake();
        }
    }
}
