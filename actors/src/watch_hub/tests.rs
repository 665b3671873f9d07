//! Tests of [`HubCore`]. The property test compares the hub with a simple model: a watcher must
//! receive exactly the events that it requested, in order, regardless of how much room its stream's
//! channel has.

mod slow_watchers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::watch_create_request::FilterType;
use castd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchResponse,
};
use castd_proto::mvccpb::Event;
use castd_proto::mvccpb::event::EventType;
use castd_storage::auth::Access;
use castd_storage::block_file::MayWait;
use castd_storage::checkpoint::{CheckpointJob, Reclaim};
use castd_storage::cluster::ClusterState;
use castd_storage::mvcc::{EventFilter, PieceLimits, Record, Store, StoreMeta, View};
use castd_storage::sim::{SimDisk, open_checkpoints};
use castd_storage::snapshot::{Export, SnapshotReceiver};
use castd_storage::{ClusterId, KeyRange, LogIndex, MemberId, Term};
use proptest::prelude::*;

use super::core::{HubCore, Outbox};
use super::encode::{ChunkBuilder, EncodedHeader, Layout};
use super::options::WatchOptions;
use super::recent_reads::RecentReads;
use super::store_read::{StoreEvents, StoreRead};
use super::stream::RequiredRoom;
use super::{HubMetrics, HubSettings};
use crate::framework::{KeptViews, UnsentBytes};
use crate::messages::watch_hub::{
    Chunk, DeferredEvents, EventBatch, StreamId, StreamRequest, ViewSlot,
};

/// Size above which responses to watchers with `fragment` are split.
const FRAGMENT_BYTES: usize = 1000;

const UNSENT_BYTES: usize = 1 << 30;

/// Fake response channels for the streams. The test sets how many chunks (batches of responses)
/// each channel has room for.
#[derive(Default)]
struct TestChannels {
    free: HashMap<StreamId, usize>,
    awaited: BTreeSet<StreamId>,
    chunks: Vec<(StreamId, Chunk)>,
    received: Vec<(StreamId, WatchResponse)>,
    /// For each stream that has ended with an error, the length of `received` at that moment. The
    /// client never sees later responses. A stream ends when [`read_deferred_events`] fails.
    ended_at: HashMap<StreamId, usize>,
    /// Streams whose requests were answered, in order.
    answered: Vec<StreamId>,
    /// Store reads that the hub has handed off because they need the disk, and that have not run
    /// yet.
    reads: Vec<(StreamId, Box<StoreRead>)>,
}

impl Outbox for TestChannels {
    fn has_room(&self, stream: StreamId, _: RequiredRoom) -> bool {
        self.free.get(&stream).is_some_and(|free| *free > 0)
    }

    fn send(&mut self, stream: StreamId, chunk: Chunk) {
        let free = self.free.get_mut(&stream).expect("the hub checks for room");
        *free = free.checked_sub(1).expect("the hub checks for room");
        let responses = chunk.decode().expect("a chunk has whole responses");
        assert_eq!(responses.len(), chunk.responses as usize);
        self.received.extend(responses.into_iter().map(|response| (stream, response)));
        if let Some(deferred) = &chunk.deferred {
            if let Some(responses) = read_deferred_events(deferred) {
                self.received.extend(responses.into_iter().map(|response| (stream, response)));
            } else {
                self.ended_at.entry(stream).or_insert(self.received.len());
            }
        }
        self.chunks.push((stream, chunk));
    }

    fn await_room(&mut self, stream: StreamId, _: RequiredRoom) {
        assert!(self.awaited.insert(stream), "room is awaited once");
    }

    fn read_from_disk(&mut self, stream: StreamId, read: Box<StoreRead>) {
        assert!(self.reads.iter().all(|(other, _)| *other != stream), "a stream reads once");
        self.reads.push((stream, read));
    }

    fn answered(&mut self, stream: StreamId) {
        self.answered.push(stream);
    }
}

/// The test fixture: a store, a hub that the test drives directly instead of through an actor, and
/// the hub's streams.
struct World {
    kept_views: KeptViews,
    store: Store,
    hub: HubCore,
    metrics: HubMetrics,
    channels: TestChannels,
    history: Vec<Record>,
    /// Changes that the store has applied, but that the hub has not received yet.
    unpublished: Vec<Record>,
    /// Maximum number of `serve_next` calls after each step of a test.
    turns_max: usize,
    /// The open streams. A `Step` selects a stream by its index in this list.
    streams: Vec<StreamId>,
    disk: SimDisk,
    now: Instant,
    /// Fills the budget for unsent bytes.
    ballast: Option<Bytes>,
}

fn default_settings() -> HubSettings {
    HubSettings::new(ClusterId::new(1), MemberId::new(2), FRAGMENT_BYTES)
}

pub(super) fn view(store: &Store) -> Arc<View> {
    Arc::new(store.view(LogIndex::new(1), Term::new(1), Arc::new(ClusterState::default())))
}

/// Simulates sending a store to another member as a snapshot. Returns the store that the other
/// member builds from the snapshot.
fn send_and_receive(store: &Store) -> Store {
    let meta = StoreMeta {
        revision: store.revision(),
        compact_revision: store.compact_revision(),
        leases: store.lease_meta(),
        ..StoreMeta::default()
    };
    let mut receiver = SnapshotReceiver::default();
    let pieces = Export::new(meta, view(store)).into_pieces(700);
    for piece in pieces {
        receiver.take(&piece.unwrap()).unwrap();
    }
    receiver.finish().unwrap().into_state().0
}

#[expect(clippy::disallowed_methods, reason = "tests run no async tasks")]
fn read_from_disk(read: &StoreRead) -> StoreEvents {
    read.run(MayWait::on_this_thread()).unwrap()
}

