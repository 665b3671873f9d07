//! The logic of a WatchHub shard. It tracks the watchers and the revision that each has reached,
//! and decides which stream is served next.
//!
//! Streams, watcher groups and watched ranges live in slabs, and refer to each other by their index
//! there, the *slot*. In the methods of [`HubCore`], `slot` is the slot of a stream, and
//! `group_slot` is the slot of a watcher group.

use std::collections::HashMap;
use std::sync::Arc;

use castd_proto::etcdserverpb::ResponseHeader;

use super::encode::{EncodedHeader, RESPONSE_EVENTS_BYTES};
use super::metrics::{HubMetrics, ShardMetrics};
use super::paged_slab::PagedSlab;
use super::recent_reads::RecentReads;
use super::run_queue::{QueueKind, RunQueues, ScheduledStream};
use super::store_read::{StoreEvents, StoreRead};
use super::stream::{RequiredRoom, Stream, WatcherGroup};
use super::watched_range::WatchedRanges;
use super::{Chunk, StreamId};
use crate::mvcc::{EventBatch, PieceLimits, View};
use crate::{ClusterId, MemberId, Term};

/// The requests of one batch share [`HubSettings::look_ahead_records`] equally, but the budget is
/// split into at most this many shares. So each request gets a useful share even in a large batch.
const LOOK_AHEAD_SHARES_MAX: usize = 128;

/// Settings of the hub.
#[derive(Clone, Copy, Debug)]
pub struct HubSettings {
    /// Cluster id in response headers.
    pub cluster_id: ClusterId,
    /// Member id in response headers.
    pub member_id: MemberId,
    /// A response above this size in bytes is split into fragments, if the watcher has set the
    /// option `fragment`.
    pub fragment_bytes: usize,
    /// If the events of one revision exceed this size in total, the hub does not read and encode
    /// them itself. The stream reads them from the store while it sends them; see
    /// [`DeferredEvents`](super::DeferredEvents).
    pub response_bytes_max: usize,
    /// Maximum total size of a shard's event logs, which hold the recent events of each watched
    /// range in memory.
    pub log_bytes: usize,
    /// Limits of one read from the store.
    pub read_limits: PieceLimits,
    /// Maximum number of store records that are examined to find the first event of a new watcher.
    /// All requests that the shard takes from its mailbox in one batch share this budget.
    pub look_ahead_records: usize,
    /// Normally each response holds the events of one revision. If a watcher group would need more
    /// than this number of such responses to catch up, several revisions are merged into each
    /// response.
    pub unmerged_responses_max: usize,
}

impl HubSettings {
    /// The defaults for a member of a cluster.
    pub fn new(cluster_id: ClusterId, member_id: MemberId, fragment_bytes: usize) -> Self {
        let read_limits = PieceLimits {
            records: 4096,
            bytes: 2 * RESPONSE_EVENTS_BYTES,
            revision_bytes: usize::MAX,
        };
        Self {
            cluster_id,
            member_id,
            fragment_bytes,
            response_bytes_max: usize::MAX,
            log_bytes: 16 << 20,
            read_limits,
            look_ahead_records: 32_768,
            // etcd merges revisions once a stream's channel of 128 responses and gRPC's buffers are
            // full.
            unmerged_responses_max: 1024,
        }
    }

    pub(super) fn header(&self, revision: i64, term: Term) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id.get(),
            member_id: self.member_id.get(),
            revision,
            raft_term: term.get(),
        }
    }
}

/// Sends responses to the streams' channels.
pub(super) trait Outbox {
    /// Whether the stream's channel has the required room. True if the stream has ended.
    fn has_room(&self, stream: StreamId, room: RequiredRoom) -> bool;

    /// Sends a chunk to a stream that has room.
    fn send(&mut self, stream: StreamId, chunk: Chunk);

    /// Arranges for [`HubCore::unblock`] to be called as soon as the stream's channel has the
    /// required room.
    fn await_room(&mut self, stream: StreamId, room: RequiredRoom);

    /// Runs `read` on a thread that may wait for the disk, and arranges for [`HubCore::unblock`] to
    /// be called with the result.
    fn read_from_disk(&mut self, stream: StreamId, read: Box<StoreRead>);

    /// Reports that all requests of the stream have been answered.
    fn answered(&mut self, stream: StreamId);
}

