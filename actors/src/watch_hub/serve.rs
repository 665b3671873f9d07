//! Serves streams in turns. A turn sends one chunk to one stream whose channel has room.

use std::mem;
use std::sync::Arc;

use castd_proto::etcdserverpb::WatchResponse;

use super::core::{HubCore, Outbox, to_u32};
use super::encode::{ChunkBuilder, FoundEvents, Layout};
use super::requests::NO_WATCHER;
use super::run_queue::{QueueKind, ScheduledStream, UNSYNCED_TURN_COST};
use super::store_read::StoreRead;
use super::stream::{Delivery, ProgressRequests, RequiredRoom, Watcher, WatcherPosition};
use crate::framework::{InjectedFault, is_injected};
use crate::mvcc::{NoWait, NotInMemory};

/// Maximum number of groups that one turn visits. Only groups without matching events reach this
/// limit: other groups fill the chunk first.
const STEPS_MAX: usize = 1024;

/// In a shard with more streams than this, each channel holds only one chunk. That saves memory
/// when the streams lag, and the other streams keep the network busy.
const QUEUING_STREAMS_MAX: usize = 128;

/// The next events of a watcher group.
enum NextEvents {
    /// The events were read.
    Found(FoundEvents),
    /// The event log does not reach back far enough.
    NotLogged,
    /// The next revision is compacted.
    Compacted,
    /// Some values are on disk only, and must be read on another thread.
    OnDisk(Box<StoreRead>),
}

impl HubCore {
    /// Serves the next stream of the run queues. Returns the cost: 1 for an ordinary turn, more
    /// if the store was read, 0 if no stream is scheduled.
    pub fn serve_next(&mut self, out: &mut impl Outbox) -> usize {
        let Some((kind, scheduled)) = self.run_queues.pop() else { return 0 };
        let cost = self.serve_stream(kind, scheduled, out);
        self.run_queues.charge(kind, cost);
        cost
    }

    fn serve_stream(
        &mut self,
        kind: QueueKind,
        scheduled: ScheduledStream,
        out: &mut impl Outbox,
    ) -> usize {
        let ScheduledStream { slot, id } = scheduled;
        // The stream may have ended, and another stream may have taken its slot.
        let Some(stream) = self.streams.get_mut(slot) else { return 1 };
        if stream.id != id {
            return 1;
        }
        stream.is_scheduled[kind as usize] = false;
        if stream.is_blocked || !stream.has_work(kind, self.view.revision()) {
            return 1;
        }
        if !out.has_room(id, stream.required_room) {
            stream.is_blocked = true;
            out.await_room(id, stream.required_room);
            return 1;
        }
        let mut chunk = mem::take(&mut stream.control_responses);
        if !chunk.is_empty() {
            out.answered(id);
        }
        let has_read_store = self.fill_chunk(slot, kind, &mut chunk, out);
        let cost = if has_read_store { UNSYNCED_TURN_COST } else { 1 };
        let must_drain = chunk.is_large() || self.stream_slots.len() > QUEUING_STREAMS_MAX;
        let stream = &mut self.streams[slot];
        stream.required_room = if must_drain { RequiredRoom::All } else { RequiredRoom::Any };
        if !chunk.is_empty() {
            out.send(id, chunk.build());
        }
        self.schedule(slot);
        cost
    }

    /// Fills the chunk with events of the stream's queued groups of this kind, and with progress
    /// responses. Returns whether the store was read, which happens at most once per turn.
    fn fill_chunk(
        &mut self,
        slot: u32,
        kind: QueueKind,
        chunk: &mut ChunkBuilder,
        out: &mut impl Outbox,
    ) -> bool {
        let mut has_read_store = false;
        for _ in 0..STEPS_MAX {
            let stream = &self.streams[slot];
            let delivering = stream.delivery.as_ref().map(|delivery| delivery.group);
            let next = delivering.or_else(|| stream.queue(kind).front().copied());
            let Some(group_slot) = next else { break };
            let group = &self.groups[group_slot];
            if delivering.is_none() && group.watchers.is_empty() {
                // All watchers were cancelled while the group was queued.
                let next_revision = group.next_revision;
                self.advance_front(slot, group_slot, next_revision);
                continue;
            }
            if !chunk.accepts_events() {
                break;
            }
            if delivering.is_none() {
                if kind == QueueKind::Unsynced {
                    if has_read_store {
                        break;
                    }
                    has_read_store = true;
                }
                self.streams[slot].mark_started(&self.groups[group_slot], group_slot);
                match self.next_events(slot, group_slot) {
                    NextEvents::Found(found) => self.start_delivery(slot, group_slot, found),
                    NextEvents::NotLogged => {
                        self.unsync_front(slot, group_slot);
                        continue;
                    }
                    NextEvents::Compacted => {
                        self.cancel_front(slot, group_slot, chunk);
                        continue;
                    }
                    NextEvents::OnDisk(read) => {
                        let stream = &mut self.streams[slot];
                        stream.is_blocked = true;
                        out.read_from_disk(stream.id, read);
                        break;
                    }
                }
            }
            if !self.deliver(slot, group_slot, chunk) {
                break;
            }
        }
        self.answer_progress_requests(slot, chunk);
        self.send_notifications(slot, chunk);
        has_read_store
    }