/// Reads events that were too large for the hub to encode, as the gRPC stream's task does. Returns
/// `None` if the hub has dropped their snapshot of the store, some time after a compaction.
fn read_deferred_events(deferred: &DeferredEvents) -> Option<Vec<WatchResponse>> {
    let DeferredEvents { header, watch_id, ref filter, ref view, fragment_bytes } = *deferred;
    let unsent = UnsentBytes::new(u64::MAX);
    let EventFilter { revision, no_put, no_delete, prev_kv, .. } = *filter;
    let found = read_from_disk(&StoreRead {
        view: view.get()?,
        slot: view.clone(),
        unsent: unsent.clone(),
        range: filter.range.clone(),
        next_revision: revision,
        options: WatchOptions { prev_kv, no_put, no_delete, fragment: false },
        limits: PieceLimits { records: 1000, bytes: 1, revision_bytes: usize::MAX },
        response_bytes_max: usize::MAX,
    });
    let mut chunk = ChunkBuilder::default();
    let layout = Layout { header, is_merged: false, fragment_bytes };
    chunk.push_events(&mut EncodedHeader::new(&header), watch_id, &found.events, &layout);
    Some(chunk.build(&unsent).decode().unwrap())
}

impl World {
    fn new() -> Self {
        // Use small limits, so that the tests reach every one of them.
        let read_limits = PieceLimits { records: 4, bytes: 1000, revision_bytes: usize::MAX };
        Self::with(HubSettings {
            log_bytes: 2000,
            read_limits,
            look_ahead_records: 8,
            unmerged_responses_max: 6,
            ..default_settings()
        })
    }

    fn with(settings: HubSettings) -> Self {
        let store = Store::default();
        let metrics = HubMetrics::new(&prometheus::Registry::new()).unwrap();
        let unsent = UnsentBytes::new(UNSENT_BYTES as u64);
        let kept_views = KeptViews::default();
        let hub = HubCore::new(settings, view(&store), unsent, kept_views.clone(), metrics.clone());
        Self {
            kept_views,
            store,
            hub,
            metrics,
            channels: TestChannels::default(),
            history: Vec::new(),
            unpublished: Vec::new(),
            turns_max: usize::MAX,
            streams: Vec::new(),
            disk: SimDisk::new(),
            now: Instant::now(),
            ballast: None,
        }
    }

    fn put(&mut self, key: &str) {
        self.put_value(key, 1);
    }

    fn put_value(&mut self, key: &str, bytes: usize) {
        let key = key.to_owned().into();
        let value = vec![b'v'; bytes].into();
        let put = PutRequest { key, value, ..PutRequest::default() };
        self.store.put(put, &Access::unrestricted()).unwrap();
    }

