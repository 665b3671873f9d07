//! Requests of a stream: create a watcher, cancel one, report progress.

use bytes::Bytes;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use smallvec::smallvec;

use super::core::{HubCore, Outbox, to_u32};
use super::options::WatchOptions;
use super::stream::{Watcher, WatcherGroup, WatcherPosition};
use super::{CreatedRevision, StreamId, StreamRequest};
use crate::auth::Access;
use crate::framework::Error;
use crate::mvcc::{KeyRange, Record, View};

/// The watch id in responses that concern the whole stream, or a watcher that was not created.
pub(super) const NO_WATCHER: i64 = -1;

/// Finds the first event of a new watcher, with a bounded amount of work.
#[derive(Clone, Copy)]
struct LookAhead<'a> {
    view: &'a View,
    records_max: usize,
}

impl LookAhead<'_> {
    /// The revision at which a watcher starts: the requested one, or a later one if the watcher has no event
    /// before it. A client that resumes from the `created` response thus keeps ahead of compactions.
    fn start(self, range: &KeyRange, options: WatchOptions, requested: i64) -> i64 {
        let is_wanted = |record: &Record| options.accepts(record.is_tombstone());
        match requested {
            0 => self.view.revision() + 1,
            compacted if compacted < self.view.compact_revision() => compacted,
            start => self.view.next_change(range, start, self.records_max, is_wanted),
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
        out: &mut impl Outbox,
    ) {
        let Some(slot) = self.stream_slot(stream) else { return out.answered(stream) };
        let look_ahead = LookAhead { view: newest, records_max: self.look_ahead_records };
        for request in requests {
            let response = match request {
                StreamRequest::Create(request, access, revision) => {
                    Some(self.create(slot, request, access, *revision, look_ahead))
                }
                StreamRequest::Cancel(id) => self.cancel(slot, *id),
                StreamRequest::Progress => {
                    self.request_progress(slot, newest.revision());
                    None
                }
            };
            if let Some(response) = response {
                self.streams[slot].control_responses.push_response(&response);
            }
        }
        if self.streams[slot].control_responses.is_empty() {
            return out.answered(stream);
        }
        self.schedule(slot);
    }

    /// Creates a watcher. Without a start revision, it starts after the newest revision.
    fn create(
        &mut self,
        slot: u32,
        request: &WatchCreateRequest,
        access: &Access,
        created_revision: CreatedRevision,
        look_ahead: LookAhead<'_>,
    ) -> WatchResponse {
        let newest = look_ahead.view.revision();
        let header = Some(self.header(newest));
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
            // Go's text for an error with a gRPC status.
            return refused(&format!("rpc error: code = {:?} desc = {error}", error.code()));
        }
        let range = KeyRange::new(&key, &request.range_end);
        if matches!(&range, KeyRange::Between(from, to) if from >= to) {
            return refused("mvcc: watcher range is empty");
        }
        let stream = &mut self.streams[slot];
        let id = match request.watch_id {
            0 => stream.allocate_id(),
            id if stream.watchers.contains_key(&id) => {
                return refused("mvcc: duplicate watch ID provided on the WatchStream");
            }
            id => id,
        };
        stream.compacted_watchers.remove(&id);
        if request.progress_notify {
            stream.notified_watchers.insert(id);
        }
        let watcher = Watcher { id, had_events: false };
        let options = WatchOptions::new(request);
        let start = look_ahead.start(&range, options, request.start_revision);
        stream.latest_start = stream.latest_start.max(start);
        self.add_watcher(slot, &range, options, start, watcher);
        self.metrics.add_watchers(1);
        // The response to a waiting progress request would reach this watcher, too.
        if self.streams[slot].progress_request.take_if(|(first, _)| *first < start - 1).is_some() {
            self.request_progress(slot, newest);
        }
        let header = Some(self.header(created_revision.of(start, newest)));
        WatchResponse { header, watch_id: id, ..created }
    }

    /// Adds a watcher to a group that is at its start revision, or to a new one.
    fn add_watcher(
        &mut self,
        slot: u32,
        range: &KeyRange,
        options: WatchOptions,
        start: i64,
        watcher: Watcher,
    ) {
        let range = self.ranges.get_or_insert(range);
        let revision = self.view.revision();
        let stream = &mut self.streams[slot];
        let main = stream.main_groups.get(&(range, options)).copied();
        if let Some(main) = main
            && self.groups[main].is_synced_at(start, revision)
        {
            let watchers = &mut self.groups[main].watchers;
            stream.watchers.insert(watcher.id, (main, to_u32(watchers.len())));
            watchers.push(watcher);
            return;
        }
        if let Some(unstarted) = stream.unstarted_groups.get(&(range, options, start)).copied() {
            // The history is read from the store once for the whole group.
            let watchers = &mut self.groups[unstarted].watchers;
            stream.watchers.insert(watcher.id, (unstarted, to_u32(watchers.len())));
            watchers.push(watcher);
            self.metrics.add_slow(1, start);
            return;
        }
        let group_slot = self.groups.insert_with(|group_slot| WatcherGroup {
            stream: slot,
            range,
            options,
            index_in_range: self.ranges.add_group(range, group_slot, options),
            next_revision: start,
            is_queued: false,
            is_unsynced: false,
            is_reading_history: start <= revision,
            watchers: smallvec![watcher],
        });
        stream.watchers.insert(watcher.id, (group_slot, 0));
        // A group that starts in the future cannot take in synced watchers: replace it.
        if main.is_none_or(|main| self.groups[main].next_revision > revision + 1) {
            stream.main_groups.insert((range, options), group_slot);
        }
        self.enqueue(group_slot, start, true);
        if self.groups[group_slot].is_queued {
            self.streams[slot].unstarted_groups.insert((range, options, start), group_slot);
        }
    }

    /// Cancels a watcher. An unknown id has no response.
    fn cancel(&mut self, slot: u32, id: i64) -> Option<WatchResponse> {
        let stream = &mut self.streams[slot];
        let canceled = WatchResponse { watch_id: id, canceled: true, ..Default::default() };
        if stream.compacted_watchers.remove(&id) {
            // As the response that ended the watcher, it names no revision: events are missing.
            return Some(WatchResponse { header: Some(self.header(0)), ..canceled });
        }
        let position = stream.watchers.remove(&id)?;
        stream.notified_watchers.remove(&id);
        let header = Some(self.header(self.sent_revision(slot, position)));
        self.remove_watcher(slot, position);
        self.metrics.add_watchers(-1);
        Some(WatchResponse { header, ..canceled })
    }

    /// The revision up to which a watcher has been sent all its events.
    fn sent_revision(&self, slot: u32, (group_slot, index): WatcherPosition) -> i64 {
        let group = &self.groups[group_slot];
        match &self.streams[slot].delivery {
            Some(delivery) if delivery.group == group_slot && index < delivery.served => {
                delivery.end_revision
            }
            _ if group.is_queued => group.next_revision - 1,
            _ => self.view.revision(),
        }
    }

    /// Removes a watcher from its group.
    fn remove_watcher(&mut self, slot: u32, (group_slot, mut index): WatcherPosition) {
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[slot];
        if group.is_queued {
            self.metrics.remove_slow(1, group.next_revision);
        }
        // The watchers that have the current delivery must stay in front of the others.
        if let Some(delivery) = &mut stream.delivery
            && delivery.group == group_slot
            && index < delivery.served
        {
            delivery.served -= 1;
            if index != delivery.served {
                group.watchers.swap(index as usize, delivery.served as usize);
                stream.watchers.insert(group.watchers[index as usize].id, (group_slot, index));
                index = delivery.served;
            }
        }
        group.watchers.swap_remove(index as usize);
        if let Some(moved) = group.watchers.get(index as usize) {
            stream.watchers.insert(moved.id, (group_slot, index));
        }
        if group.watchers.is_empty() && !group.is_queued {
            self.remove_empty_group(group_slot);
        }
    }

    /// Removes a group that has no watchers and is not queued.
    pub(super) fn remove_empty_group(&mut self, group_slot: u32) {
        let group = &self.groups[group_slot];
        let key = (group.range, group.options);
        let main_groups = &mut self.streams[group.stream].main_groups;
        if main_groups.get(&key) == Some(&group_slot) {
            main_groups.remove(&key);
        }
        self.remove_group(group_slot);
    }

    /// Drops the request while a watcher of the stream starts in the future, as etcd does: Go's client
    /// resumes all watchers after the revision of a progress response.
    fn request_progress(&mut self, slot: u32, newest: i64) {
        let stream = &mut self.streams[slot];
        let revision = self.view.revision();
        if stream.latest_start > newest.max(revision) + 1 {
            // That watcher may be gone. The next revision of a group is its start until that is reached.
            let starts = stream.watchers.values().map(|(at, _)| self.groups[*at].next_revision);
            stream.latest_start = starts.max().unwrap_or(0);
            if stream.latest_start > newest.max(revision) + 1 {
                return;
            }
        }
        if let Some((_, last)) = &mut stream.progress_request {
            *last = newest.max(*last);
            return;
        }
        stream.progress_request = Some((newest, newest));
        if newest <= revision {
            self.schedule(slot);
        } else {
            self.deferred_progress.push(slot);
        }
    }
}

/// The key of a watch request. An empty key is the first possible key.
fn first_key(request: &WatchCreateRequest) -> Bytes {
    if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key.clone() }
}