    /// Makes `found` the stream's current delivery, which no watcher of the group has yet.
    fn start_delivery(&mut self, slot: u32, group_slot: u32, found: FoundEvents) {
        let FoundEvents { events, end_revision } = found;
        let is_merged = self.groups[group_slot].is_reading_history
            || (events.revisions() > 1 && self.is_far_behind(group_slot));
        self.streams[slot].delivery =
            Some(Delivery { group: group_slot, events, end_revision, is_merged, served: 0 });
    }

    /// Whether a group is so far behind that etcd would put several revisions into one response.
    /// Merging earlier would break clients that look only at the first event of a response.
    fn is_far_behind(&self, group_slot: u32) -> bool {
        let group = &self.groups[group_slot];
        let behind = self.view.revision() + 1 - group.next_revision;
        let mut revisions = usize::try_from(behind).unwrap_or(0);
        // Only revisions with an event in the range cause a response.
        if let Some(events) = self.ranges.get(group.range).logged_events(group.next_revision) {
            revisions = revisions.min(events);
        }
        revisions.saturating_mul(group.watchers.len()) > self.settings.unmerged_responses_max
    }

    /// Moves the front group of the synced queue to the back of the unsynced queue.
    fn unsync_front(&mut self, slot: u32, group_slot: u32) {
        self.groups[group_slot].is_unsynced = true;
        let stream = &mut self.streams[slot];
        stream.queue_mut(QueueKind::Synced).pop_front();
        stream.queue_mut(QueueKind::Unsynced).push_back(group_slot);
    }

