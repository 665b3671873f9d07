//! Sends events and progress responses to the streams. Streams are served in *turns*: each turn
//! sends one chunk of responses to one stream whose channel has room.

use std::mem;
use std::sync::Arc;

use castd_proto::etcdserverpb::WatchResponse;
use castd_storage::block_file::{NoWait, NotInMemory};
use castd_storage::mvcc::View;
use castd_storage::{InjectedFault, is_injected};

use super::core::{HubCore, Outbox, to_u32};
use super::encode::{ChunkBuilder, ChunkSize, FoundEvents, Layout};
use super::requests::NO_WATCHER;
use super::run_queue::{QueueKind, ScheduledStream, UNSYNCED_TURN_COST};
use super::store_read::StoreRead;
use super::stream::{Delivery, ProgressRequests, RequiredRoom, Watcher, WatcherPosition};
use crate::messages::watch_hub::ViewSlot;

/// Maximum number of watcher groups that the hub visits to fill one chunk. The limit is reached
/// only if the groups have no matching events, because otherwise the chunk is full first.
const GROUP_VISITS_MAX: usize = 1024;

/// If a shard has more streams than this, it sends a chunk to a stream only when that stream's
/// channel is empty. This saves memory when clients read slowly. It costs no throughput, because
/// there are enough other streams to keep the network busy.
const QUEUING_STREAMS_MAX: usize = 128;

/// Cost of serving a stream once without reading from the store.
const ORDINARY_TURN_COST: usize = 1;

/// The result of trying to read the next events of a watcher group.
enum NextEvents {
    /// The events were read.
    Found(FoundEvents),
    /// The event log cannot provide the events, so the group must read them from the store.
    NotLogged,
    /// The revision that the group needs next has been compacted.
    Compacted,
    /// The read needs the disk, or is too large for the hub's thread. It must run on another
    /// thread.
    OnDisk(Box<StoreRead>),
}

impl HubCore {
    /// Serves the next stream in the run queues. Returns the cost of that work: normally 1, more if
    /// the store was read, and 0 if the run queues were empty.
    pub fn serve_next(&mut self, outbox: &mut impl Outbox) -> usize {
        let Some((kind, scheduled)) = self.run_queues.pop() else { return 0 };
        let cost = self.serve_stream(kind, scheduled, outbox);
        self.run_queues.charge(kind, cost);
        cost
    }

    /// Sends one chunk to the stream, if the stream has something to send and its channel has room.
    /// Returns the cost of that work, which is higher if the store was read.
    fn serve_stream(
        &mut self,
        kind: QueueKind,
        scheduled: ScheduledStream,
        outbox: &mut impl Outbox,
    ) -> usize {
        let ScheduledStream { slot: stream_slot, id } = scheduled;
        // The stream may have ended, and another stream may have taken its slot.
        let Some(stream) = self.streams.get_mut(stream_slot) else { return ORDINARY_TURN_COST };
        if stream.id != id {
            return ORDINARY_TURN_COST;
        }
        stream.is_scheduled[kind as usize] = false;
        if stream.is_blocked || !stream.has_work(kind, self.view.revision()) {
            return ORDINARY_TURN_COST;
        }
        if !outbox.has_room(id, stream.required_room) {
            stream.is_blocked = true;
            outbox.await_room(id, stream.required_room);
            return ORDINARY_TURN_COST;
        }
        // The chunk begins with the pending responses to create and cancel requests.
        let mut chunk = mem::take(&mut stream.control_responses);
        if !chunk.is_empty() {
            outbox.answered(id);
        }
        chunk.size = ChunkSize::within(&self.unsent);
        let has_read_store = self.fill_chunk(stream_slot, kind, &mut chunk, outbox);
        let cost = if has_read_store { UNSYNCED_TURN_COST } else { ORDINARY_TURN_COST };
        // Decide whether the stream's next chunk has to wait until the channel is empty.
        let must_drain = chunk.is_large()
            || !self.unsent.has_room()
            || self.stream_slots.len() > QUEUING_STREAMS_MAX;
        let stream = &mut self.streams[stream_slot];
        stream.required_room = if must_drain { RequiredRoom::All } else { RequiredRoom::Any };
        if !chunk.is_empty() {
            outbox.send(id, chunk.build(&self.unsent));
        }
        self.schedule(stream_slot);
        cost
    }