    /// Puts several keys in one transaction.
    fn put_all(&mut self, keys: impl Iterator<Item = String>, bytes: usize) {
        let put = |key: String| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: key.into(),
                value: vec![b'v'; bytes].into(),
                ..PutRequest::default()
            })),
        };
        let success = keys.map(put).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        self.store.txn(txn, &Access::unrestricted(), true).unwrap();
    }

    /// The store's newest view, which may be ahead of the hub.
    fn newest(&mut self) -> Arc<View> {
        self.unpublished.extend(self.store.finish_batch());
        view(&self.store)
    }

    fn publish(&mut self) {
        self.newest();
        let records = std::mem::take(&mut self.unpublished);
        if records.is_empty() {
            return;
        }
        self.history.extend(records.iter().cloned());
        self.hub.handle_events(&EventBatch::new(view(&self.store), records));
        self.serve();
    }

    /// Writes a checkpoint, after which most values are on disk only.
    fn save(&mut self) {
        self.publish();
        self.store.seal_blocks();
        let job = CheckpointJob {
            applied_index: LogIndex::new(1),
            applied_term: Term::new(1),
            meta: Bytes::new(),
            reclaim: Reclaim::Paced,
            is_urgent: false,
            is_optional: false,
            view: view(&self.store),
        };
        let written = open_checkpoints(&self.disk, Path::new("/snap")).unwrap().write(&job);
        self.store.blocks_saved(&written.unwrap().saved);
        self.hub.handle_events(&EventBatch::new(view(&self.store), Vec::new()));
        self.serve();
    }

    /// Lets the hub serve streams until none has work left, but at most `turns_max` times.
    fn serve(&mut self) {
        for _ in 0..self.turns_max.min(100_000) {
            if self.hub.serve_next(&mut self.channels) > 0 {
                continue;
            }
            self.hub.publish_metrics();
            let Some((stream, read)) = self.channels.reads.pop() else { return };
            self.hub.unblock(stream, Some(Box::new(read_from_disk(&read))));
        }
        assert!(self.turns_max < usize::MAX, "the turns never end");
    }

    /// Lets the hub serve streams until none has work left. Returns the sum of the costs that
    /// `serve_next` reports.
    fn serve_and_sum_costs(&mut self) -> usize {
        let mut total = 0;
        loop {
            let cost = self.hub.serve_next(&mut self.channels);
            if cost == 0 {
                return total;
            }
            total += cost;
        }
    }

    /// Lets the hub serve streams until none has work left, regardless of `turns_max`.
    fn serve_all(&mut self) {
        let turns_max = std::mem::replace(&mut self.turns_max, usize::MAX);
        self.serve();
        self.turns_max = turns_max;
    }

    /// Sets how many chunks (batches of responses) the stream's channel has room for.
    fn room(&mut self, stream: StreamId, chunks: usize) {
        self.channels.free.insert(stream, chunks);
        if chunks > 0 && self.channels.awaited.remove(&stream) {
            self.hub.unblock(stream, None);
        }
    }

    fn ask(&mut self, stream: StreamId, request: StreamRequest) {
        let newest = self.newest();
        self.hub.handle_requests(stream, &[request], &newest, &mut self.channels);
    }

    /// Compacts the store at revision `compact`, and then installs the store in the hub as a
    /// snapshot. Changes that were not published yet reach the hub only inside that snapshot, never
    /// as events.
    fn install(&mut self, compact: i64) {
        self.newest();
        self.history.append(&mut self.unpublished);
        // The compaction fails if the revision is compacted already. That error is ignored.
        let request = CompactionRequest { revision: compact, physical: false };
        let _ = self.store.compact(&request);
        self.store = send_and_receive(&self.store);
        self.hub.install_snapshot(view(&self.store));
        self.serve();
    }

    /// Compacts the store in the batch of its unpublished changes, and then frees the records.
    fn compact(&mut self, revision: i64) {
        // The compaction fails if the revision is compacted already. That error is ignored.
        let _ = self.store.compact(&CompactionRequest { revision, physical: false });
        self.hub.set_compact_revision(self.store.compact_revision());
        self.publish();
        while !self.store.scrub(usize::MAX).unwrap().done {}
        self.hub.handle_events(&EventBatch::new(view(&self.store), Vec::new()));
        self.tick(0);
    }

    /// Lets time pass, and does what the actor does each second.
    fn tick(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        self.hub.forget_reads();
        self.hub.release_views(self.now);
        self.hub.inform_after_compaction(self.now);
        self.serve();
    }

    fn set_budget_full(&mut self, is_full: bool) {
        self.ballast = is_full.then(|| self.hub.unsent.count(UNSENT_BYTES, []));
    }

    /// The compact revision with which a watcher was canceled.
    fn canceled_at(&self, stream: StreamId, id: i64) -> Option<i64> {
        self.responses(stream).find(|r| r.watch_id == id && r.canceled).map(|r| r.compact_revision)
    }

    /// Creates a watcher; returns the response.
    fn watch(&mut self, stream: StreamId, request: &WatchCreateRequest) -> WatchResponse {
        self.ask(
            stream,
            StreamRequest::Create(request.clone(), Access::unrestricted(), Default::default()),
        );
        // The `created` response is sent before any events, so the channel needs room for only one
        // batch of responses.
        let free = self.channels.free.get(&stream).copied().unwrap_or(0);
        let before = self.channels.received.len();
        self.room(stream, 1);
        self.serve_all();
        self.room(stream, free);
        let mut new = self.channels.received[before..].iter().filter(|(to, _)| *to == stream);
        new.find(|(_, response)| response.created).expect("the response is sent first").1.clone()
    }

    fn cancel(&mut self, stream: StreamId, id: i64) {
        self.ask(stream, StreamRequest::Cancel(id));
        self.serve();
    }

    /// Keeps making room in the stream's channel until the hub has sent everything.
    fn drain(&mut self, stream: StreamId) {
        for _ in 0..10_000 {
            self.room(stream, 3);
            self.serve_all();
            if self.channels.free[&stream] == 3 {
                return;
            }
        }
        panic!("stream {stream} never catches up");
    }

    fn responses(&self, stream: StreamId) -> impl DoubleEndedIterator<Item = &WatchResponse> {
        let TestChannels { received, ended_at, .. } = &self.channels;
        let seen = &received[..ended_at.get(&stream).copied().unwrap_or(received.len())];
        seen.iter().filter(move |(to, _)| *to == stream).map(|(_, response)| response)
    }

    /// The revision in the last response to a progress request.
    fn progress(&self, stream: StreamId) -> Option<i64> {
        let is_progress = |r: &&WatchResponse| r.watch_id == -1 && !r.created && !r.canceled;
        self.responses(stream).rfind(is_progress).map(|response| response.header.unwrap().revision)
    }

    /// The revisions of the events that a watcher received.
    fn events(&self, stream: StreamId, id: i64) -> Vec<i64> {
        let of_watcher = self.responses(stream).filter(|response| response.watch_id == id);
        let events = of_watcher.flat_map(|response| &response.events);
        events.map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
    }
}

fn request(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Put(u8, usize),
    PutAll(u8, u8),
    Delete(u8),
    Publish,
    Save,
    /// Installs a snapshot. With `Some(n)`, the store is first compacted `n` revisions before its
    /// newest revision.
    Install(Option<u8>),
    Watch {
        stream: usize,
        from: u8,
        to: u8,
        /// The watcher starts this many revisions before the newest revision. With `None`, the
        /// request has no start revision.
        back: Option<i8>,
        options: u8,
    },
    Cancel {
        stream: usize,
        id: i64,
    },
    Progress {
        stream: usize,
    },
    Notify,
    InformBeforeStop,
    /// Compacts the store this many revisions before its newest revision.
    Compact(u8),
    Tick(u64),
    FillBudget(bool),
    Room {
        stream: usize,
        chunks: usize,
    },
    /// Closes the stream, and opens a new stream that takes its place in `World::streams`.
    Reopen {
        stream: usize,
    },
    /// Limits the number of `serve_next` calls after each later step. `None` removes the limit.
    LimitTurns(Option<usize>),
}

fn step() -> impl Strategy<Value = Step> {
    let stream = || 0usize..3;
    let size = prop_oneof![8 => 0usize..10, 3 => 100usize..900, 1 => Just(9000), 1 => Just(20_000)];
    prop_oneof![
        10 => (0u8..6, size).prop_map(|(key, size)| Step::Put(key, size)),
        2 => (0u8..6, 0u8..6).prop_map(|(from, to)| Step::PutAll(from, to)),
        3 => (0u8..6).prop_map(Step::Delete),
        6 => Just(Step::Publish),
        2 => Just(Step::Save),
        1 => prop::option::of(0u8..12).prop_map(Step::Install),
        5 => (stream(), 0u8..6, 0u8..8, prop::option::of(-5i8..20), 0u8..16)
            .prop_map(|(stream, from, to, back, options)| {
                Step::Watch { stream, from, to, back, options }
            }),
        1 => (stream(), 0i64..6).prop_map(|(stream, id)| Step::Cancel { stream, id }),
        2 => stream().prop_map(|stream| Step::Progress { stream }),
        1 => Just(Step::Notify),
        1 => Just(Step::InformBeforeStop),
        1 => (0u8..6).prop_map(Step::Compact),
        1 => (0u64..60).prop_map(Step::Tick),
        2 => any::<bool>().prop_map(Step::FillBudget),
        6 => (stream(), 0usize..4).prop_map(|(stream, chunks)| Step::Room { stream, chunks }),
        1 => stream().prop_map(|stream| Step::Reopen { stream }),
        2 => prop::option::of(0usize..6).prop_map(Step::LimitTurns),
    ]
}

