//! Handles the requests of a stream: creating a watcher, canceling a watcher, and reporting
//! progress.

use bytes::Bytes;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use castd_storage::auth::Access;
use castd_storage::mvcc::{Record, View};
use castd_storage::{Error, KeyRange};
use smallvec::SmallVec;

use super::core::{HubCore, Outbox, to_u32};
use super::options::WatchOptions;
use super::stream::{GroupKey, ProgressRequests, StartKey, Watcher, WatcherGroup, WatcherPosition};
use crate::messages::watch_hub::{CreatedRevision, StreamId, StreamRequest};

/// The watch id of a response that belongs to no watcher: a response for the whole stream, or the
/// refusal of a create request.
pub(super) const NO_WATCHER: i64 = -1;

/// Finds the first event of a new watcher, with a bounded amount of work.
#[derive(Clone, Copy)]
struct LookAhead<'a> {
    view: &'a View,
    records_max: usize,
}

impl LookAhead<'_> {
    /// Returns the revision at which a new watcher starts. A `requested` revision of 0 means the
    /// store's next revision.
    ///
    /// Revisions without an event for this watcher are skipped. The `created` response can then
    /// report a later revision, so a client that resumes from that response is less likely to hit a
    /// compaction.
    fn start_revision(self, range: &KeyRange, options: WatchOptions, requested: i64) -> i64 {
        let is_wanted = |record: &Record| options.accepts(record.is_tombstone());
        if requested == 0 {
            self.view.revision() + 1
        } else if requested < self.view.compact_revision() {
            // The revision is compacted. The hub cancels the watcher when it first tries to read
            // the watcher's events.
            requested
        } else {
            self.view.next_change(range, requested, self.records_max, is_wanted)
        }
    }
}

impl HubCore {
    /// Handles requests of a stream. `newest` is the store's latest view, which may be ahead
    /// of the events that the hub has received.
    pub fn handle_requests(
        &mut self,
        stream: StreamId,
        requests: &[StreamRequest],
        newest: &View,
        outbox: &mut impl Outbox,
    ) {
        let Some(stream_slot) = self.stream_slot(stream) else {
            outbox.answered(stream);
            return;
        };
        let look_ahead = LookAhead { view: newest, records_max: self.look_ahead_records };
        for request in requests {
            let response = match request {
                StreamRequest::Create(request, access, created_revision) => {
                    Some(self.create(stream_slot, request, access, *created_revision, look_ahead))
                }
                StreamRequest::Cancel(id) => self.cancel(stream_slot, *id),
                StreamRequest::Progress => {
                    self.request_progress(stream_slot, newest.revision());
                    None
                }
            };
            if let Some(response) = response {
                self.streams[stream_slot].control_responses.push_response(&response);
            }
        }
        if self.streams[stream_slot].control_responses.is_empty() {
            outbox.answered(stream);
        } else {
            self.schedule(stream_slot);
        }
    }