    /// Fills the chunk with events for the watcher groups in the stream's `kind` queue, and then
    /// adds progress responses. Reads the store at most once, and returns whether it did.
    fn fill_chunk(
        &mut self,
        stream_slot: u32,
        kind: QueueKind,
        chunk: &mut ChunkBuilder,
        outbox: &mut impl Outbox,
    ) -> bool {
        let mut has_read_store = false;
        for _ in 0..GROUP_VISITS_MAX {
            let stream = &self.streams[stream_slot];
            // If only some watchers of a group have received its current events, continue with that
            // group. Otherwise take the next group from the queue.
            let unfinished_group = stream.delivery.as_ref().map(|delivery| delivery.group);
            let next = unfinished_group.or_else(|| stream.queue(kind).front().copied());
            let Some(group_slot) = next else { break };
            let group = &self.groups[group_slot];
            if unfinished_group.is_none() && group.watchers.is_empty() {
                // All watchers were cancelled while the group was queued.
                let next_revision = group.next_revision;
                self.advance_front(stream_slot, group_slot, next_revision);
                continue;
            }
            if !chunk.accepts_events() {
                break;
            }
            if unfinished_group.is_none() {
                if kind == QueueKind::Unsynced {
                    if has_read_store {
                        break;
                    }
                    has_read_store = true;
                }
                self.streams[stream_slot].mark_started(&self.groups[group_slot], group_slot);
                match self.next_events(stream_slot, group_slot) {
                    NextEvents::Found(found) => self.start_delivery(stream_slot, group_slot, found),
                    NextEvents::NotLogged => {
                        self.move_to_unsynced_queue(stream_slot, group_slot);
                        continue;
                    }
                    NextEvents::Compacted => {
                        self.cancel_front(stream_slot, group_slot, chunk);
                        continue;
                    }
                    NextEvents::OnDisk(read) => {
                        let stream = &mut self.streams[stream_slot];
                        stream.is_blocked = true;
                        outbox.read_from_disk(stream.id, read);
                        break;
                    }
                }
            }
            let is_group_done = self.deliver(stream_slot, group_slot, chunk);
            if !is_group_done {
                break;
            }
        }
        self.answer_progress_requests(stream_slot, chunk);
        self.send_notifications(stream_slot, chunk);
        has_read_store
    }

    /// Starts to deliver `found` to the watchers of a group. [`Self::deliver`] then adds the events
    /// to chunks.
    fn start_delivery(&mut self, stream_slot: u32, group_slot: u32, found: FoundEvents) {
        let FoundEvents { events, end_revision } = found;
        let is_merged = self.groups[group_slot].is_reading_history
            || (events.revisions() > 1 && self.is_far_behind(group_slot));
        self.streams[stream_slot].delivery =
            Some(Delivery { group: group_slot, events, end_revision, is_merged, served: 0 });
    }

    /// Whether a group is so far behind that etcd would put several revisions into one response.
    /// The hub must not merge revisions sooner than etcd does, because some clients look only at
    /// the first event of a response.
    fn is_far_behind(&self, group_slot: u32) -> bool {
        let group = &self.groups[group_slot];
        let revisions_behind = self.view.revision() + 1 - group.next_revision;
        let mut responses_per_watcher = usize::try_from(revisions_behind).unwrap_or(0);
        // A revision needs a response only if it has an event in the watched range. So there cannot
        // be more responses than events in the log.
        if let Some(events) = self.ranges.get(group.range).logged_events(group.next_revision) {
            responses_per_watcher = responses_per_watcher.min(events);
        }
        let pending_responses = responses_per_watcher.saturating_mul(group.watchers.len());
        pending_responses > self.settings.unmerged_responses_max
    }