/// A watcher's request and its effective start revision.
#[derive(Clone, Debug)]
struct ActiveWatch {
    request: WatchCreateRequest,
    start: i64,
}

impl ActiveWatch {
    fn wants(&self, record: &Record) -> bool {
        let Self { request, start } = self;
        let has = |filter: FilterType| request.filters.contains(&(filter as i32));
        let inside = if request.range_end.is_empty() {
            record.key == request.key
        } else {
            record.key >= request.key && record.key < request.range_end
        };
        let filtered =
            has(if record.is_tombstone() { FilterType::Nodelete } else { FilterType::Noput });
        inside && !filtered && record.revision.main >= *start
    }
}

/// Sets the options of a request from the low four bits of `options`. Bits 0 and 1 select a filter
/// or `progress_notify`, bit 2 sets `prev_kv`, and bit 3 sets `fragment`.
fn with_options(mut request: WatchCreateRequest, options: u8) -> WatchCreateRequest {
    request.filters = [vec![], vec![0], vec![1], vec![]][usize::from(options & 3)].clone();
    request.prev_kv = options & 4 > 0;
    request.fragment = options & 8 > 0;
    request.progress_notify = options & 3 == 3;
    request
}

impl World {
    fn step(&mut self, step: Step, watches: &mut BTreeMap<(StreamId, i64), ActiveWatch>) {
        match step {
            Step::Put(n, bytes) => self.put_value(&format!("k{n}"), bytes),
            Step::PutAll(from, to) => self.put_all((from..=to).map(|n| format!("k{n}")), 3),
            Step::Delete(n) => {
                let key = format!("k{n}").into();
                let delete = DeleteRangeRequest { key, ..Default::default() };
                self.store.delete_range(&delete, &Access::unrestricted()).unwrap();
            }
            Step::Publish => self.publish(),
            Step::Save => self.save(),
            Step::Install(back) => {
                self.install(back.map_or(-1, |back| self.store.revision() - i64::from(back)));
            }
            Step::Watch { stream, from, to, back, options } => {
                let stream = self.streams[stream];
                let newest = self.store.revision();
                let start = back.map_or(0, |back| (newest - i64::from(back)).max(1));
                let end = if to <= from { String::new() } else { format!("k{to}") };
                let request = with_options(request(&format!("k{from}"), &end, start), options);
                let answer = self.watch(stream, &request);
                assert!(!answer.canceled, "{answer:?}");
                let start = if start == 0 { newest + 1 } else { start };
                watches.insert((stream, answer.watch_id), ActiveWatch { request, start });
            }
            Step::Cancel { stream, id } => {
                let stream = self.streams[stream];
                self.cancel(stream, id);
                // Canceling an unknown watcher has no response.
                self.cancel(stream, id);
                watches.remove(&(stream, id));
            }
            Step::Progress { stream } => {
                self.ask(self.streams[stream], StreamRequest::Progress);
                self.serve();
            }
            Step::Notify => {
                self.hub.notify_progress();
                self.serve();
            }
            Step::InformBeforeStop => {
                self.hub.inform_before_stop();
                self.serve();
            }
            Step::Compact(back) => self.compact(self.store.revision() - i64::from(back)),
            Step::Tick(seconds) => self.tick(seconds),
            Step::FillBudget(is_full) => self.set_budget_full(is_full),
            Step::Room { stream, chunks } => {
                self.room(self.streams[stream], chunks);
                self.serve();
            }
            Step::Reopen { stream } => {
                let before = self.streams[stream];
                let new = before + self.streams.len() as StreamId;
                self.hub.close(before);
                self.hub.open(new % 2, new, None);
                watches.retain(|(of, _), _| *of != before);
                self.streams[stream] = new;
            }
            Step::LimitTurns(turns) => self.turns_max = turns.unwrap_or(usize::MAX),
        }
    }

    /// Checks all responses of a stream, in order.
    fn check(&self, stream: StreamId, watches: &BTreeMap<(StreamId, i64), ActiveWatch>) {
        let mut seen: BTreeMap<i64, Vec<(i64, Bytes, bool)>> = BTreeMap::new();
        let mut open: Option<i64> = None;
        for response in self.responses(stream) {
            let id = response.watch_id;
            let revision = response.header.unwrap().revision;
            if response.created {
                seen.insert(id, Vec::new());
            } else if response.canceled {
                seen.remove(&id);
            } else if !response.events.is_empty() {
                let events = seen.get_mut(&id).expect("`created` comes first");
                let first = response.events[0].kv.as_ref().unwrap().mod_revision;
                let last = events.last().map_or(0, |(revision, _, _)| *revision);
                assert!(first > last || open == Some(id), "a revision is sent in one response");
                assert!(open.is_none_or(|open| open == id), "fragments are sent together");
                open = response.fragment.then_some(id);
                events.extend(response.events.iter().map(|event| self.summarize(event)));
            }
            let concerns = |watcher: &i64| id == -1 || id == *watcher;
            for (watcher, events) in seen.iter().filter(|(watcher, _)| concerns(watcher)) {
                let Some(watch) = watches.get(&(stream, *watcher)) else { continue };
                let is_due =
                    |record: &&Record| watch.wants(record) && record.revision.main <= revision;
                let due = self.history.iter().filter(is_due).count();
                assert!(events.len() >= due, "header at {revision}, events of {watcher} missing");
            }
        }
        for (id, seen) in seen {
            let Some(watch) = watches.get(&(stream, id)) else { continue };
            let wanted = self.history.iter().filter(|record| watch.wants(record));
            let mut wanted: Vec<(i64, Bytes, bool)> = wanted
                .map(|record| (record.revision.main, record.key.clone(), record.is_tombstone()))
                .collect();
            if self.channels.ended_at.contains_key(&stream) {
                wanted.truncate(seen.len());
            }
            assert_eq!(seen, wanted, "{id} {watch:?}");
        }
    }

