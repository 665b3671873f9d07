//! Turns: each sends one chunk to one stream that has room for it.

use std::mem;
use std::sync::Arc;

use castd_proto::etcdserverpb::WatchResponse;

use super::StreamId;
use super::core::{HubCore, Outbox, to_u32};
use super::encode::{ChunkBuilder, EncodedEvents, Layout};
use super::requests::NO_WATCHER;
use super::run_queue::{QueueKind, UNSYNCED_TURN_COST};
use super::store_read::StoreRead;
use super::stream::{Delivery, RequiredRoom, Watcher};
use crate::framework::{InjectedFault, is_injected};
use crate::mvcc::NotInMemory;

/// Maximum number of steps in a turn. Only reached by groups without matching events: others
/// fill the chunk before.
const STEPS_MAX: usize = 1024;

/// In a shard with more streams, each channel holds only one chunk. That saves memory when the streams lag,
/// and the other streams keep the network busy.
const QUEUING_STREAMS_MAX: usize = 128;

/// The next events of a watcher group.
enum NextEvents {
    /// The matching events, and the revision up to which they are complete.
    Found(EncodedEvents, i64),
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
        let Some((kind, (slot, id))) = self.run_queues.pop() else { return 0 };
        let cost = self.serve_stream(kind, slot, id, out);
        self.run_queues.charge(kind, cost);
        cost
    }

    fn serve_stream(
        &mut self,
        kind: QueueKind,
        slot: u32,
        id: StreamId,
        out: &mut impl Outbox,
    ) -> usize {
        // The stream may have ended, and another one may have its slot.
        let stream = self.streams.get_mut(slot).filter(|stream| stream.id == id);
        let Some(stream) = stream else { return 1 };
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
        let read_store = self.fill_chunk(slot, kind, &mut chunk, out);
        let cost = if read_store { UNSYNCED_TURN_COST } else { 1 };
        let must_drain = chunk.is_large() || self.stream_slots.len() > QUEUING_STREAMS_MAX;
        let stream = &mut self.streams[slot];
        stream.required_room = if must_drain { RequiredRoom::All } else { RequiredRoom::Any };
        if !chunk.is_empty() {
            out.send(id, chunk.build());
        }
        self.schedule(slot);
        cost
    }

    /// Adds events of the stream's groups in this queue, and progress. Returns whether the
    /// store was read, which happens once at most.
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
                if kind == QueueKind::Unsynced && mem::replace(&mut has_read_store, true) {
                    break;
                }
                self.streams[slot].mark_started(&self.groups[group_slot], group_slot);
                match self.next_events(slot, group_slot) {
                    NextEvents::Found(events, end_revision) => {
                        let is_merged = self.groups[group_slot].is_reading_history
                            || events.revisions() > 1 && self.is_far_behind(group_slot);
                        let group = group_slot;
                        let served = 0;
                        let delivery = Delivery { group, events, end_revision, is_merged, served };
                        self.streams[slot].delivery = Some(delivery);
                    }
                    NextEvents::NotLogged => {
                        self.unsync_front(slot, group_slot);
                        continue;
                    }
                    NextEvents::Compacted => {
                        let compact_revision = self.compact_revision;
                        self.cancel_front(slot, group_slot, chunk, compact_revision);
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
        self.send_progress(slot, chunk);
        has_read_store
    }

    /// Whether a group is so far behind that etcd would put several revisions into one response. Some
    /// clients look only at the first event of a response.
    fn is_far_behind(&self, group_slot: u32) -> bool {
        let group = &self.groups[group_slot];
        let all_revisions = usize::try_from(self.view.revision() + 1 - group.next_revision);
        let events = self.ranges.get(group.range).logged_events(group.next_revision);
        let revisions = all_revisions.unwrap_or(0).min(events.unwrap_or(usize::MAX));
        revisions.saturating_mul(group.watchers.len()) > self.settings.unmerged_responses_max
    }

    /// Moves the front group of the synced queue to the unsynced one.
    fn unsync_front(&mut self, slot: u32, group_slot: u32) {
        self.groups[group_slot].is_unsynced = true;
        let stream = &mut self.streams[slot];
        stream.queue_mut(QueueKind::Synced).pop_front();
        stream.queue_mut(QueueKind::Unsynced).push_back(group_slot);
    }

    /// Reads the next events of a group from the event log, or from the store if it is
    /// unsynced.
    fn next_events(&mut self, slot: u32, group_slot: u32) -> NextEvents {
        let group = &mut self.groups[group_slot];
        let (events, end_revision) = if group.is_unsynced {
            if group.next_revision < self.compact_revision {
                if !is_injected(InjectedFault::WatchSkipsCompacted) {
                    return NextEvents::Compacted;
                }
                group.next_revision = self.compact_revision;
            }
            match self.read_store(slot, group_slot) {
                Ok(read) => read,
                Err(read) => return NextEvents::OnDisk(read),
            }
        } else {
            let revision = self.view.revision();
            let range = self.ranges.get_mut(group.range);
            let read = range.read_log(group.options, group.next_revision, revision);
            let Some(read) = read else { return NextEvents::NotLogged };
            read
        };
        debug_assert!(end_revision <= self.view.revision(), "events are complete beyond the store");
        debug_assert!(
            events.last_revision().is_none_or(|last| {
                (self.groups[group_slot].next_revision..=end_revision).contains(&last)
            }),
            "a watcher would get an event twice"
        );
        NextEvents::Found(events, end_revision)
    }

    /// Reads a group's next events from the store, and the revision up to which they are
    /// complete. Fails if this must happen on another thread.
    fn read_store(
        &mut self,
        slot: u32,
        group_slot: u32,
    ) -> Result<(EncodedEvents, i64), Box<StoreRead>> {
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
        let found = match from_disk.map_or_else(|| read.run(None), |found| Ok(*found)) {
            Ok(found) => found,
            Err(NotInMemory) => return Err(Box::new(read)),
        };
        let result = (found.events.clone(), found.end_revision);
        self.recent_reads.insert(group.range, &read, found, self.settings.log_bytes / 4);
        Ok(result)
    }

    /// Adds the current delivery for the watchers that do not have it, as far as the chunk has
    /// space. Returns whether all watchers have it now.
    fn deliver(&mut self, slot: u32, group_slot: u32, chunk: &mut ChunkBuilder) -> bool {
        let newest = self.view.revision();
        let group = &mut self.groups[group_slot];
        let stream = &mut self.streams[slot];
        let Some(delivery) = &mut stream.delivery else { return true };
        if let Some(last) = delivery.events.last_revision() {
            // Some clients resume after the header's revision: it must not be the store's while
            // older events are still to be sent.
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
                if !chunk.push_events(
                    &mut self.events_header,
                    watcher.id,
                    &delivery.events,
                    &layout,
                ) {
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

    /// Notes that the front group has been sent everything before `next_revision`; queues it
    /// again if there is more to read.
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
            // The group is synced once the event log has the rest.
            group.is_unsynced &= !self.ranges.get(group.range).has_logged(next_revision);
            group.is_reading_history &= group.is_unsynced;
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

    /// Merges a group that has been sent everything with the main group, if that has too.
    fn merge_into_main(&mut self, slot: u32, group_slot: u32) {
        let revision = self.view.revision();
        let group = &self.groups[group_slot];
        if group.watchers.is_empty() {
            return self.remove_empty_group(group_slot);
        }
        let stream = &mut self.streams[slot];
        let main = *stream.main_groups.entry((group.range, group.options)).or_insert(group_slot);
        if self.groups[main].next_revision > revision + 1 {
            // A group that starts in the future cannot take in synced watchers: replace it.
            stream.main_groups.insert((group.range, group.options), group_slot);
            return;
        }
        if main == group_slot || !self.groups[main].is_synced_at(group.next_revision, revision) {
            return;
        }
        // The smaller group moves.
        let [main_len, group_len] = [main, group_slot].map(|at| self.groups[at].watchers.len());
        let (from, to) = if main_len < group_len { (main, group_slot) } else { (group_slot, main) };
        stream.main_groups.insert((group.range, group.options), to);
        let moved = mem::take(&mut self.groups[from].watchers);
        let watchers = &mut self.groups[to].watchers;
        for watcher in moved {
            stream.watchers.insert(watcher.id, (to, to_u32(watchers.len())));
            watchers.push(watcher);
        }
        self.remove_empty_group(from);
    }

    /// Cancels watchers of the front group, as many as the chunk has space for.
    fn cancel_front(
        &mut self,
        slot: u32,
        group_slot: u32,
        chunk: &mut ChunkBuilder,
        compact_revision: i64,
    ) {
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
                compact_revision,
                ..WatchResponse::default()
            });
            stream.watchers.remove(&id);
            stream.compacted_watchers.insert(id);
            stream.notified_watchers.remove(&id);
            self.metrics.remove_slow(1, group.next_revision);
            self.metrics.add_watchers(-1);
        }
    }

    /// Answers a progress request that is due, and continues a round of progress notifications.
    fn send_progress(&mut self, slot: u32, chunk: &mut ChunkBuilder) {
        let revision = self.view.revision();
        let stream = &self.streams[slot];
        if let Some((first, last)) = stream.progress_request {
            let next = stream.queued_groups().map(|at| self.groups[at].next_revision).min();
            let ignores_queued = is_injected(InjectedFault::ProgressAheadOfEvents);
            let reached = next.filter(|_| !ignores_queued).map_or(revision, |next| next - 1);
            if stream.watchers.is_empty() {
                self.streams[slot].progress_request = None;
            } else if reached >= first.max(stream.newest_sent) && chunk.has_space() {
                debug_assert!(
                    next.is_none_or(|next| reached < next),
                    "progress is ahead of events"
                );
                let header = Some(self.header(reached));
                let response =
                    WatchResponse { header, watch_id: NO_WATCHER, ..WatchResponse::default() };
                chunk.push_response(&response);
                self.streams[slot].progress_request = (reached < last).then_some((last, last));
                if revision < last {
                    self.deferred_progress.push(slot);
                }
            }
        }
        self.send_notifications(slot, chunk);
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
            let Some((group_slot, index)) = stream.watchers.get(id) else { continue };
            let group = &mut self.groups[*group_slot];
            let is_idle = !mem::take(&mut group.watchers[*index as usize].had_events);
            if is_idle && !group.is_queued && group.next_revision <= revision + 1 {
                let response = WatchResponse { header, watch_id: *id, ..WatchResponse::default() };
                chunk.push_response(&response);
            }
        }
        stream.next_notified = None;
    }
}
