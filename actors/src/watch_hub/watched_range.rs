//! Watched ranges: the distinct key ranges that have watchers, each with a log of its latest
//! events.
//!
//! Events are kept only while a watcher group still has to read them, and the logs of a shard share
//! a size limit. Groups that are further behind read from the store.

use std::collections::VecDeque;

use bytes::Bytes;
use smallvec::SmallVec;

use super::encode::{EncodedEvents, EventBlock, FoundEvents, RESPONSE_EVENTS_BYTES};
use super::options::WatchOptions;
use super::paged_slab::PagedSlab;
use super::range_index::RangeIndex;
use crate::mvcc::{KeyRange, Revision, View};
use crate::prefix::KeyPrefix;

/// Memory that a logged event uses in addition to its encoded bytes.
const EVENT_OVERHEAD_BYTES: usize = 96;
/// `WatchedRanges::log_order` is limited to `log_bytes_max / BYTES_PER_LOGGED_EVENT` entries. The
/// queue needs its own limit, because it can still list events of logs that were dropped, and
/// `log_bytes` does not count these events.
const BYTES_PER_LOGGED_EVENT: usize = 64;

/// Maximum total size of the events of one revision that are copied from an event log into a
/// response. The limit is needed because the response stays in memory until the client reads it.
/// The events of a larger revision are read from the store instead, in pieces.
const JOINED_BYTES_MAX: usize = 2 << 20;

#[derive(Debug)]
struct LoggedEvent {
    /// A sequence number that identifies this event among all logged events of the shard.
    sequence: u64,
    revision: i64,
    is_tombstone: bool,
    /// The event encoded without `prev_kv`. `None` if no watcher group of the range needs this
    /// form.
    plain: Option<Bytes>,
    /// The event encoded with `prev_kv`. `None` if no watcher group of the range needs this form,
    /// or if the previous value could not be copied; see [`EventBlock::with_prev_kv`].
    with_prev_kv: Option<Bytes>,
}

impl LoggedEvent {
    fn size_bytes(&self) -> usize {
        let encoded_bytes = |event: &Option<Bytes>| event.as_ref().map_or(0, Bytes::len);
        EVENT_OVERHEAD_BYTES + encoded_bytes(&self.plain) + encoded_bytes(&self.with_prev_kv)
    }
}

/// The result of the last read from an event log. It is cached because the next watcher group
/// usually needs the same events.
#[derive(Debug)]
struct CachedRead {
    options: WatchOptions,
    next_revision: i64,
    found: FoundEvents,
}

/// Identifies a logged event in the shard.
#[derive(Clone, Copy, Debug)]
struct EventId {
    /// Slot of the watched range whose log has the event.
    range: u32,
    /// See [`LoggedEvent::sequence`].
    sequence: u64,
}

/// A form of [`KeyRange`] that takes less memory, because clients may watch a million single keys.
#[derive(Debug)]
enum BoxedRange {
    Key(Box<[u8]>),
    Range(Box<KeyRange>),
}

impl BoxedRange {
    /// Copies the keys, so that the buffer of the request is not kept alive.
    fn new(range: &KeyRange) -> Self {
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        match range {
            KeyRange::Single(key) => Self::Key(key.as_ref().into()),
            KeyRange::Between(from, to) => {
                Self::Range(Box::new(KeyRange::Between(copy(from), copy(to))))
            }
            KeyRange::From(from) => Self::Range(Box::new(KeyRange::From(copy(from)))),
        }
    }

    /// The first key.
    fn start(&self) -> &[u8] {
        match self {
            Self::Key(key) => key,
            Self::Range(range) => range.start(),
        }
    }

    fn to_key_range(&self) -> KeyRange {
        match self {
            Self::Key(key) => KeyRange::Single(Bytes::copy_from_slice(key)),
            Self::Range(range) => KeyRange::clone(range),
        }
    }
}

/// The latest events of a watched range, oldest first.
#[derive(Debug)]
struct EventLog {
    events: VecDeque<LoggedEvent>,
    /// The log is complete from this revision on.
    first_revision: i64,
    cached: Option<CachedRead>,
}

