//! The logic of a WatchHub shard. It tracks the watchers and the revision that each has reached,
//! and decides which stream is served next.
//!
//! Streams, watcher groups and watched ranges are stored in slabs. They refer to each other by slab
//! index, which is called a *slot*.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::ResponseHeader;
use castd_storage::mvcc::{PieceLimits, View};
use castd_storage::{ClusterId, MemberId, Term};

use super::encode::{EncodedHeader, RESPONSE_EVENTS_BYTES};
use super::metrics::{HubMetrics, ShardMetrics};
use super::notify::CompactionRounds;
use super::paged_slab::PagedSlab;
use super::recent_reads::RecentReads;
use super::run_queue::{QueueKind, RunQueues, ScheduledStream};
use super::store_read::{StoreEvents, StoreRead};
use super::stream::{RequiredRoom, Stream, WatcherGroup};
use super::views::Views;
use super::watched_range::WatchedRanges;
use crate::framework::{KeptViews, UnsentBytes};
use crate::messages::watch_hub::{Chunk, EventBatch, StreamId, WatcherLimit};

/// Each request of a batch may examine [`HubSettings::look_ahead_records`] / n records, where n is
/// the number of requests. n is capped at this constant, so that each request can examine enough
/// records even in a large batch.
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
    /// [`DeferredEvents`](crate::messages::watch_hub::DeferredEvents).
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
    /// Whether watchers without `progress_notify` are also told their progress after a compaction
    /// and before a stop.
    pub informs_all: bool,
    /// The interval of progress notifications to idle watchers.
    pub progress_interval: Duration,
}

impl HubSettings {
    /// Creates settings with default limits.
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
            // etcd merges revisions once the stream's channel (128 responses) is full and gRPC's
            // buffers are full too.
            unmerged_responses_max: 1024,
            informs_all: false,
            progress_interval: Duration::from_secs(600),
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

    /// Sends a chunk of responses to a stream. Its channel must have room.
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
    /// Slots of the streams with a progress request that must wait. Such a request arrived while
    /// the store was ahead of this shard, and is answered once the shard has caught up.
    pub(super) deferred_progress: Vec<u32>,
    /// The view of the store that came with the last batch of events.
    pub(super) view: Arc<View>,
    pub(super) views: Views,
    pub(super) compaction_rounds: CompactionRounds,
    pub(super) unsent: UnsentBytes,
    /// The latest compact revision. It may be newer than the compact revision of `view`.
    pub(super) compact_revision: i64,
    /// The raft term for response headers: the term of the last applied entry. The term can rise
    /// without a new revision, so it may come from a view that is newer than `view` but has the
    /// same revision.
    pub(super) term: Term,
    /// One request's share of [`HubSettings::look_ahead_records`].
    pub(super) look_ahead_records: usize,
    /// The encoded header of the latest response with events. All watchers of a group reuse it.
    pub(super) events_header: EncodedHeader,
    pub(super) metrics: ShardMetrics,
}

