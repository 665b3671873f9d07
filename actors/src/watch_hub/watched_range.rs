//! Watched ranges: the distinct key ranges that have watchers, each with a log of its latest
//! events.
//!
//! Events are kept only while a watcher group still has to read them, and the logs of a shard share
//! a size limit. Groups that are further behind read from the store.

use std::collections::VecDeque;

use bytes::Bytes;
use castd_storage::mvcc::View;
use castd_storage::prefix::KeyPrefix;
use castd_storage::{KeyRange, Revision};
use smallvec::SmallVec;

use super::encode::{ChunkSize, EncodedEvents, FoundEvents, RESPONSE_EVENTS_BYTES};
use super::options::WatchOptions;
use super::paged_slab::PagedSlab;
use super::range_index::RangeIndex;
use crate::framework::UnsentBytes;
use crate::messages::watch_hub::EventBlock;

/// Memory that a logged event uses in addition to its encoded bytes.
const EVENT_OVERHEAD_BYTES: usize = 96;
/// The memory budget for one entry of `WatchedRanges::log_order`. That queue may have at most
/// `log_bytes_max / BYTES_PER_LOGGED_EVENT` entries. It needs this separate limit because it keeps
/// the entries of dropped logs for a while, and `log_bytes` does not count them.
const BYTES_PER_LOGGED_EVENT: usize = 64;

/// Maximum total size of one revision's events that may be copied from an event log into a
/// response. The limit is needed because the response stays in memory until the client reads it. If
/// a revision exceeds the limit, its events are instead read from the store, a few at a time.
const JOINED_BYTES_MAX: usize = 2 << 20;

#[derive(Debug)]
struct LoggedEvent {
    /// A sequence number that is unique across the event logs of all watched ranges.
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

/// Identifies an event in the event log of a watched range.
#[derive(Clone, Copy, Debug)]
struct EventId {
    /// The range whose log has the event, as an index into the slab `WatchedRanges::ranges`.
    range: u32,
    /// The event's unique sequence number, equal to its [`LoggedEvent::sequence`].
    sequence: u64,
}

/// A form of [`KeyRange`] that takes less memory, because clients may watch a million single keys.
#[derive(Debug)]
enum BoxedRange {
    Key(Box<[u8]>),
    Range(Box<KeyRange>),
}

impl BoxedRange {
    /// Converts a [`KeyRange`]. The keys are copied, so that they do not keep the request's buffer
    /// alive.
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
    /// Number of further events that are logged without an attempt to read `prev_kv`.
    prev_kv_skips: u8,
}

impl EventLog {
    /// Runs `encode`, unless it has just failed. A failed attempt makes the kernel read from the disk,
    /// and such reads would pile up ahead of the reads that the watchers wait for. With an empty page
    /// cache and 100 reads a second, a watch lags by 2 s, and by 21 s without the skips.
    fn try_prev_kv(&mut self, encode: impl FnOnce() -> Option<Bytes>) -> Option<Bytes> {
        const SKIPS_AFTER_FAILURE: u8 = 128;
        if self.prev_kv_skips > 0 {
            self.prev_kv_skips -= 1;
            return None;
        }
        let event = encode();
        if event.is_none() {
            self.prev_kv_skips = SKIPS_AFTER_FAILURE;
        }
        event
    }

    /// Reads about [`RESPONSE_EVENTS_BYTES`] of events, starting at `next_revision`. Returns `None`
    /// if the caller must read from the store instead; [`WatchedRange::read_log`] lists the cases.
    fn read(
        &mut self,
        options: WatchOptions,
        next_revision: i64,
        hub_revision: i64,
        unsent: &UnsentBytes,
    ) -> Option<FoundEvents> {
        let size = ChunkSize::within(unsent);
        if let Some(cached) = &self.cached
            && cached.options == options
            && cached.next_revision == next_revision
            && cached.found.events.fit(size)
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
            // Stop when the response is full, but only between two revisions.
            let starts_new_revision = event.revision != last_revision;
            if bytes >= size.read_bytes(RESPONSE_EVENTS_BYTES) && starts_new_revision {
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
                if bytes > JOINED_BYTES_MAX && continues_revision || bytes > size.read_bytes_max() {
                    // The revision is too large, so the group must read from the store.
                    return None;
                }
                events.push((event.revision, encoded.clone()));
            }
        }
        let found = FoundEvents { events: EncodedEvents::new(&events, unsent), end_revision };
        self.cached = Some(CachedRead { options, next_revision, found: found.clone() });
        Some(found)
    }

    /// Drops the oldest event, and returns its size in bytes.
    fn drop_oldest(&mut self) -> usize {
        let Some(event) = self.events.pop_front() else { return 0 };
        self.first_revision = event.revision + 1;
        self.cached = None;
        let is_mostly_empty = self.events.len() < self.events.capacity() / 4;
        if is_mostly_empty {
            self.events.shrink_to(2 * self.events.len());
        }
        event.size_bytes()
    }

    fn size_bytes(&self) -> usize {
        self.events.iter().map(LoggedEvent::size_bytes).sum()
    }
}

/// A key range that clients watch, with its watcher groups and its log of recent events. All
/// watchers of the same range share one `WatchedRange`.
#[derive(Debug)]
pub(super) struct WatchedRange {
    range: BoxedRange,
    /// The groups that watch this range, as indexes into the slab `HubCore::groups`.
    pub(super) groups: SmallVec<u32, 4>,
    /// Number of groups that are queued at their streams because they have unsent events.
    queued_groups: u32,
    /// Number of watcher groups that have set the `prev_kv` option.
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