impl EventLog {
    /// See [`WatchedRange::read_log`].
    fn read(
        &mut self,
        options: WatchOptions,
        next_revision: i64,
        hub_revision: i64,
    ) -> Option<FoundEvents> {
        if let Some(cached) = &self.cached
            && cached.options == options
            && cached.next_revision == next_revision
        {
            return Some(cached.found.clone());
        }
        if next_revision < self.first_revision {
            return None;
        }
        let begin = self.events.partition_point(|event| event.revision < next_revision);
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut last_revision = 0;
        let mut end_revision = hub_revision;
        for event in self.events.range(begin..) {
            if bytes >= RESPONSE_EVENTS_BYTES && event.revision != last_revision {
                end_revision = last_revision;
                break;
            }
            last_revision = event.revision;
            if options.accepts(event.is_tombstone) {
                let encoded = if options.prev_kv { &event.with_prev_kv } else { &event.plain };
                // If the event was not logged in this form, the group must read from the store.
                let encoded = encoded.as_ref()?;
                bytes += encoded.len();
                let continues_revision = events
                    .last()
                    .is_some_and(|(previous_revision, _)| *previous_revision == event.revision);
                if bytes > JOINED_BYTES_MAX && continues_revision {
                    return None;
                }
                events.push((event.revision, encoded.clone()));
            }
        }
        let found = FoundEvents { events: EncodedEvents::new(&events), end_revision };
        self.cached = Some(CachedRead { options, next_revision, found: found.clone() });
        Some(found)
    }

    /// Drops the oldest event, and returns its size in bytes.
    fn drop_oldest(&mut self) -> usize {
        let Some(event) = self.events.pop_front() else { return 0 };
        self.first_revision = event.revision + 1;
        self.cached = None;
        if self.events.len() < self.events.capacity() / 4 {
            self.events.shrink_to(2 * self.events.len());
        }
        event.size_bytes()
    }

    fn size_bytes(&self) -> usize {
        self.events.iter().map(LoggedEvent::size_bytes).sum()
    }
}

/// A distinct key range with its watcher groups and their event log.
#[derive(Debug)]
pub(super) struct WatchedRange {
    range: BoxedRange,
    /// Slots of the watcher groups.
    pub(super) groups: SmallVec<[u32; 4]>,
    /// Number of groups that are queued at their streams because they have unsent events.
    queued_groups: u32,
    /// Number of groups with `prev_kv`.
    prev_kv_groups: u32,
    /// The event log. It is kept while a group still has to read from it.
    log: Option<Box<EventLog>>,
}

impl WatchedRange {
    pub(super) fn key_range(&self) -> KeyRange {
        self.range.to_key_range()
    }

    pub(super) fn prefix(&self) -> KeyPrefix {
        KeyPrefix::of(self.range.start())
    }

    /// Reads about one chunk of events, starting at `next_revision`. If the read reaches the end of
    /// the log, the result's `end_revision` is `hub_revision`.
    ///
    /// Returns `None` if the caller must read from the store instead. That is the case if the log
    /// does not reach back to `next_revision`, if an event was not logged in the form that
    /// `options` needs, or if the events of one revision exceed [`JOINED_BYTES_MAX`].
    pub(super) fn read_log(
        &mut self,
        options: WatchOptions,
        next_revision: i64,
        hub_revision: i64,
    ) -> Option<FoundEvents> {
        self.log.as_mut()?.read(options, next_revision, hub_revision)
    }

    /// Whether the event log is complete from `next_revision` on.
    pub(super) fn has_logged(&self, next_revision: i64) -> bool {
        self.log.as_ref().is_some_and(|log| log.first_revision <= next_revision)
    }

    /// Number of events from `next_revision` on; `None` if the log does not reach back that far.
    pub(super) fn logged_events(&self, next_revision: i64) -> Option<usize> {
        if !self.has_logged(next_revision) {
            return None;
        }
        let events = &self.log.as_ref()?.events;
        Some(events.len() - events.partition_point(|event| event.revision < next_revision))
    }

    /// Records that one of the range's groups now has unsent events. The log is kept while there is
    /// such a group.
    pub(super) fn group_queued(&mut self) {
        self.queued_groups += 1;
    }
}

/// The watched ranges of a shard.
#[derive(Debug)]
pub(super) struct WatchedRanges {
    ranges: PagedSlab<WatchedRange>,
    index: RangeIndex,
    /// The events of all logs, oldest first. Logs are trimmed in this order.
    log_order: VecDeque<EventId>,
    /// Size of all event logs.
    log_bytes: usize,
    log_bytes_max: usize,
    next_sequence: u64,
    /// Reused buffer: slots of the ranges that contain a key.
    matching: Vec<u32>,
}