    /// Checks an event's `prev_kv`; returns its revision, key, and whether it is a delete.
    fn summarize(&self, event: &Event) -> (i64, Bytes, bool) {
        let kv = event.kv.as_ref().unwrap();
        if let Some(previous) = &event.prev_kv {
            let before =
                |record: &&Record| record.key == kv.key && record.revision.main < kv.mod_revision;
            let record = self.history.iter().rfind(before).unwrap();
            assert_eq!(*previous, record.to_key_value());
        }
        (kv.mod_revision, kv.key.clone(), event.r#type == EventType::Delete as i32)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]
    #[test]
    fn watchers_receive_exactly_the_events_they_requested(
        steps in prop::collection::vec(step(), 1..150),
    ) {
        let mut world = World::new();
        let mut watches: BTreeMap<(StreamId, i64), ActiveWatch> = BTreeMap::new();
        world.streams = (1..4).collect();
        for stream in 1..4 {
            world.hub.open(0, stream, None);
        }
        for step in steps {
            world.step(step, &mut watches);
            world.hub.check();
        }
        world.publish();
        let streams = world.streams.clone();
        for stream in &streams {
            world.drain(*stream);
        }
        for ((stream, id), watch) in watches.clone() {
            let Some(compacted) = world.canceled_at(stream, id) else { continue };
            // A compaction canceled this watcher. Check that the watcher was behind the compact
            // revision, and that it missed no event before the cancellation.
            let seen = world.events(stream, id);
            let wanted: Vec<i64> = world
                .history
                .iter()
                .filter(|record| watch.wants(record))
                .map(|record| record.revision.main)
                .take(seen.len())
                .collect();
            prop_assert_eq!(&seen, &wanted, "{} {:?}", id, watch);
            let last = seen.last().map_or(0, |revision| *revision);
            prop_assert!(last.max(watch.start - 1) < compacted);
            watches.remove(&(stream, id));
        }
        for stream in &streams {
            world.check(*stream, &watches);
        }
        prop_assert_eq!(world.metrics.lagging(), (0, 0));
        for stream in &streams {
            world.hub.close(*stream);
        }
        prop_assert!(world.hub.is_empty(), "closed streams leave nothing behind");
    }
}

#[test]
fn blocked_stream_lags_and_catches_up() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let id = world.watch(1, &request("k", "", 0)).watch_id;
    for _ in 0..5 {
        world.put("k");
        world.publish();
    }
    assert!(world.events(1, id).is_empty());
    assert_eq!((world.hub.oldest_unsent_revision(), world.metrics.lagging()), (Some(2), (1, 5)));
    world.ask(1, StreamRequest::Progress);
    world.drain(1);
    assert_eq!(world.events(1, id), [2, 3, 4, 5, 6]);
    assert_eq!((world.hub.oldest_unsent_revision(), world.metrics.lagging()), (None, (0, 0)));
    assert_eq!(world.progress(1), Some(6), "sent once the stream has caught up");
}

#[test]
fn created_response_has_the_revision_before_the_first_event() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    for key in ["k", "other", "other", "k", "other"] {
        world.put(key);
    }
    world.publish();
    let named = |world: &mut World, request| world.watch(1, &request).header.unwrap().revision;
    for range_end in ["", "l"] {
        for (start, revision) in [(0, 6), (1, 1), (2, 1), (3, 4), (5, 4), (6, 6), (7, 6), (20, 6)] {
            assert_eq!(
                named(&mut world, request("k", range_end, start)),
                revision,
                "start {start}"
            );
        }
    }
    let deletions = |start| with_options(request("k", "", start), 1);
    assert_eq!(named(&mut world, deletions(1)), 6);
    for _ in 0..100 {
        world.put("k");
    }
    assert_eq!(named(&mut world, request("quiet", "", 1)), 106, "ahead of the hub");
    assert_eq!(named(&mut world, deletions(7)), 14, "the look ahead is bounded");
    world.store.compact(&CompactionRequest { revision: 50, physical: false }).unwrap();
    assert_eq!(named(&mut world, request("quiet", "", 10)), 9, "the start is compacted");
}

#[test]
fn revisions_are_merged_only_when_watcher_reads_history_or_lags() {
    let mut world = World::with(default_settings());
    world.hub.open(0, 1, None);
    world.put_value("k", 20_000);
    world.save();
    // The previous value is only on disk, so the watcher with `prev_kv` must read from the store.
    for prev_kv in [false, true] {
        world.watch(1, &WatchCreateRequest { prev_kv, ..request("k", "l", 0) });
    }
    let responses = |world: &mut World, id: i64| -> Vec<(i64, usize)> {
        world.publish();
        world.drain(1);
        let own = world.responses(1).filter(|it| it.watch_id == id && !it.created);
        own.map(|response| (response.header.unwrap().revision, response.events.len())).collect()
    };
    for _ in 0..1000 {
        world.put("k");
    }
    world.put_all((0..3).map(|n| format!("k{n}")), 1);
    world.put("other");
    let each: Vec<_> = (3..1003).map(|revision| (revision, 1)).chain([(1003, 3)]).collect();
    assert_eq!([responses(&mut world, 0), responses(&mut world, 1)], [each.clone(), each]);
    let history = world.watch(1, &request("k", "l", 1000)).watch_id;
    assert_eq!(responses(&mut world, history), [(1004, 6)]);
    for _ in 0..5000 {
        world.put("k");
    }
    assert!(responses(&mut world, 0).len() < 1001 + 1100);
}