/// The streams and watchers of a shard.
#[derive(Debug)]
pub(super) struct HubCore {
    pub(super) settings: HubSettings,
    pub(super) streams: PagedSlab<Stream>,
    pub(super) stream_slots: HashMap<StreamId, u32>,
    pub(super) ranges: WatchedRanges,
    pub(super) groups: PagedSlab<WatcherGroup>,
    pub(super) run_queues: RunQueues,
    pub(super) recent_reads: RecentReads,
    /// Slots of the streams whose progress request cannot be answered yet, because this shard has
    /// not received the events up to the store's revision at the time of the request.
    pub(super) deferred_progress: Vec<u32>,
    /// The view that came with the last batch of events.
    pub(super) view: Arc<View>,
    /// The latest compact revision. It may be newer than the compact revision of `view`.
    pub(super) compact_revision: i64,
    /// The raft term for response headers. It is the applied term of `view`, or of a newer view at
    /// the same revision. The term can rise without a new revision.
    pub(super) term: Term,
    /// One request's share of [`HubSettings::look_ahead_records`].
    pub(super) look_ahead_records: usize,
    /// The encoded header of the latest response with events. All watchers of a group reuse it.
    pub(super) events_header: EncodedHeader,
    pub(super) metrics: ShardMetrics,
}

impl HubCore {
    /// A shard without streams.
    pub fn new(settings: HubSettings, view: Arc<View>, metrics: HubMetrics) -> Self {
        let metrics = ShardMetrics::new(metrics, view.revision());
        Self {
            settings,
            streams: PagedSlab::new(),
            stream_slots: HashMap::new(),
            ranges: WatchedRanges::new(settings.log_bytes),
            groups: PagedSlab::new(),
            run_queues: RunQueues::default(),
            recent_reads: RecentReads::default(),
            deferred_progress: Vec::new(),
            compact_revision: view.compact_revision(),
            term: view.applied_term(),
            view,
            look_ahead_records: settings.look_ahead_records,
            events_header: EncodedHeader::new(&settings.header(0, Term::ZERO)),
            metrics,
        }
    }

    /// Empties the cache of recent reads from the store.
    pub fn forget_reads(&mut self) {
        self.recent_reads = RecentReads::default();
    }

    /// Sets the compact revision. Events before that revision can no longer be read.
    pub fn set_compact_revision(&mut self, revision: i64) {
        self.compact_revision = revision;
    }

    /// Raises the term for response headers to the applied term of `view`. Does nothing unless
    /// `view` is at the same revision as this shard.
    pub fn advance_term(&mut self, view: &View) {
        if view.revision() == self.view.revision() {
            self.term = self.term.max(view.applied_term());
        }
    }

    /// Splits the budget [`HubSettings::look_ahead_records`] among the `count` requests that the
    /// shard is about to handle.
    pub fn expect_requests(&mut self, count: usize) {
        self.look_ahead_records =
            self.settings.look_ahead_records / count.clamp(1, LOOK_AHEAD_SHARES_MAX);
    }

    /// The revision of the latest batch of events.
    pub fn revision(&self) -> i64 {
        self.view.revision()
    }

    /// The oldest revision that still has to be sent to some watcher. `None` if no watcher is
    /// behind.
    pub fn oldest_unsent_revision(&self) -> Option<i64> {
        let queued = self.streams.iter().flat_map(|(_, stream)| stream.queued_groups());
        queued.map(|group_slot| self.groups[group_slot].next_revision).min()
    }

    /// Publishes the shard's metrics.
    pub fn publish_metrics(&mut self) {
        self.metrics.publish();
    }