impl WatchedRanges {
    pub(super) fn new(log_bytes_max: usize) -> Self {
        Self {
            ranges: PagedSlab::new(),
            index: RangeIndex::default(),
            log_order: VecDeque::new(),
            log_bytes: 0,
            log_bytes_max,
            next_sequence: 0,
            matching: Vec::new(),
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.index.len() == 0 && self.log_bytes == 0
    }

    pub(super) fn get(&self, slot: u32) -> &WatchedRange {
        &self.ranges[slot]
    }

    pub(super) fn get_mut(&mut self, slot: u32) -> &mut WatchedRange {
        &mut self.ranges[slot]
    }

    /// Returns the slot of a range, which is added if it is new.
    pub(super) fn get_or_insert(&mut self, range: &KeyRange) -> u32 {
        let key_of = |slot: u32| self.ranges[slot].range.start();
        if let Some(slot) = self.index.get(range, key_of) {
            return slot;
        }
        let slot = self.ranges.insert_with(|_| WatchedRange {
            range: BoxedRange::new(range),
            groups: SmallVec::new(),
            queued_groups: 0,
            prev_kv_groups: 0,
            log: None,
        });
        self.index.insert(range, slot);
        slot
    }

    /// Adds a watcher group to the range in `slot`. Returns the group's index in the range's list
    /// of groups.
    pub(super) fn add_group(&mut self, slot: u32, group: u32, options: WatchOptions) -> u32 {
        let range = self.get_mut(slot);
        range.prev_kv_groups += u32::from(options.prev_kv);
        range.groups.push(group);
        u32::try_from(range.groups.len() - 1).expect("there are fewer than 2^32 groups")
    }

    /// Removes the watcher group at `index` from the range in `slot`, and removes the range if it
    /// has no groups left. The range's last group moves to `index`. Returns the slot of the moved
    /// group, if any, so that the caller can update its `index_in_range`.
    pub(super) fn remove_group(
        &mut self,
        slot: u32,
        index: u32,
        options: WatchOptions,
    ) -> Option<u32> {
        let range = self.get_mut(slot);
        range.prev_kv_groups -= u32::from(options.prev_kv);
        range.groups.swap_remove(index as usize);
        let moved = range.groups.get(index as usize).copied();
        if range.groups.is_empty() {
            self.suspend(slot);
            self.ranges.remove(slot);
        }
        moved
    }

    /// Records that a group of the range in `slot` is no longer queued. Drops the range's log if no
    /// queued group is left to read it.
    pub(super) fn group_dequeued(&mut self, slot: u32) {
        let range = self.get_mut(slot);
        range.queued_groups -= 1;
        if range.queued_groups == 0 {
            self.drop_log(slot);
        }
    }

    /// Appends each event of a batch to the logs of the ranges that contain its key. Returns the
    /// slots of these ranges.
    ///
    /// If the size limit trims one of this batch's events from a log, and the batch has another
    /// event for that range, the whole log is dropped. The range's watchers then read from the
    /// store.
    pub(super) fn append(&mut self, block: &EventBlock, view: &View) -> Vec<u32> {
        let mut changed = Vec::new();
        let mut suspended = Vec::new();
        let Some(first_record) = block.records.first() else { return changed };
        let first_revision = first_record.revision.main;
        let mut matching = std::mem::take(&mut self.matching);
        for (index, record) in block.records.iter().enumerate() {
            self.find_containing(&record.key, &mut matching);
            for slot in matching.drain(..) {
                let log = self.get(slot).log.as_ref();
                let has_lost_batch_event =
                    log.is_some_and(|log| log.first_revision > first_revision);
                if has_lost_batch_event {
                    self.suspend(slot);
                    suspended.push(slot);
                    continue;
                }
                let is_first_of_batch = self.append_event(slot, first_revision, block, index, view);
                if is_first_of_batch {
                    changed.push(slot);
                }
            }
            self.trim_logs();
        }
        self.matching = matching;
        self.resume(&suspended);
        changed
    }

    /// Handles a batch that was too large to include its records, so its events cannot be logged.
    /// Finds the keys that changed in `view` from `first_revision` on, and drops the logs of the
    /// ranges that contain these keys. Returns the slots of these ranges.
    pub(super) fn skip_logging(&mut self, view: &View, first_revision: i64) -> Vec<u32> {
        let mut changed = Vec::new();
        for record in view.keys_from(Revision::start_of(first_revision)) {
            let already_found = changed.len();
            self.find_containing(&record.key, &mut changed);
            for slot in &changed[already_found..] {
                self.suspend(*slot);
            }
        }
        self.resume(&changed);
        changed
    }

    /// Appends the slots of the ranges that contain `key` to `found`.
    fn find_containing(&self, key: &[u8], found: &mut Vec<u32>) {
        let key_of = |slot: u32| self.ranges[slot].range.start();
        self.index.for_each_containing(key, key_of, |slot| found.push(slot));
    }

    /// Drops the log of a range, and takes the range out of the index until [`Self::resume`] puts
    /// it back. This keeps the remaining keys of a large batch from matching the range again.
    fn suspend(&mut self, slot: u32) {
        self.drop_log(slot);
        let key_of = |slot: u32| self.ranges[slot].range.start();
        self.index.remove(&self.ranges[slot].key_range(), key_of);
    }

    /// Puts suspended ranges back into the index.
    fn resume(&mut self, suspended: &[u32]) {
        for slot in suspended {
            self.index.insert(&self.ranges[*slot].key_range(), *slot);
        }
    }

    /// Number of events that were appended to logs since the start.
    #[cfg(test)]
    pub(super) fn logged_events_total(&self) -> u64 {
        self.next_sequence
    }

    /// Drops the log of the range in `slot` if none of the range's groups is queued to read it.
    pub(super) fn drop_log_if_unused(&mut self, slot: u32) {
        if self.get(slot).queued_groups == 0 {
            self.drop_log(slot);
        }
    }

    /// Appends the event of `block.records[index]` to the log of the range in `slot`.
    /// `first_revision` is the block's first revision. Returns whether this is the log's first
    /// event from this block.
    fn append_event(
        &mut self,
        slot: u32,
        first_revision: i64,
        block: &EventBlock,
        index: usize,
        view: &View,
    ) -> bool {
        let record = &block.records[index];
        let range = &mut self.ranges[slot];
        let has_plain_groups = range.groups.len() > range.prev_kv_groups as usize;
        let has_prev_kv_groups = range.prev_kv_groups > 0;
        let event = LoggedEvent {
            sequence: self.next_sequence,
            revision: record.revision.main,
            is_tombstone: record.is_tombstone(),
            plain: if has_plain_groups { Some(block.plain(index)) } else { None },
            with_prev_kv: if has_prev_kv_groups { block.with_prev_kv(index, view) } else { None },
        };
        self.next_sequence += 1;
        self.log_bytes += event.size_bytes();
        self.log_order.push_back(EventId { range: slot, sequence: event.sequence });
        let log = range.log.get_or_insert_with(|| {
            let events = VecDeque::with_capacity(1);
            Box::new(EventLog { events, first_revision, cached: None })
        });
        let is_first = log.events.back().is_none_or(|last| last.revision < first_revision);
        log.events.push_back(event);
        is_first
    }

    /// Drops all logs.
    pub(super) fn clear_logs(&mut self) {
        let slots: Vec<u32> = self.ranges.iter().map(|(slot, _)| slot).collect();
        for slot in slots {
            self.drop_log(slot);
        }
        self.log_order.clear();
    }

    fn drop_log(&mut self, slot: u32) {
        if let Some(log) = self.ranges[slot].log.take() {
            self.log_bytes -= log.size_bytes();
        }
    }

    /// Drops the oldest events while the logs exceed their limits.
    fn trim_logs(&mut self) {
        while let Some(oldest) = self.log_order.front().copied() {
            // `log_order` may list an event whose log has been dropped since. Such an entry matches
            // no log, and is just removed.
            if let Some(range) = self.ranges.get_mut(oldest.range)
                && let Some(log) = &mut range.log
                && log.events.front().is_some_and(|event| event.sequence == oldest.sequence)
            {
                let is_full = self.log_bytes > self.log_bytes_max
                    || self.log_order.len() > self.log_bytes_max / BYTES_PER_LOGGED_EVENT;
                if !is_full {
                    return;
                }
                self.log_bytes -= log.drop_oldest();
            }
            self.log_order.pop_front();
        }
    }
}