#[test]
fn header_has_the_last_event_revision_until_the_watcher_is_synced() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    for _ in 0..20 {
        world.put("k");
    }
    world.put("other");
    world.publish();
    let id = world.watch(1, &request("k", "", 5)).watch_id;
    world.drain(1);
    assert_eq!(world.events(1, id), (5..=21).collect::<Vec<i64>>());
    let with_events = world.responses(1).filter(|response| !response.events.is_empty());
    let mut named: Vec<(i64, i64)> = with_events
        .map(|response| {
            let last = response.events.last().and_then(|event| event.kv.as_ref()).unwrap();
            (response.header.unwrap().revision, last.mod_revision)
        })
        .collect();
    assert_eq!(named.pop(), Some((22, 21)), "the last response has the store's revision");
    assert!(named.len() > 2 && named.iter().all(|(header, last)| header == last), "{named:?}");
}

#[test]
fn cached_read_is_shared_unless_store_was_compacted_since() {
    let mut world = World::new();
    for _ in 0..3 {
        world.put("k");
    }
    let read = |world: &mut World, next_revision| StoreRead {
        view: world.newest(),
        slot: ViewSlot::new(world.newest()),
        unsent: UnsentBytes::new(u64::MAX),
        range: KeyRange::Between("a".into(), "z".into()),
        next_revision,
        options: WatchOptions::new(&WatchCreateRequest::default()),
        limits: default_settings().read_limits,
        response_bytes_max: usize::MAX,
    };
    let mut recent = RecentReads::default();
    let before = read(&mut world, 3);
    recent.insert(0, &before, read_from_disk(&before), usize::MAX);
    let shared = [2, 3, 4].map(|start| recent.get(0, &read(&mut world, start)).is_some());
    assert_eq!(shared, [false, true, true]);

    world.store.compact(&CompactionRequest { revision: 3, physical: false }).unwrap();
    let after = read(&mut world, 3);
    recent.insert(0, &after, read_from_disk(&before), usize::MAX);
    assert!(recent.get(0, &after).is_none());
}

#[test]
fn large_event_is_shared_between_streams() {
    let mut world = World::with(default_settings());
    for stream in 1..=3 {
        world.hub.open(0, stream, None);
        world.watch(stream, &request("k", "", 0));
        world.watch(stream, &request("a", "z", 0));
        world.room(stream, 10);
    }
    world.put_value("k", 100_000);
    world.publish();
    let large = world.channels.chunks.iter().flat_map(|(_, chunk)| &chunk.parts);
    let large: BTreeSet<*const u8> =
        large.filter(|part| part.len() > 100_000).map(|part| part.as_ptr()).collect();
    assert_eq!((world.channels.received.len(), large.len()), (6 + 6, 1));
}

#[test]
fn stream_with_many_watchers_does_not_delay_others() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    for _ in 0..2000 {
        world.watch(1, &request("k", "", 0));
    }
    world.hub.open(0, 2, None);
    let other = world.watch(2, &request("k", "", 0)).watch_id;
    world.room(1, 1000);
    world.room(2, 1000);
    world.put_value("k", 1000);
    let records = world.store.finish_batch();
    world.hub.handle_events(&EventBatch::new(view(&world.store), records));
    // Serve each stream once. The second stream gets its event, although most watchers of the first
    // stream are still waiting.
    assert_eq!(
        [world.hub.serve_next(&mut world.channels), world.hub.serve_next(&mut world.channels)],
        [1, 1]
    );
    assert_eq!(world.events(2, other), [2]);
    let served = |world: &World| world.responses(1).filter(|r| !r.events.is_empty()).count();
    assert!((1..100).contains(&served(&world)));
    world.serve();
    assert_eq!(served(&world), 2000);
}

#[test]
fn unsynced_watchers_do_not_delay_synced_ones() {
    let mut world = World::new();
    world.put_all((0..9).map(|n| format!("k{n}")), 1);
    for _ in 0..100 {
        world.put("k0");
    }
    world.publish();
    for stream in 1..=50 {
        world.hub.open(0, stream, None);
    }
    for stream in 1..50 {
        for n in 0..9 {
            world.watch(stream, &request(&format!("k{n}"), "l", 1));
        }
    }
    // One of the unsynced streams has a synced watcher too.
    let ids = [49, 50].map(|stream| world.watch(stream, &request("z", "", 0)).watch_id);
    let newest = |world: &World| [world.events(49, ids[0]), world.events(50, ids[1])].concat();
    for stream in 1..=50 {
        world.room(stream, 1000);
    }
    for _ in 0..20 {
        // Let the unsynced streams read some of their history, and start to send it.
        world.hub.serve_next(&mut world.channels);
    }
    world.put("z");
    let records = world.store.finish_batch();
    world.hub.handle_events(&EventBatch::new(view(&world.store), records));
    let cost =
        world.hub.serve_next(&mut world.channels) + world.hub.serve_next(&mut world.channels);
    assert_eq!((cost, newest(&world)), (2, vec![103; 2]));
    world.hub.check();
    world.serve();
    let behind = |stream| world.events(stream, 0).last().copied();
    assert!((1..50).all(|stream| behind(stream) == Some(102)));
}

#[test]
fn stream_in_a_reused_slot_ignores_old_run_queue_entries() {
    let mut world = World::new();
    for _ in 0..20 {
        world.put("k");
    }
    world.publish();
    let create =
        StreamRequest::Create(request("k", "", 1), Access::unrestricted(), Default::default());
    for stream in 1..=3 {
        world.hub.open(0, stream, None);
        // This request puts the stream into both the synced and the unsynced run queue. The stream
        // is still in them when it is closed.
        world.ask(stream, create.clone());
        world.hub.close(stream);
    }
    world.hub.open(0, 4, None);
    world.ask(4, create);
    world.room(4, 2);
    world.hub.check();
    while world.hub.serve_next(&mut world.channels) > 0 {
        world.hub.check();
    }
    world.drain(4);
    assert_eq!(world.events(4, 0), (2..=21).collect::<Vec<i64>>());
}