    /// Whether the shard has no streams, watcher groups or watched ranges.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.groups.is_empty() && self.ranges.is_empty()
    }

    /// Adds a stream.
    pub fn open(&mut self, connection: u64, stream: StreamId) {
        let slot = self.streams.insert_with(|_| Stream::new(stream, connection));
        self.stream_slots.insert(stream, slot);
        self.metrics.add_streams(1);
    }

    /// Removes a stream and its watchers.
    pub fn close(&mut self, stream: StreamId) {
        let Some(slot) = self.stream_slots.remove(&stream) else { return };
        let closed = self.streams.remove(slot);
        self.metrics.add_streams(-1);
        self.metrics.add_watchers(-(closed.watchers.len() as i64));
        let groups_with_watchers = closed.watchers.values().map(|position| position.group);
        let mut group_slots: Vec<u32> =
            groups_with_watchers.chain(closed.queued_groups()).collect();
        // Sort, because `watchers` is a hash table with an arbitrary order. The order of removal
        // affects the order of the remaining groups, and that must be reproducible in simulations.
        group_slots.sort_unstable();
        group_slots.dedup();
        for group_slot in group_slots {
            if self.groups.get(group_slot).is_some_and(|group| group.stream == slot) {
                self.remove_group(group_slot);
            }
        }
    }

    /// Removes a watcher group with its watchers.
    pub(super) fn remove_group(&mut self, group_slot: u32) {
        let group = self.groups.remove(group_slot);
        if group.is_queued {
            self.metrics.remove_slow(group.watchers.len(), group.next_revision);
            self.ranges.group_dequeued(group.range);
        }
        let index = group.index_in_range;
        // Another group of the range may have moved into the removed group's position.
        if let Some(moved) = self.ranges.remove_group(group.range, index, group.options) {
            self.groups[moved].index_in_range = index;
        }
    }

    /// Handles a batch of changes from Mvcc. Each watcher group whose range has changed is queued
    /// at its stream.
    pub fn handle_events(&mut self, batch: &EventBatch) {
        if batch.view.revision() < self.view.revision() {
            // The shard was created from a later view, which already includes these changes.
            return;
        }
        let first_revision = self.view.revision() + 1;
        self.view = Arc::clone(&batch.view);
        self.advance_term(&batch.view);
        self.metrics.set_revision(self.view.revision());
        if batch.block.records.is_empty() {
            // The batch has no records: either nothing changed, or the changes were too large to
            // include. Watchers of the changed ranges become unsynced, and read the events from the
            // view.
            let is_unsynced = true;
            for range in self.ranges.skip_logging(&self.view, first_revision) {
                self.enqueue_range(range, first_revision, is_unsynced);
            }
        }
        let changed_ranges = self.ranges.append(&batch.block, &self.view);
        let Some(first) = batch.block.records.first() else {
            self.schedule_progress();
            return;
        };
        debug_assert!(first.revision.main <= first_revision, "the shard has missed events");
        let is_unsynced = false;
        for range in changed_ranges {
            self.enqueue_range(range, first.revision.main, is_unsynced);
            self.ranges.drop_log_if_unused(range);
        }
        self.schedule_progress();
    }

    /// Calls [`Self::enqueue`] for each watcher group of a range.
    fn enqueue_range(&mut self, range: u32, first_revision: i64, is_unsynced: bool) {
        for index in 0..self.ranges.get(range).groups.len() {
            self.enqueue(self.ranges.get(range).groups[index], first_revision, is_unsynced);
        }
    }

    /// Switches to `view` after a raft snapshot has replaced the store. The shard never received
    /// the events between its previous revision and the revision of `view`, so all watchers read
    /// those events from `view`.
    pub fn install_snapshot(&mut self, view: Arc<View>) {
        if view.revision() < self.view.revision() {
            // The shard was created from a later view, which already includes these changes.
            return;
        }
        let previous_revision = self.view.revision();
        self.compact_revision = self.compact_revision.max(view.compact_revision());
        self.term = self.term.max(view.applied_term());
        self.view = view;
        self.metrics.set_revision(self.view.revision());
        self.ranges.clear_logs();
        self.forget_reads();
        let group_slots: Vec<u32> = self.groups.iter().map(|(group_slot, _)| group_slot).collect();
        let is_unsynced = true;
        for group_slot in group_slots {
            self.enqueue(group_slot, previous_revision + 1, is_unsynced);
        }
        self.schedule_progress();
    }

    /// Queues a watcher group at its stream, so that it is sent its events from `first_revision`
    /// on. The group must already have been sent all earlier events. With `is_unsynced`, the group
    /// reads the events from the store instead of from its range's event log.
    ///
    /// Does nothing if the group is queued already, or if its start revision is still in the
    /// future.
    pub(super) fn enqueue(&mut self, group_slot: u32, first_revision: i64, is_unsynced: bool) {
        let group = &mut self.groups[group_slot];
        if group.is_queued || group.next_revision > self.view.revision() {
            return;
        }
        group.is_queued = true;
        group.is_unsynced = is_unsynced;
        group.next_revision = group.next_revision.max(first_revision);
        self.metrics.add_slow(group.watchers.len(), group.next_revision);
        self.ranges.get_mut(group.range).group_queued();
        let slot = group.stream;
        let kind = group.queue_kind();
        self.streams[slot].queue_mut(kind).push_back(group_slot);
        self.schedule(slot);
    }

    /// Adds a stream to each run queue (synced, unsynced) for which it has something to send. Does
    /// nothing if the stream is blocked.
    pub(super) fn schedule(&mut self, slot: u32) {
        let revision = self.view.revision();
        let stream = &mut self.streams[slot];
        if stream.is_blocked {
            return;
        }
        for kind in QueueKind::ALL {
            if !stream.is_scheduled[kind as usize] && stream.has_work(kind, revision) {
                stream.is_scheduled[kind as usize] = true;
                self.run_queues.push(
                    kind,
                    stream.connection,
                    ScheduledStream { slot, id: stream.id },
                );
            }
        }
    }

    /// Schedules each stream in `deferred_progress` whose progress request can be answered now,
    /// because the shard has reached the request's revision.
    fn schedule_progress(&mut self) {
        let revision = self.view.revision();
        for slot in std::mem::take(&mut self.deferred_progress) {
            let Some(stream) = self.streams.get(slot) else { continue };
            let Some(requests) = stream.progress_requests else { continue };
            if requests.first_revision > revision {
                self.deferred_progress.push(slot);
            } else {
                self.schedule(slot);
            }
        }
    }

    /// Unblocks a stream whose channel has room again, or for which events were read from the disk.
    pub fn unblock(&mut self, stream: StreamId, events: Option<Box<StoreEvents>>) {
        let Some(slot) = self.stream_slot(stream) else { return };
        self.streams[slot].is_blocked = false;
        if events.is_some() {
            self.streams[slot].from_disk = events;
        }
        self.schedule(slot);
    }

    /// Starts a round of progress notifications. They go to each watcher that has set
    /// `progress_notify` and was sent no events since the last round.
    pub fn notify_progress(&mut self) {
        let mut due = Vec::new();
        for (slot, stream) in self.streams.iter() {
            let is_round_running = stream.next_notified.is_some();
            if !stream.notified_watchers.is_empty() && !is_round_running {
                due.push(slot);
            }
        }
        for slot in due {
            // The round visits the stream's watchers in the order of their ids, from the lowest.
            self.streams[slot].next_notified = Some(i64::MIN);
            self.schedule(slot);
        }
    }

    pub(super) fn stream_slot(&self, stream: StreamId) -> Option<u32> {
        self.stream_slots.get(&stream).copied()
    }

    pub(super) fn header(&self, revision: i64) -> ResponseHeader {
        self.settings.header(revision, self.term)
    }
}