    /// Marks the group at the front of the stream's synced queue as unsynced, and moves it to the
    /// back of the unsynced queue.
    fn move_to_unsynced_queue(&mut self, stream_slot: u32, group_slot: u32) {
        self.groups[group_slot].is_unsynced = true;
        let stream = &mut self.streams[stream_slot];
        stream.queue_mut(QueueKind::Synced).pop_front();
        stream.queue_mut(QueueKind::Unsynced).push_back(group_slot);
    }

    /// Reads the next events of a group from the event log, or from the store if the group is
    /// unsynced.
    fn next_events(&mut self, stream_slot: u32, group_slot: u32) -> NextEvents {
        let group = &mut self.groups[group_slot];
        let found = if group.is_unsynced {
            let Some(source) = self.find_view(group_slot) else { return NextEvents::Compacted };
            match self.read_store(stream_slot, group_slot, source) {
                Ok(found) => found,
                Err(read) => return NextEvents::OnDisk(read),
            }
        } else {
            let revision = self.view.revision();
            let range = self.ranges.get_mut(group.range);
            match range.read_log(group.options, group.next_revision, revision, &self.unsent) {
                Some(found) => found,
                None => return NextEvents::NotLogged,
            }
        };
        debug_assert!(
            found.end_revision <= self.view.revision(),
            "events are complete beyond the store"
        );
        debug_assert!(
            found.events.last_revision().is_none_or(|last| {
                (self.groups[group_slot].next_revision..=found.end_revision).contains(&last)
            }),
            "a watcher would get an event twice"
        );
        NextEvents::Found(found)
    }

    /// The view with a group's next events; `None` if they are compacted. As in etcd, a compaction
    /// cancels a group that reads history. A group that was synced may use an older view.
    fn find_view(&mut self, group_slot: u32) -> Option<(Arc<View>, ViewSlot)> {
        let group = &mut self.groups[group_slot];
        if group.next_revision < self.compact_revision {
            if is_injected(InjectedFault::WatchSkipsCompacted) {
                group.next_revision = self.compact_revision.min(self.view.revision());
            } else if group.is_reading_history {
                return None;
            }
        }
        self.views.find(group.next_revision)
    }

    /// Reads a group's next events from the store, or takes them from the cache of recent reads. If
    /// the read needs the disk or would take too long, `Err` holds the prepared read, which the
    /// caller must run on another thread.
    fn read_store(
        &mut self,
        stream_slot: u32,
        group_slot: u32,
        (view, slot): (Arc<View>, ViewSlot),
    ) -> Result<FoundEvents, Box<StoreRead>> {
        let group = &self.groups[group_slot];
        let read = StoreRead {
            view,
            slot,
            unsent: self.unsent.clone(),
            range: self.ranges.get(group.range).key_range(),
            next_revision: group.next_revision,
            options: group.options,
            limits: self.settings.read_limits,
            response_bytes_max: self.settings.response_bytes_max,
        };
        // Another thread may already have run this read for the stream.
        let from_disk = self.streams[stream_slot].from_disk.take();
        let from_disk = from_disk.filter(|found| read.matches(found));
        if let Some(cached) = self.recent_reads.get(group.range, &read) {
            return Ok(cached);
        }
        let found = match from_disk {
            Some(found) => *found,
            None => match read.run(NoWait) {
                Ok(found) => found,
                Err(NotInMemory) => return Err(Box::new(read)),
            },
        };
        let result = FoundEvents { events: found.events.clone(), end_revision: found.end_revision };
        let cache_bytes_max = self.settings.log_bytes / 4;
        self.recent_reads.insert(group.range, &read, found, cache_bytes_max);
        Ok(result)
    }