    /// Reads about [`RESPONSE_EVENTS_BYTES`] of events, starting at `next_revision`. If the read
    /// reaches the end of the log, the result's `end_revision` is `hub_revision`.
    ///
    /// Returns `None` if the caller must read from the store instead. That is the case if the log
    /// does not reach back to `next_revision`, if an event was not logged in the form that
    /// `options` needs, or if the events of one revision exceed [`JOINED_BYTES_MAX`] or the room
    /// in `unsent`.
    pub(super) fn read_log(
        &mut self,
        options: WatchOptions,
        next_revision: i64,
        hub_revision: i64,
        unsent: &UnsentBytes,
    ) -> Option<FoundEvents> {
        self.log.as_mut()?.read(options, next_revision, hub_revision, unsent)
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
        let older_count = events.partition_point(|event| event.revision < next_revision);
        Some(events.len() - older_count)
    }

    /// Records that one of the range's groups now has unsent events. The log is kept while there is
    /// such a group.
    pub(super) fn group_queued(&mut self) {
        self.queued_groups += 1;
    }
}

/// All key ranges that are watched in one shard of the hub. Each range is identified by its *slot*,
/// which is its index in the slab `ranges`.
#[derive(Debug)]
pub(super) struct WatchedRanges {
    ranges: PagedSlab<WatchedRange>,
    index: RangeIndex,
    /// The events of all logs, oldest first. Logs are trimmed in this order.
    log_order: VecDeque<EventId>,
    /// Size of all event logs.
    log_bytes: usize,
    pub(super) log_bytes_max: usize,
    next_sequence: u64,
    /// A reusable buffer for the slab indexes of the ranges that contain a changed key.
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

    /// Returns the slot (slab index) of `range`. Adds the range first if it is not watched yet.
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
    /// has no groups left.
    ///
    /// The range's last group moves to `index` to fill the gap. Returns the slab index of the moved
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
            // Drop the range's log and its index entry, and then the range itself.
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

    /// Appends each event of a batch to the logs of the ranges that contain the event's key.
    /// Returns the slots (slab indexes) of these ranges.
    ///
    /// The size limit may evict events of this very batch. If a range has lost such an event and
    /// then matches another one, its whole log is dropped, and its watchers read from the store.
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

    /// Handles a batch of changes that was too large to include its records, so that its events
    /// cannot be logged. Drops the log of each range that contains a key that changed at
    /// `first_revision` or later. Returns the slots (slab indexes) of these ranges.
    pub(super) fn skip_logging(&mut self, view: &View, first_revision: i64) -> Vec<u32> {
        let mut changed = Vec::new();
        for record in view.keys_from(Revision::start_of(first_revision)) {
            let already_found = changed.len();
            self.find_containing(&record.key, &mut changed);
            // Take the newly found ranges out of the index, so that each is found only once.
            for slot in &changed[already_found..] {
                self.suspend(*slot);
            }
        }
        self.resume(&changed);
        changed
    }

    /// Finds the ranges that contain `key`, and appends their slots (slab indexes) to `found`.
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

    /// Undoes [`Self::suspend`]: puts the ranges back into the index, so that keys match them
    /// again.
    fn resume(&mut self, suspended: &[u32]) {
        for slot in suspended {
            self.index.insert(&self.ranges[*slot].key_range(), *slot);
        }
    }

    /// Total number of events that were ever appended to the logs.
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

    /// Appends the event of `block.records[index]` to the log of the range in `slot`. `block` is a
    /// batch of changes that begins at `first_revision`. Returns whether this is the first event of
    /// the batch in this log.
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
        // Encode the event only in the forms that the range's groups need.
        let needs_plain = range.groups.len() > range.prev_kv_groups as usize;
        let needs_prev_kv = range.prev_kv_groups > 0;
        let log = range.log.get_or_insert_with(|| {
            let events = VecDeque::with_capacity(1);
            Box::new(EventLog { events, first_revision, cached: None, prev_kv_skips: 0 })
        });
        let event = LoggedEvent {
            sequence: self.next_sequence,
            revision: record.revision.main,
            is_tombstone: record.is_tombstone(),
            plain: if needs_plain { Some(block.plain(index)) } else { None },
            with_prev_kv: if needs_prev_kv {
                log.try_prev_kv(|| block.with_prev_kv(index, view))
            } else {
                None
            },
        };
        self.next_sequence += 1;
        self.log_bytes += event.size_bytes();
        self.log_order.push_back(EventId { range: slot, sequence: event.sequence });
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
                let entries_max = self.log_bytes_max / BYTES_PER_LOGGED_EVENT;
                let exceeds_limits =
                    self.log_bytes > self.log_bytes_max || self.log_order.len() > entries_max;
                if !exceeds_limits {
                    return;
                }
                self.log_bytes -= log.drop_oldest();
            }
            self.log_order.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prev_kv_attempts_pause_after_a_failure_and_then_resume() {
        let mut log =
            EventLog { events: VecDeque::new(), first_revision: 1, cached: None, prev_kv_skips: 0 };
        let mut attempts = Vec::new();
        for event in 0..132 {
            log.try_prev_kv(|| {
                attempts.push(event);
                (event != 1).then(Bytes::new)
            });
        }
        assert_eq!(attempts, [0, 1, 130, 131]);
    }
}