#[cfg(test)]
impl HubCore {
    /// Asserts the invariants between streams, watcher groups, ranges and queues.
    pub(super) fn check(&self) {
        for (slot, stream) in self.streams.iter() {
            for (id, position) in &stream.watchers {
                let group = &self.groups[position.group];
                assert_eq!(group.stream, slot);
                assert_eq!(group.watchers[position.index as usize].id, *id);
            }
            self.check_group_queues(slot, stream);
            self.check_run_queues(slot, stream);
            for (key, group_slot) in &stream.main_groups {
                let group = &self.groups[*group_slot];
                assert_eq!(group.key(), *key);
            }
        }
        for (group_slot, group) in self.groups.iter() {
            let range = self.ranges.get(group.range);
            assert_eq!(range.groups[group.index_in_range as usize], group_slot);
            assert!(group.is_queued || !group.watchers.is_empty());
        }
        let in_groups: usize = self.groups.iter().map(|(_, group)| group.watchers.len()).sum();
        let in_streams: usize = self.streams.iter().map(|(_, stream)| stream.watchers.len()).sum();
        assert_eq!(in_groups, in_streams);
        let queued = self.groups.iter().filter(|(_, group)| group.is_queued).count();
        let in_queues = self.streams.iter().map(|(_, stream)| stream.queued_groups().count());
        assert_eq!(queued, in_queues.sum::<usize>());
    }

    /// Asserts that each queued group of the stream appears exactly once, in the queue for its kind
    /// (synced or unsynced).
    fn check_group_queues(&self, slot: u32, stream: &Stream) {
        let mut seen = std::collections::BTreeSet::new();
        for kind in QueueKind::ALL {
            for group_slot in stream.queue(kind) {
                let group = &self.groups[*group_slot];
                assert!(group.is_queued && group.stream == slot);
                assert_eq!(group.queue_kind(), kind);
                assert!(seen.insert(*group_slot));
            }
        }
        if let Some(delivery) = &stream.delivery {
            let kind = self.groups[delivery.group].queue_kind();
            assert_eq!(stream.queue(kind).front(), Some(&delivery.group));
        }
        for (key, group_slot) in &stream.unstarted_groups {
            let group = &self.groups[*group_slot];
            assert_eq!(group.start_key(), *key);
            assert!(stream.queue(QueueKind::Unsynced).contains(group_slot));
            assert!(stream.delivery.as_ref().is_none_or(|delivery| delivery.group != *group_slot));
        }
    }

    /// Asserts that a stream which is not blocked is in each run queue for which it has work, and
    /// that it is in no run queue twice.
    fn check_run_queues(&self, slot: u32, stream: &Stream) {
        for kind in QueueKind::ALL {
            let entry = ScheduledStream { slot, id: stream.id };
            let entries = self.run_queues.iter(kind).filter(|queued| **queued == entry).count();
            assert_eq!(entries, usize::from(stream.is_scheduled[kind as usize]));
            if !stream.is_blocked && stream.has_work(kind, self.view.revision()) {
                assert_eq!(entries, 1, "{kind:?} of {stream:?}");
            }
        }
    }
}

/// Converts an index to `u32`. The hub stores indexes as `u32` to save memory.
pub(super) fn to_u32(index: usize) -> u32 {
    u32::try_from(index).expect("memory ends before 2^32 entries")
}