#[test]
fn watchers_with_the_same_start_read_the_store_once() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    world.room(1, 10_000);
    for _ in 0..100 {
        world.put("k");
    }
    world.publish();
    let create =
        StreamRequest::Create(request("k", "", 1), Access::unrestricted(), Default::default());
    for _ in 0..1000 {
        world.ask(1, create.clone());
    }
    world.ask(1, StreamRequest::Cancel(500));
    world.hub.check();
    world.hub.publish_metrics();
    assert_eq!(world.metrics.lagging(), (999, 999 * 100));
    let cost = world.serve_and_sum_costs();
    assert!(cost < 2000, "{cost}");
    let all: Vec<i64> = (2..=101).collect();
    assert!((0..1000).filter(|id| *id != 500).all(|id| world.events(1, id) == all));
    world.hub.publish_metrics();
    assert_eq!((world.events(1, 500), world.metrics.lagging()), (vec![], (0, 0)));
}

#[test]
fn watcher_behind_compaction_is_canceled_with_the_compact_revision() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    for _ in 0..5 {
        world.put("k");
    }
    world.publish();
    world.store.compact(&CompactionRequest { revision: 4, physical: false }).unwrap();
    // Tell the hub about the compaction directly, because it has received no events since then.
    world.hub.set_compact_revision(4);
    let id = world.watch(1, &request("k", "", 2)).watch_id;
    world.drain(1);
    assert_eq!(world.canceled_at(1, id), Some(4));
    world.cancel(1, id);
    world.cancel(1, id);
    world.drain(1);
    let canceled = world.responses(1).filter(|r| r.canceled).map(|r| r.compact_revision);
    assert_eq!(canceled.collect::<Vec<_>>(), [4, 0], "the first request to cancel is answered");
}

#[test]
fn watchers_continue_after_a_snapshot_unless_compacted() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    world.put("k");
    world.publish();
    assert_eq!(world.store.revision(), 2);
    let behind = world.watch(1, &request("k", "", 1)).watch_id;
    let newest = world.watch(1, &request("k", "", 0)).watch_id;
    world.hub.open(0, 2, None);
    let future = world.watch(2, &request("k", "", 20)).watch_id;
    let first = world.events(1, behind);
    for _ in 0..5 {
        world.put("k");
    }
    world.install(3);
    assert_eq!(world.hub.revision(), 7);
    world.ask(1, StreamRequest::Progress);
    assert_eq!(world.progress(1), None, "watchers have events to read");
    world.drain(1);
    if first.is_empty() {
        assert_eq!(world.canceled_at(1, behind), Some(3), "revision 2 is compacted");
    }
    assert_eq!(world.events(1, newest), [3, 4, 5, 6, 7], "it continues after the old revision");
    assert_eq!(world.progress(1), Some(7));
    world.ask(2, StreamRequest::Progress);
    world.drain(2);
    assert_eq!((world.events(2, future), world.canceled_at(2, future)), (vec![], None));
    assert_eq!(world.progress(2), None, "its watcher starts in the future");
    for _ in 0..20 {
        world.put("k");
    }
    world.install(-1);
    world.drain(1);
    world.drain(2);
    assert_eq!(world.events(2, future).first(), Some(&20));
    assert_eq!(world.metrics.lagging(), (0, 0));
}

#[test]
fn invalid_watch_requests_are_refused() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    assert_eq!(world.watch(1, &request("k", "", 0)).watch_id, 0);
    let own = WatchCreateRequest { watch_id: 7, ..request("k", "", 0) };
    assert_eq!(world.watch(1, &own).watch_id, 7);
    let cases = [
        (own, "mvcc: duplicate watch ID provided on the WatchStream"),
        (request("k", "a", 0), "mvcc: watcher range is empty"),
        (request("k", "", -1), "etcdserver: mvcc: required revision has been compacted"),
    ];
    for (request, reason) in cases {
        let answer = world.watch(1, &request);
        assert!(answer.created && answer.canceled, "{answer:?}");
        assert_eq!((answer.watch_id, answer.cancel_reason.as_str()), (-1, reason));
    }
}

#[test]
fn requests_are_answered_when_their_responses_are_sent() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let create =
        StreamRequest::Create(request("k", "", 0), Access::unrestricted(), Default::default());
    world.hub.handle_requests(
        1,
        &[create.clone(), create],
        &view(&world.store),
        &mut world.channels,
    );
    world.serve();
    assert!(world.channels.answered.is_empty(), "the stream has no room");
    world.drain(1);
    assert_eq!((world.channels.answered.as_slice(), world.channels.received.len()), (&[1][..], 2));
    world.ask(1, StreamRequest::Cancel(9));
    assert_eq!(world.channels.answered, [1, 1], "at once if there is no response");
    world.ask(5, StreamRequest::Cancel(9));
    assert_eq!(world.channels.answered, [1, 1, 5], "unknown streams too");
}

#[test]
fn idle_watchers_get_progress_notifications() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    world.room(1, 10);
    let notified = WatchCreateRequest { progress_notify: true, ..request("k", "", 0) };
    let id = world.watch(1, &notified).watch_id;
    let notifications = |world: &World| -> Vec<(i64, i64)> {
        let without_events = world.responses(1).filter(|r| !r.created && r.events.is_empty());
        without_events.map(|r| (r.watch_id, r.header.unwrap().revision)).collect()
    };
    let future = WatchCreateRequest { start_revision: 9, ..notified };
    world.watch(1, &future);
    world.hub.notify_progress();
    world.serve();
    assert_eq!(notifications(&world), [(id, 1)], "none before the start revision");
    world.put("k");
    world.publish();
    world.hub.notify_progress();
    world.serve();
    assert_eq!(notifications(&world), [(id, 1)], "none after an event");
    world.hub.notify_progress();
    world.serve();
    assert_eq!(notifications(&world), [(id, 1), (id, 2)]);
}