    /// Reads the next events of a group from the event log, or from the store if the group is
    /// unsynced.
    fn next_events(&mut self, slot: u32, group_slot: u32) -> NextEvents {
        let group = &mut self.groups[group_slot];
        let found = if group.is_unsynced {
            if group.next_revision < self.compact_revision {
                if !is_injected(InjectedFault::WatchSkipsCompacted) {
                    return NextEvents::Compacted;
                }
                group.next_revision = self.compact_revision;
            }
            match self.read_store(slot, group_slot) {
                Ok(found) => found,
                Err(read) => return NextEvents::OnDisk(read),
            }
        } else {
            let revision = self.view.revision();
            let range = self.ranges.get_mut(group.range);
            match range.read_log(group.options, group.next_revision, revision) {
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

    /// Reads a group's next events from the store. If the read must run on another thread, it is
    /// returned as the error.
    fn read_store(&mut self, slot: u32, group_slot: u32) -> Result<FoundEvents, Box<StoreRead>> {
        let group = &self.groups[group_slot];
        let read = StoreRead {
            view: Arc::clone(&self.view),
            range: self.ranges.get(group.range).key_range(),
            next_revision: group.next_revision,
            options: group.options,
            limits: self.settings.read_limits,
            response_bytes_max: self.settings.response_bytes_max,
        };
        let from_disk = self.streams[slot].from_disk.take().filter(|found| read.gives(found));
        if let Some(shared) = self.recent_reads.get(group.range, &read) {
            return Ok(shared);
        }
        let found = match from_disk {
            Some(found) => *found,
            None => match read.run(NoWait) {
                Ok(found) => found,
                Err(NotInMemory) => return Err(Box::new(read)),
            },
        };
        let result = FoundEvents { events: found.events.clone(), end_revision: found.end_revision };
        self.recent_reads.insert(group.range, &read, found, self.settings.log_bytes / 4);
        Ok(result)
    }

    /// Adds the events of the current delivery to the chunk, for as many of the remaining watchers
    /// as fit. Returns whether all watchers of the group have the events now.
    fn deliver(&mut self, slot: u32, group_slot: u32, chunk: &mut ChunkBuilder) -> bool {
        let newest = self.view.revision();
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[slot];
        let Some(delivery) = &mut stream.delivery else { return true };
        if let Some(last) = delivery.events.last_revision() {
            // Some clients resume after the header's revision. So the header must not name the
            // store's revision while older events are still to be sent.
            let revision =
                if delivery.end_revision < newest { last } else { delivery.end_revision };
            debug_assert!(
                (last..=delivery.end_revision).contains(&revision),
                "a header's revision is ahead of the events that were sent"
            );
            let layout = Layout {
                header: self.settings.header(revision, self.term),
                is_merged: delivery.is_merged,
                fragment_bytes: group.options.fragment.then_some(self.settings.fragment_bytes),
            };
            stream.newest_sent = stream.newest_sent.max(revision);
            let before = delivery.served;
            let unserved = &mut group.watchers[before as usize..];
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
                delivery.served += 1;
            }
            let sent_events = (delivery.served - before) as usize * delivery.events.count();
            self.metrics.add_sent_events(sent_events);
            chunk.count_events(self.ranges.get(group.range).prefix(), sent_events);
            if (delivery.served as usize) < group.watchers.len() {
                return false;
            }
        }
        let end_revision = delivery.end_revision;
        stream.delivery = None;
        self.advance_front(slot, group_slot, end_revision + 1);
        true
    }

    /// Records that the group at the front of its queue has been sent all events before
    /// `next_revision`. Queues the group again if there is more to read.
    fn advance_front(&mut self, slot: u32, group_slot: u32, next_revision: i64) {
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[slot];
        let front = stream.queue_mut(group.queue_kind()).pop_front();
        debug_assert_eq!(front, Some(group_slot), "another group would lose its turn");
        debug_assert!(next_revision >= group.next_revision, "a watcher would get events twice");
        stream.mark_started(group, group_slot);
        self.metrics.advance_slow(group.watchers.len(), group.next_revision, next_revision);
        group.next_revision = next_revision;
        if next_revision <= self.view.revision() && !group.watchers.is_empty() {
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
        group.is_queued = false;
        group.is_unsynced = false;
        group.is_reading_history = false;
        self.metrics.remove_slow(group.watchers.len(), next_revision);
        self.ranges.group_dequeued(group.range);
        self.merge_into_main(slot, group_slot);
    }

    /// Merges a group that has caught up with the stream's main group for the same range and
    /// options, if the main group has caught up too.
    fn merge_into_main(&mut self, slot: u32, group_slot: u32) {
        let revision = self.view.revision();
        let group = &self.groups[group_slot];
        if group.watchers.is_empty() {
            self.remove_empty_group(group_slot);
            return;
        }
        let stream = &mut self.streams[slot];
        let key = group.key();
        let main = *stream.main_groups.entry(key).or_insert(group_slot);
        if self.groups[main].next_revision > revision + 1 {
            // The main group starts in the future, so it cannot accept synced watchers. Replace it.
            stream.main_groups.insert(key, group_slot);
            return;
        }
        if main == group_slot || !self.groups[main].is_synced_at(group.next_revision, revision) {
            return;
        }
        // Move the watchers of the smaller group into the larger group.
        let is_main_smaller = self.groups[main].watchers.len() < group.watchers.len();
        let (from, to) = if is_main_smaller { (main, group_slot) } else { (group_slot, main) };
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

    /// Cancels the watchers of the front group because their next revision is compacted. Stops when
    /// the chunk is full.
    fn cancel_front(&mut self, slot: u32, group_slot: u32, chunk: &mut ChunkBuilder) {
        // As in etcd, the response to a compacted watcher has no reason and no revision in its
        // header.
        let header = Some(self.header(0));
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[slot];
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
            stream.watchers.remove(&id);
            stream.compacted_watchers.insert(id);
            stream.notified_watchers.remove(&id);
            self.metrics.remove_slow(1, group.next_revision);
            self.metrics.add_watchers(-1);
        }
    }

    /// Adds a response to the stream's progress requests, if one is due and the chunk has space.
    fn answer_progress_requests(&mut self, slot: u32, chunk: &mut ChunkBuilder) {
        let revision = self.view.revision();
        let stream = &self.streams[slot];
        let Some(requests) = stream.progress_requests else { return };
        let oldest_unsent = stream.queued_groups().map(|at| self.groups[at].next_revision).min();
        let ignores_queued = is_injected(InjectedFault::ProgressAheadOfEvents);
        let reached = match oldest_unsent {
            Some(unsent) if !ignores_queued => unsent - 1,
            _ => revision,
        };
        if stream.watchers.is_empty() {
            self.streams[slot].progress_requests = None;
            return;
        }
        let is_due = reached >= requests.first_revision.max(stream.newest_sent);
        if !is_due || !chunk.has_space() {
            return;
        }
        debug_assert!(
            oldest_unsent.is_none_or(|unsent| reached < unsent),
            "progress is ahead of events"
        );
        let header = Some(self.header(reached));
        let response = WatchResponse { header, watch_id: NO_WATCHER, ..WatchResponse::default() };
        chunk.push_response(&response);
        // The last request needs another response if the stream has not reached its revision.
        let last = requests.last_revision;
        self.streams[slot].progress_requests =
            if reached < last { Some(ProgressRequests::at(last)) } else { None };
        if revision < last {
            self.deferred_progress.push(slot);
        }
    }

    /// Continues a round of progress notifications, as far as the chunk has space.
    fn send_notifications(&mut self, slot: u32, chunk: &mut ChunkBuilder) {
        let revision = self.view.revision();
        let header = Some(self.header(revision));
        let stream = &mut self.streams[slot];
        let Some(begin) = stream.next_notified else { return };
        for id in stream.notified_watchers.range(begin..) {
            if !chunk.has_space() {
                stream.next_notified = Some(*id);
                return;
            }
            let Some(position) = stream.watchers.get(id) else { continue };
            let group = &mut self.groups[position.group];
            let had_events = mem::take(&mut group.watchers[position.index as usize].had_events);
            if !had_events && !group.is_queued && group.next_revision <= revision + 1 {
                let response = WatchResponse { header, watch_id: *id, ..WatchResponse::default() };
                chunk.push_response(&response);
            }
        }
        stream.next_notified = None;
    }
}