    /// Creates a watcher on a stream, and returns the `created` response, which may be a refusal.
    /// Without a start revision, the watcher starts after the store's newest revision.
    fn create(
        &mut self,
        stream_slot: u32,
        request: &WatchCreateRequest,
        access: &Access,
        created_revision: CreatedRevision,
        look_ahead: LookAhead<'_>,
    ) -> WatchResponse {
        let store_revision = look_ahead.view.revision();
        let header = Some(self.header(store_revision));
        let created = WatchResponse { header, created: true, ..WatchResponse::default() };
        let refused = |reason: &str| WatchResponse {
            watch_id: NO_WATCHER,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..created.clone()
        };
        if request.start_revision < 0 {
            return refused(&Error::Compacted.to_string());
        }
        let key = first_key(request);
        if let Err(error) = access.check_read(&key, &request.range_end) {
            // etcd's cancel reason is the text that grpc-go prints for a status error.
            return refused(&format!("rpc error: code = {:?} desc = {error}", error.code()));
        }
        let range = KeyRange::new(&key, &request.range_end);
        if matches!(&range, KeyRange::Between(from, to) if from >= to) {
            return refused("mvcc: watcher range is empty");
        }
        let stream = &mut self.streams[stream_slot];
        if request.watch_id != 0 && stream.watchers.contains_key(&request.watch_id) {
            return refused("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if stream.limit.as_mut().is_some_and(|limit| !limit.try_add(request)) {
            return refused(&Error::TooManyRequests.to_string());
        }
        let id = if request.watch_id == 0 { stream.allocate_id() } else { request.watch_id };
        stream.compacted_watchers.remove(&id);
        if request.progress_notify || self.settings.informs_all {
            stream.notified_watchers.insert(id);
        }
        // With a start revision, Go's client ignores the revision of the `created` response.
        let has_start = request.start_revision > 0;
        let told_revision = if has_start { request.start_revision - 1 } else { store_revision };
        let progress_notify = request.progress_notify;
        let watcher = Watcher { id, told_revision, had_events: false, progress_notify };
        let options = WatchOptions::new(request);
        let start = look_ahead.start_revision(&range, options, request.start_revision);
        stream.latest_start = stream.latest_start.max(start);
        self.add_watcher(stream_slot, &range, options, start, watcher);
        self.metrics.add_watchers(1);
        // The response to a pending progress request also applies to the new watcher. If that
        // response had a revision below `start - 1`, the client could later resume the watcher
        // before `start`. So treat such a request as if it had arrived just now.
        let stream = &mut self.streams[stream_slot];
        if stream.progress_requests.is_some_and(|requests| requests.first_revision < start - 1) {
            stream.progress_requests = None;
            self.request_progress(stream_slot, store_revision);
        }
        let header = Some(self.header(created_revision.header_revision(start, store_revision)));
        WatchResponse { header, watch_id: id, ..created }
    }

    /// Adds a watcher to a stream, starting at revision `start`. The watcher joins an existing
    /// group with the same range, options and next revision, or else gets a new group.
    fn add_watcher(
        &mut self,
        stream_slot: u32,
        range: &KeyRange,
        options: WatchOptions,
        start: i64,
        watcher: Watcher,
    ) {
        let range = self.ranges.get_or_insert(range);
        let hub_revision = self.view.revision();
        let key = GroupKey { range, options };
        // The *main group* collects the synced watchers with this range and these options.
        let main_slot = self.streams[stream_slot].main_groups.get(&key).copied();
        if let Some(main_slot) = main_slot
            && self.groups[main_slot].is_synced_at(start, hub_revision)
        {
            self.join_group(stream_slot, main_slot, watcher);
            return;
        }
        let start_key = StartKey { group: key, start_revision: start };
        if let Some(unstarted) = self.streams[stream_slot].unstarted_groups.get(&start_key).copied()
        {
            // Join a group that is about to read the same history, so that the store is read only
            // once.
            self.join_group(stream_slot, unstarted, watcher);
            self.metrics.add_slow(1, start);
            return;
        }
        let group_slot = self.groups.insert_with(|group_slot| WatcherGroup {
            stream: stream_slot,
            range,
            options,
            index_in_range: self.ranges.add_group(range, group_slot, options),
            next_revision: start,
            is_queued: false,
            is_unsynced: false,
            is_reading_history: start <= hub_revision,
            watchers: SmallVec::from([watcher]),
        });
        let stream = &mut self.streams[stream_slot];
        stream.watchers.insert(watcher.id, WatcherPosition { group: group_slot, index: 0 });
        // The new group becomes the main group if there is no main group yet, or if the main group
        // starts at a future revision, because synced watchers cannot join such a group.
        let starts_in_future = |slot: u32| self.groups[slot].next_revision > hub_revision + 1;
        if main_slot.is_none_or(starts_in_future) {
            stream.main_groups.insert(key, group_slot);
        }
        // Events that predate the watcher are read from the store.
        let is_unsynced = true;
        self.enqueue(group_slot, start, is_unsynced);
        // Until the group starts to read, new watchers with the same start revision can join it.
        if self.groups[group_slot].is_queued {
            self.streams[stream_slot].unstarted_groups.insert(start_key, group_slot);
        }
    }

    /// Appends a watcher to an existing group of its stream.
    fn join_group(&mut self, stream_slot: u32, group_slot: u32, watcher: Watcher) {
        let watchers = &mut self.groups[group_slot].watchers;
        let position = WatcherPosition { group: group_slot, index: to_u32(watchers.len()) };
        self.streams[stream_slot].watchers.insert(watcher.id, position);
        watchers.push(watcher);
    }

    /// Cancels a watcher, and returns the response for the client. Returns `None` if the id is
    /// unknown.
    fn cancel(&mut self, stream_slot: u32, id: i64) -> Option<WatchResponse> {
        let stream = &mut self.streams[stream_slot];
        let canceled = WatchResponse { watch_id: id, canceled: true, ..Default::default() };
        if stream.compacted_watchers.remove(&id) {
            // A compaction has already canceled this watcher, so it has missed events. The header
            // has revision 0, like the header of the response that reported the compaction.
            return Some(WatchResponse { header: Some(self.header(0)), ..canceled });
        }
        let position = stream.remove_watcher(id)?;
        let sent_revision = self.sent_revision(stream_slot, position);
        let header = Some(self.header(sent_revision));
        self.remove_watcher(stream_slot, position);
        self.metrics.add_watchers(-1);
        Some(WatchResponse { header, ..canceled })
    }

    /// The revision up to which a watcher has been sent all its events.
    fn sent_revision(&self, stream_slot: u32, position: WatcherPosition) -> i64 {
        // While events are being sent to a group, its first `served` watchers already have them.
        if let Some(delivery) = &self.streams[stream_slot].delivery
            && delivery.group == position.group
            && position.index < delivery.served
        {
            return delivery.end_revision;
        }
        let group = &self.groups[position.group];
        if group.is_queued { group.next_revision - 1 } else { self.view.revision() }
    }

    /// Removes a watcher from its group.
    fn remove_watcher(&mut self, stream_slot: u32, position: WatcherPosition) {
        let WatcherPosition { group: group_slot, mut index } = position;
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[stream_slot];
        if group.is_queued {
            self.metrics.remove_slow(1, group.next_revision);
        }
        // While events are being sent to a group, its first `served` watchers already have them. If
        // one of those watchers is removed, `swap_remove` would fill its place with an unserved
        // watcher. So first swap it with the last served watcher, and decrement `served`.
        if let Some(delivery) = &mut stream.delivery
            && delivery.group == group_slot
            && index < delivery.served
        {
            delivery.served -= 1;
            if index != delivery.served {
                group.watchers.swap(index as usize, delivery.served as usize);
                let swapped_id = group.watchers[index as usize].id;
                stream.watchers.insert(swapped_id, WatcherPosition { group: group_slot, index });
                index = delivery.served;
            }
        }
        group.watchers.swap_remove(index as usize);
        if let Some(moved) = group.watchers.get(index as usize) {
            stream.watchers.insert(moved.id, WatcherPosition { group: group_slot, index });
        }
        if group.watchers.is_empty() && !group.is_queued {
            self.remove_empty_group(group_slot);
        }
    }

    /// Removes a group that has no watchers and is not queued.
    pub(super) fn remove_empty_group(&mut self, group_slot: u32) {
        let group = &self.groups[group_slot];
        let key = group.key();
        let main_groups = &mut self.streams[group.stream].main_groups;
        if main_groups.get(&key) == Some(&group_slot) {
            main_groups.remove(&key);
        }
        self.remove_group(group_slot);
    }

    /// Records a progress request that arrived when the store was at `store_revision`.
    ///
    /// As in etcd, the request is dropped while a watcher of the stream has a start revision in the
    /// future. etcd's Go client resumes all watchers after the revision of a progress response, so
    /// that watcher would resume too early.
    fn request_progress(&mut self, stream_slot: u32, store_revision: i64) {
        let stream = &mut self.streams[stream_slot];
        let hub_revision = self.view.revision();
        let next_revision = store_revision.max(hub_revision) + 1;
        if stream.latest_start > next_revision {
            // `latest_start` is only an upper bound, because the watcher that set it may have been
            // canceled. Recompute it from the groups: a group that starts in the future still has
            // its start revision as `next_revision`.
            let starts =
                stream.watchers.values().map(|position| self.groups[position.group].next_revision);
            stream.latest_start = starts.max().unwrap_or(0);
            if stream.latest_start > next_revision {
                return;
            }
        }
        if let Some(requests) = &mut stream.progress_requests {
            requests.last_revision = requests.last_revision.max(store_revision);
            return;
        }
        stream.progress_requests = Some(ProgressRequests::at(store_revision));
        if store_revision <= hub_revision {
            self.schedule(stream_slot);
        } else {
            // Answer when the hub has received the events up to `store_revision`.
            self.deferred_progress.push(stream_slot);
        }
    }
}

/// The first key that a request watches. An empty key stands for the smallest possible key, a
/// single zero byte.
fn first_key(request: &WatchCreateRequest) -> Bytes {
    if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key.clone() }
}