impl HubCore {
    /// A shard without streams.
    pub fn new(
        settings: HubSettings,
        view: Arc<View>,
        unsent: UnsentBytes,
        kept_views: KeptViews,
        metrics: HubMetrics,
    ) -> Self {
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
            views: Views::new(Arc::clone(&view), kept_views),
            compaction_rounds: CompactionRounds::new(view.compact_revision()),
            unsent,
            compact_revision: view.compact_revision(),
            term: view.applied_term(),
            view,
            look_ahead_records: settings.look_ahead_records,
            events_header: EncodedHeader::new(&settings.header(0, Term::ZERO)),
            metrics,
        }
    }

    /// Replaces [`HubSettings::log_bytes`].
    pub fn set_log_bytes(&mut self, bytes: usize) {
        self.settings.log_bytes = bytes;
        self.ranges.log_bytes_max = bytes;
    }

    /// Empties the cache of recent reads from the store.
    pub fn forget_reads(&mut self) {
        self.recent_reads = RecentReads::default();
    }

    /// Sets the compact revision. Only synced watchers can still read the events before it.
    pub fn set_compact_revision(&mut self, revision: i64) {
        self.compact_revision = revision;
    }

    /// Updates the raft term for response headers from `view`, provided that `view` is at the same
    /// revision as this shard. The term never decreases.
    pub fn advance_term(&mut self, view: &View) {
        if view.revision() == self.view.revision() {
            self.term = self.term.max(view.applied_term());
        }
    }

    /// Splits the budget [`HubSettings::look_ahead_records`] among the `count` requests that the
    /// shard is about to handle.
    pub fn expect_requests(&mut self, count: usize) {
        let shares = count.clamp(1, LOOK_AHEAD_SHARES_MAX);
        self.look_ahead_records = self.settings.look_ahead_records / shares;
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

    fn set_view(&mut self, view: Arc<View>) {
        let previous = std::mem::replace(&mut self.view, view);
        self.views.advance(previous, &self.view);
    }

    /// Drops the views from before a compaction that no synced watcher needs, or that have expired.
    pub fn release_views(&mut self, now: Instant) {
        let Some(oldest_kept) = self.views.oldest_revision() else { return };
        let queued = self.streams.iter().flat_map(|(_, stream)| stream.queued_groups());
        let needed_from = queued
            .map(|group_slot| &self.groups[group_slot])
            .filter(|group| !group.is_reading_history && group.next_revision >= oldest_kept)
            .map(|group| group.next_revision)
            .min();
        self.views.release(needed_from.unwrap_or(i64::MAX), now);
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
    pub fn open(
        &mut self,
        connection: u64,
        stream: StreamId,
        limit: Option<Box<dyn WatcherLimit>>,
    ) {
        let stream_slot = self.streams.insert_with(|_| Stream::new(stream, connection, limit));
        self.stream_slots.insert(stream, stream_slot);
        self.metrics.add_streams(1);
    }

    /// Removes a stream and its watchers.
    pub fn close(&mut self, stream: StreamId) {
        let Some(stream_slot) = self.stream_slots.remove(&stream) else { return };
        let closed = self.streams.remove(stream_slot);
        self.metrics.add_streams(-1);
        self.metrics.add_watchers(-(closed.watchers.len() as i64));
        // A queued group may have no watchers left, so collect the groups from both places.
        let groups_with_watchers = closed.watchers.values().map(|position| position.group);
        let mut group_slots: Vec<u32> =
            groups_with_watchers.chain(closed.queued_groups()).collect();
        // Sort, because `watchers` is a hash table with an arbitrary order. The order of removal
        // affects the order of the remaining groups, and that must be reproducible in simulations.
        group_slots.sort_unstable();
        group_slots.dedup();
        for group_slot in group_slots {
            if self.groups.get(group_slot).is_some_and(|group| group.stream == stream_slot) {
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

    /// Handles a batch of changes from Mvcc. Each watcher group with a changed key in its range is
    /// added to the queue of its stream.
    pub fn handle_events(&mut self, batch: &EventBatch) {
        if batch.view.revision() < self.view.revision() {
            // The shard was created from a later view, which already includes these changes.
            return;
        }
        let first_revision = self.view.revision() + 1;
        self.set_view(Arc::clone(&batch.view));
        self.advance_term(&batch.view);
        self.metrics.set_revision(self.view.revision());
        if batch.block.records.is_empty() {
            // The batch has no records: either nothing changed, or the changes were too large to
            // include. Watchers of the changed ranges become unsynced, and read the events from the
            // view.
            let is_unsynced = true;
            for range_slot in self.ranges.skip_logging(&self.view, first_revision) {
                self.enqueue_range(range_slot, first_revision, is_unsynced);
            }
        }
        let changed_ranges = self.ranges.append(&batch.block, &self.view);
        let Some(first_record) = batch.block.records.first() else {
            self.schedule_progress();
            return;
        };
        debug_assert!(first_record.revision.main <= first_revision, "the shard has missed events");
        let is_unsynced = false;
        for range_slot in changed_ranges {
            self.enqueue_range(range_slot, first_record.revision.main, is_unsynced);
            self.ranges.drop_log_if_unused(range_slot);
        }
        self.schedule_progress();
    }

    /// Queues all watcher groups of a range for sending. See [`Self::enqueue`] for the parameters.
    fn enqueue_range(&mut self, range_slot: u32, first_revision: i64, is_unsynced: bool) {
        for index in 0..self.ranges.get(range_slot).groups.len() {
            let group_slot = self.ranges.get(range_slot).groups[index];
            self.enqueue(group_slot, first_revision, is_unsynced);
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
        self.set_view(view);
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

    /// Adds a watcher group to its stream's queue, so that the group receives the events from
    /// `first_revision` on. It must already have received all earlier events. If `is_unsynced` is
    /// set, the events are read from the store instead of from the in-memory event log.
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
        let stream_slot = group.stream;
        let kind = group.queue_kind();
        self.streams[stream_slot].queue_mut(kind).push_back(group_slot);
        self.schedule(stream_slot);
    }

    /// Adds a stream to each run queue (synced, unsynced) for which it has something to send. Does
    /// nothing if the stream is blocked.
    pub(super) fn schedule(&mut self, stream_slot: u32) {
        let revision = self.view.revision();
        let stream = &mut self.streams[stream_slot];
        if stream.is_blocked {
            return;
        }
        for kind in QueueKind::ALL {
            if !stream.is_scheduled[kind as usize] && stream.has_work(kind, revision) {
                stream.is_scheduled[kind as usize] = true;
                let scheduled = ScheduledStream { slot: stream_slot, id: stream.id };
                self.run_queues.push(kind, stream.connection, scheduled);
            }
        }
    }

    /// Schedules each stream in `deferred_progress` whose progress request can be answered now,
    /// because the shard has reached the request's revision.
    fn schedule_progress(&mut self) {
        let revision = self.view.revision();
        for stream_slot in std::mem::take(&mut self.deferred_progress) {
            let Some(stream) = self.streams.get(stream_slot) else { continue };
            let Some(requests) = stream.progress_requests else { continue };
            if requests.first_revision > revision {
                self.deferred_progress.push(stream_slot);
            } else {
                self.schedule(stream_slot);
            }
        }
    }

    /// Resumes a blocked stream. Either its channel has room again, or its disk read has finished
    /// and `events` is the result.
    pub fn unblock(&mut self, stream: StreamId, events: Option<Box<StoreEvents>>) {
        let Some(stream_slot) = self.stream_slot(stream) else { return };
        self.streams[stream_slot].is_blocked = false;
        if events.is_some() {
            self.streams[stream_slot].from_disk = events;
        }
        self.schedule(stream_slot);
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
        for (stream_slot, stream) in self.streams.iter() {
            for (id, position) in &stream.watchers {
                let group = &self.groups[position.group];
                assert_eq!(group.stream, stream_slot);
                assert_eq!(group.watchers[position.index as usize].id, *id);
            }
            self.check_group_queues(stream_slot, stream);
            self.check_run_queues(stream_slot, stream);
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
        let watchers_in_groups: usize =
            self.groups.iter().map(|(_, group)| group.watchers.len()).sum();
        let watchers_in_streams: usize =
            self.streams.iter().map(|(_, stream)| stream.watchers.len()).sum();
        assert_eq!(watchers_in_groups, watchers_in_streams);
        let marked_as_queued = self.groups.iter().filter(|(_, group)| group.is_queued).count();
        let queue_lengths = self.streams.iter().map(|(_, stream)| stream.queued_groups().count());
        assert_eq!(marked_as_queued, queue_lengths.sum::<usize>());
    }

    /// Asserts that each queued group of the stream appears exactly once, in the queue for its kind
    /// (synced or unsynced).
    fn check_group_queues(&self, stream_slot: u32, stream: &Stream) {
        let mut seen = std::collections::BTreeSet::new();
        for kind in QueueKind::ALL {
            for group_slot in stream.queue(kind) {
                let group = &self.groups[*group_slot];
                assert!(group.is_queued && group.stream == stream_slot);
                assert_eq!(group.queue_kind(), kind);
                assert!(seen.insert(*group_slot));
            }
        }
        // The group whose events are being sent stays at the front of its queue.
        if let Some(delivery) = &stream.delivery {
            let kind = self.groups[delivery.group].queue_kind();
            assert_eq!(stream.queue(kind).front(), Some(&delivery.group));
        }
        // A group that has not started to read waits in the unsynced queue.
        for (key, group_slot) in &stream.unstarted_groups {
            let group = &self.groups[*group_slot];
            assert_eq!(group.start_key(), *key);
            assert!(stream.queue(QueueKind::Unsynced).contains(group_slot));
            assert!(stream.delivery.as_ref().is_none_or(|delivery| delivery.group != *group_slot));
        }
    }

    /// Asserts that a stream which is not blocked is in each run queue for which it has work, and
    /// that it is in no run queue twice.
    fn check_run_queues(&self, stream_slot: u32, stream: &Stream) {
        for kind in QueueKind::ALL {
            let entry = ScheduledStream { slot: stream_slot, id: stream.id };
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
