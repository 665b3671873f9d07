//! The last reads from the store, which the watchers of a range share when they resume together.
//!
//! A watcher that begins inside of a read takes the rest of it. So watchers with different starts fall into step.

use std::collections::BTreeMap;

use super::encode::EncodedEvents;
use super::options::WatchOptions;
use super::store_read::{StoreEvents, StoreRead};
use crate::mvcc::KeyRange;

/// The most cached reads that one lookup examines. It returns the usable one with the highest last revision.
const CANDIDATES_MAX: usize = 64;

/// Emptied when it is full, and once a second. Streams take turns, so they need the same read at about the same time.
#[derive(Debug, Default)]
pub(super) struct RecentReads {
    /// Key: the range's slot, the options, and the last revision read. Value: the events, and the store's revision then.
    reads: BTreeMap<(u32, WatchOptions, i64), (StoreEvents, i64)>,
    size_bytes: usize,
    /// A compaction removes previous values from events.
    compact_revision: i64,
}

impl RecentReads {
    /// Events with which the result of `read` would begin, and the revision up to which they are complete.
    pub(super) fn get(&self, range_slot: u32, read: &StoreRead) -> Option<(EncodedEvents, i64)> {
        if self.compact_revision != read.view.compact_revision() {
            return None;
        }
        let key = |revision: i64| (range_slot, read.options, revision);
        let is_usable = |(found, revision): &&(StoreEvents, i64)| {
            // As in etcd, a short history comes in one response.
            let would_be_longer =
                found.end_revision == *revision && *revision < read.view.revision();
            // Another range may have the slot by now.
            found.range == read.range
                && found.next_revision <= read.next_revision
                && !would_be_longer
        };
        let later = self.reads.range(key(read.next_revision)..=key(i64::MAX)).take(CANDIDATES_MAX);
        let (found, _) = later.map(|(_, entry)| entry).filter(is_usable).last()?;
        Some((found.events.since(read.next_revision), found.end_revision))
    }

    pub(super) fn insert(
        &mut self,
        range_slot: u32,
        read: &StoreRead,
        found: StoreEvents,
        bytes_max: usize,
    ) {
        let compact_revision = found.compact_revision;
        if self.size_bytes > bytes_max || self.compact_revision != compact_revision {
            *self = Self { compact_revision, ..Self::default() };
        }
        let end_bytes = if let KeyRange::Between(_, end) = &found.range { end.len() } else { 0 };
        self.size_bytes += 2 * size_of::<StoreEvents>()
            + found.range.start().len()
            + end_bytes
            + found.events.memory_bytes();
        self.reads
            .insert((range_slot, found.options, found.end_revision), (found, read.view.revision()));
    }
}