    /// Adds the group's current events (`stream.delivery`) to the chunk, once for each watcher that
    /// does not have them yet. Stops when the chunk is full. Returns whether all watchers of the
    /// group now have the events.
    fn deliver(&mut self, stream_slot: u32, group_slot: u32, chunk: &mut ChunkBuilder) -> bool {
        let store_revision = self.view.revision();
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[stream_slot];
        let Some(delivery) = &mut stream.delivery else { return true };
        if let Some(last_event_revision) = delivery.events.last_revision() {
            // Some clients resume after the header's revision. So the header must not name the
            // store's revision while older events are still to be sent.
            let header_revision = if delivery.end_revision < store_revision {
                last_event_revision
            } else {
                delivery.end_revision
            };
            debug_assert!(
                (last_event_revision..=delivery.end_revision).contains(&header_revision),
                "a header's revision is ahead of the events that were sent"
            );
            let layout = Layout {
                header: self.settings.header(header_revision, self.term),
                is_merged: delivery.is_merged,
                fragment_bytes: group.options.fragment.then_some(self.settings.fragment_bytes),
            };
            stream.newest_sent = stream.newest_sent.max(header_revision);
            let served_before = delivery.served;
            let unserved = &mut group.watchers[served_before as usize..];
            chunk.reserve(&delivery.events, &layout, unserved.len());
            for watcher in unserved {
                let is_added = chunk.push_events(
                    &mut self.events_header,
                    watcher.id,
                    &delivery.events,
                    &layout,
                );
                if !is_added {
                    break;
                }
                watcher.had_events = true;
                watcher.told_revision = last_event_revision;
                delivery.served += 1;
            }
            let newly_served = (delivery.served - served_before) as usize;
            let sent_events = newly_served * delivery.events.count();
            self.metrics.add_sent_events(sent_events);
            chunk.count_events(self.ranges.get(group.range).prefix(), sent_events);
            if (delivery.served as usize) < group.watchers.len() {
                return false;
            }
        }
        let end_revision = delivery.end_revision;
        stream.delivery = None;
        self.advance_front(stream_slot, group_slot, end_revision + 1);
        true
    }

    /// Records that the group at the front of its queue has been sent all events before
    /// `next_revision`. Queues the group again if there is more to read.
    fn advance_front(&mut self, stream_slot: u32, group_slot: u32, next_revision: i64) {
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[stream_slot];
        let front = stream.queue_mut(group.queue_kind()).pop_front();
        debug_assert_eq!(front, Some(group_slot), "another group would lose its turn");
        debug_assert!(next_revision >= group.next_revision, "a watcher would get events twice");
        stream.mark_started(group, group_slot);
        self.metrics.advance_slow(group.watchers.len(), group.next_revision, next_revision);
        group.next_revision = next_revision;
        let has_more_to_read = next_revision <= self.view.revision();
        if has_more_to_read && !group.watchers.is_empty() {
            // The group is synced once the event log has all its remaining events.
            if self.ranges.get(group.range).has_logged(next_revision) {
                group.is_unsynced = false;
            }
            if !group.is_unsynced {
                group.is_reading_history = false;
            }
            stream.queue_mut(group.queue_kind()).push_back(group_slot);
            return;
        }
        // The group has caught up, or has no watchers left.
        group.is_queued = false;
        group.is_unsynced = false;
        group.is_reading_history = false;
        self.metrics.remove_slow(group.watchers.len(), next_revision);
        self.ranges.group_dequeued(group.range);
        self.merge_into_main(stream_slot, group_slot);
    }

