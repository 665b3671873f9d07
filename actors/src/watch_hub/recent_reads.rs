//! A cache of recent reads from the store. The watchers of a range share these reads when they
//! resume together.
//!
//! A watcher whose next revision lies within a cached read gets the rest of that read. So watchers
//! with different start revisions soon read the same revisions.

use std::collections::BTreeMap;

use super::encode::FoundEvents;
use super::options::WatchOptions;
use super::store_read::{StoreEvents, StoreRead};
use crate::mvcc::KeyRange;

/// Maximum number of cached reads that one lookup examines.
const CANDIDATES_MAX: usize = 64;

/// Orders the cached reads of the same range and options by their end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReadKey {
    range_slot: u32,
    options: WatchOptions,
    /// The last revision that was read.
    end_revision: i64,
}

#[derive(Debug)]
struct CachedRead {
    found: StoreEvents,
    /// The store's revision when the read was cached.
    store_revision: i64,
}

impl CachedRead {
    /// Whether the cached events can stand in for the result of `read`.
    fn can_serve(&self, read: &StoreRead) -> bool {
        let Self { found, store_revision } = self;
        // As in etcd, a short history comes in one response. So a read that stopped at the end of
        // the store is not used once the store has grown.
        let is_outdated =
            found.end_revision == *store_revision && *store_revision < read.view.revision();
        // The slot may belong to another range by now.
        found.range == read.range && found.next_revision <= read.next_revision && !is_outdated
    }
}

/// The cache. It is emptied when it is full, and once a second. That is long enough: streams take
/// turns, so they need the same read at about the same time.
#[derive(Debug, Default)]
pub(super) struct RecentReads {
    reads: BTreeMap<ReadKey, CachedRead>,
    size_bytes: usize,
    /// The compact revision of all cached reads. A compaction invalidates the cache, because it
    /// removes `prev_kv` from events.
    compact_revision: i64,
}

impl RecentReads {
    /// Returns cached events from the first revision of `read` on. Among the usable candidates, it
    /// chooses the read with the highest end revision.
    pub(super) fn get(&self, range_slot: u32, read: &StoreRead) -> Option<FoundEvents> {
        if self.compact_revision != read.view.compact_revision() {
            return None;
        }
        let key = |end_revision| ReadKey { range_slot, options: read.options, end_revision };
        let candidates = self.reads.range(key(read.next_revision)..=key(i64::MAX));
        let mut best = None;
        for (_, cached) in candidates.take(CANDIDATES_MAX) {
            if cached.can_serve(read) {
                best = Some(&cached.found);
            }
        }
        let best = best?;
        let events = best.events.since(read.next_revision);
        Some(FoundEvents { events, end_revision: best.end_revision })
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
        let key = ReadKey { range_slot, options: found.options, end_revision: found.end_revision };
        self.reads.insert(key, CachedRead { found, store_revision: read.view.revision() });
    }
}