#[test]
fn fragments_are_sent_together() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let request = WatchCreateRequest { fragment: true, ..request("k", "l", 0) };
    let id = world.watch(1, &request).watch_id;
    world.put_all((0..40).map(|n| format!("k{n:02}")), 400);
    world.publish();
    world.room(1, 1);
    world.serve();
    let fragments: Vec<bool> =
        world.responses(1).filter(|r| !r.events.is_empty()).map(|r| r.fragment).collect();
    assert_eq!(world.events(1, id).len(), 40, "each once");
    assert!(fragments.len() > 10, "{fragments:?}");
    assert!(fragments.iter().rposition(|more| *more) == Some(fragments.len() - 2));
    let incomplete = world.responses(1).filter(|response| response.fragment);
    assert!(incomplete.map(|response| response.header.unwrap().revision).all(|named| named == 1));
}

#[test]
fn watcher_cancelled_between_two_chunks_is_removed() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let ids: Vec<i64> = (1..=4).collect();
    let own = |id: i64| WatchCreateRequest { watch_id: id, ..request("k", "", 0) };
    for id in &ids {
        world.watch(1, &own(*id));
    }
    world.put_value("k", 9000);
    world.publish();
    world.room(1, 1);
    world.serve();
    for id in &ids {
        world.cancel(1, *id);
        world.cancel(1, *id);
        world.hub.check();
    }
    for id in &ids {
        assert!(!world.watch(1, &own(*id)).canceled, "the id is free");
    }
    world.drain(1);
    let canceled = world.responses(1).filter(|response| response.canceled);
    let named: Vec<i64> = canceled.map(|response| response.header.unwrap().revision).collect();
    assert_eq!(named, [2, 1, 1, 1], "only the first watcher was sent its event");
}

#[test]
fn cancelled_watchers_cause_no_store_reads() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    for _ in 0..100 {
        world.put("k");
    }
    world.publish();
    let create =
        StreamRequest::Create(request("k", "", 1), Access::unrestricted(), Default::default());
    for id in 0..1000 {
        world.ask(1, create.clone());
        world.ask(1, StreamRequest::Cancel(id));
    }
    world.room(1, 1000);
    let cost = world.serve_and_sum_costs();
    assert!(cost < 100, "{cost}");
    world.hub.publish_metrics();
    assert_eq!(world.metrics.lagging(), (0, 0));
}

#[test]
fn events_read_for_a_cancelled_watcher_are_not_sent_to_the_next_one() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    world.put_value("a", 20_000);
    world.put_value("b", 20_000);
    world.save();
    world.room(1, 100);
    let create = |key| {
        StreamRequest::Create(request(key, "", 1), Access::unrestricted(), Default::default())
    };
    world.ask(1, create("a"));
    while world.channels.reads.is_empty() {
        assert!(world.hub.serve_next(&mut world.channels) > 0, "the value is on disk only");
    }
    world.ask(1, StreamRequest::Cancel(0));
    world.serve();
    world.ask(1, create("b"));
    world.serve();
    let events = world.channels.received.iter().flat_map(|(_, response)| &response.events);
    let keys: Vec<Bytes> = events.map(|event| event.kv.clone().unwrap().key).collect();
    assert_eq!(keys, ["b"]);
}

#[test]
fn response_size_includes_previous_values() {
    let mut world = World::with(default_settings());
    world.hub.open(0, 1, None);
    let keys = || (0..30).map(|n| format!("k{n:02}"));
    for key in keys() {
        world.put_value(&key, 20_000);
    }
    for key in keys() {
        let request = DeleteRangeRequest { key: key.into(), ..Default::default() };
        world.store.delete_range(&request, &Access::unrestricted()).unwrap();
    }
    world.publish();
    let watch = WatchCreateRequest { prev_kv: true, ..request("k", "l", 32) };
    let id = world.watch(1, &watch).watch_id;
    world.drain(1);
    assert_eq!(world.events(1, id).len(), 30);
    let largest = world.responses(1).map(|response| response.events.len()).max();
    assert!(largest < Some(4), "{largest:?}");
}

#[test]
fn progress_is_sent_while_requests_keep_coming() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    world.watch(1, &request("k", "", 0));
    world.room(1, 100);
    // Each progress request arrives while the store is ahead of the hub, so the hub cannot answer
    // it at once.
    for put in 2..20 {
        world.put("k");
        world.ask(1, StreamRequest::Progress);
        world.publish();
        if put > 3 {
            assert!(world.progress(1).is_some_and(|revision| revision >= put - 1));
        }
    }
}

#[test]
fn progress_waits_for_the_newest_event_of_its_stream() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    for _ in 0..30 {
        world.put("jobs");
    }
    world.publish();
    let config = world.watch(1, &request("config", "", 0)).watch_id;
    world.watch(1, &request("jobs", "", 1));
    world.ask(1, StreamRequest::Progress);
    for _ in 0..30 {
        world.put("jobs");
    }
    world.put("config");
    world.publish();
    world.drain(1);
    assert_eq!(world.events(1, config), [62]);
    assert_eq!(world.progress(1), Some(62));
}

#[test]
fn large_batch_under_overlapping_ranges_is_not_logged_for_each() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let ids: Vec<i64> =
        (0..50).map(|n| world.watch(1, &request("k", &format!("l{n}"), 0)).watch_id).collect();
    world.put_all((0..100).map(|n| format!("k{n}")), 1);
    world.publish();
    assert!(world.hub.ranges.logged_events_total() < 5 * 50);
    world.put("k");
    world.publish();
    world.drain(1);
    for id in ids {
        assert_eq!(world.events(1, id), [vec![2; 100], vec![3]].concat());
    }
}