    /// Called when a group has caught up. Merges the group with its *main group*, which collects
    /// the synced watchers that have the same stream, range and options. The groups stay separate
    /// if the main group still has unsent events.
    fn merge_into_main(&mut self, stream_slot: u32, group_slot: u32) {
        let revision = self.view.revision();
        let group = &self.groups[group_slot];
        if group.watchers.is_empty() {
            self.remove_empty_group(group_slot);
            return;
        }
        let stream = &mut self.streams[stream_slot];
        let key = group.key();
        let main_slot = *stream.main_groups.entry(key).or_insert(group_slot);
        if self.groups[main_slot].next_revision > revision + 1 {
            // The main group starts at a future revision, so synced watchers cannot join it. This
            // group becomes the main group instead.
            stream.main_groups.insert(key, group_slot);
            return;
        }
        let can_merge = main_slot != group_slot
            && self.groups[main_slot].is_synced_at(group.next_revision, revision);
        if !can_merge {
            return;
        }
        // Move the watchers of the smaller group into the larger group.
        let is_main_smaller = self.groups[main_slot].watchers.len() < group.watchers.len();
        let (from, to) =
            if is_main_smaller { (main_slot, group_slot) } else { (group_slot, main_slot) };
        stream.main_groups.insert(key, to);
        let moved = mem::take(&mut self.groups[from].watchers);
        let watchers = &mut self.groups[to].watchers;
        for watcher in moved {
            let position = WatcherPosition { group: to, index: to_u32(watchers.len()) };
            stream.watchers.insert(watcher.id, position);
            watchers.push(watcher);
        }
        self.remove_empty_group(from);
    }

    /// Cancels the watchers of the group at the front of the stream's queue, because their next
    /// revision is compacted. Stops when the chunk is full. The remaining watchers are canceled in
    /// a later chunk.
    fn cancel_front(&mut self, stream_slot: u32, group_slot: u32, chunk: &mut ChunkBuilder) {
        // As in etcd, the response has no `cancel_reason`, and the revision in its header is 0.
        let header = Some(self.header(0));
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[stream_slot];
        while chunk.accepts_events()
            && let Some(Watcher { id, .. }) = group.watchers.pop()
        {
            chunk.push_cancellation(&WatchResponse {
                header,
                watch_id: id,
                canceled: true,
                compact_revision: self.compact_revision,
                ..WatchResponse::default()
            });
            stream.remove_watcher(id);
            stream.compacted_watchers.insert(id);
            self.metrics.remove_slow(1, group.next_revision);
            self.metrics.add_watchers(-1);
        }
    }

    /// Answers the stream's pending progress requests with one response, if a response is due and
    /// the chunk has space.
    fn answer_progress_requests(&mut self, stream_slot: u32, chunk: &mut ChunkBuilder) {
        let revision = self.view.revision();
        let stream = &self.streams[stream_slot];
        let Some(requests) = stream.progress_requests else { return };
        let oldest_unsent =
            stream.queued_groups().map(|group_slot| self.groups[group_slot].next_revision).min();
        let has_injected_fault = is_injected(InjectedFault::ProgressAheadOfEvents);
        // All watchers of the stream have been sent their events up to `sent_revision`.
        let sent_revision = match oldest_unsent {
            Some(unsent) if !has_injected_fault => unsent - 1,
            _ => revision,
        };
        if stream.watchers.is_empty() {
            self.streams[stream_slot].progress_requests = None;
            return;
        }
        // The reported revision must be at least the store's revision at the time of the oldest
        // request. It must also not be below the revision of an earlier response with events.
        let is_due = sent_revision >= requests.first_revision.max(stream.newest_sent);
        if !is_due || !chunk.has_space() {
            return;
        }
        debug_assert!(
            oldest_unsent.is_none_or(|unsent| sent_revision < unsent),
            "progress is ahead of events"
        );
        let header = Some(self.header(sent_revision));
        let response = WatchResponse { header, watch_id: NO_WATCHER, ..WatchResponse::default() };
        chunk.push_response(&response);
        self.record_progress_answer(stream_slot, sent_revision);
        // If the newest request arrived at a later revision than this response reports, that
        // request needs another response.
        let last_request_revision = requests.last_revision;
        self.streams[stream_slot].progress_requests = if sent_revision < last_request_revision {
            Some(ProgressRequests::at(last_request_revision))
        } else {
            None
        };
        // If the shard itself is behind that request, wait for more events from Mvcc.
        if revision < last_request_revision {
            self.deferred_progress.push(stream_slot);
        }
    }
}
