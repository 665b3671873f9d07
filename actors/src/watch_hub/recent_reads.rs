//! A cache of events that were recently read from the store. When many watchers of one range resume
//! at the same time, the store is read once for all of them.
//!
//! If a watcher's next revision lies within a cached read, the watcher gets the remaining events of
//! that read. Watchers that started at different revisions thus arrive at the same revision, and
//! share all further reads.

use std::collections::BTreeMap;

use castd_storage::KeyRange;

use super::encode::{ChunkSize, FoundEvents};
use super::options::WatchOptions;
use super::store_read::{StoreEvents, StoreRead};

/// Maximum number of cached reads that one lookup examines.
const CANDIDATES_MAX: usize = 64;

/// The key of a cached read. Reads with the same range and options are adjacent in the cache,
/// sorted by their last revision.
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
        // A cached read that reached the latest revision is outdated once the store has newer
        // revisions. Using it would split a short history into two responses, where etcd sends one.
        let is_outdated =
            found.end_revision == *store_revision && *store_revision < read.view.revision();
        let starts_early_enough = found.next_revision <= read.next_revision;
        // Compare the ranges, because the range slot in the cache key may have been reused for
        // another range.
        found.range == read.range && starts_early_enough && !is_outdated
    }
}

/// The cache of recent reads. It is emptied when it is full, and also once a second. One second is
/// long enough: streams are served in rotation, so they need the same read at about the same time.
#[derive(Debug, Default)]
pub(super) struct RecentReads {
    reads: BTreeMap<ReadKey, CachedRead>,
    size_bytes: usize,
    /// The store's compact revision when the cached reads were made. A later compaction invalidates
    /// the cache, because it may remove values that cached events contain as `prev_kv`.
    compact_revision: i64,
}

impl RecentReads {
    /// Returns cached events that start at `read.next_revision`. If several cached reads are
    /// usable, it takes the read with the highest end revision.
    pub(super) fn get(&self, range_slot: u32, read: &StoreRead) -> Option<FoundEvents> {
        if self.compact_revision != read.view.compact_revision() {
            return None;
        }
        let key = |end_revision| ReadKey { range_slot, options: read.options, end_revision };
        let candidates = self.reads.range(key(read.next_revision)..=key(i64::MAX));
        // The candidates are sorted by end revision, so the last usable candidate is the best.
        let mut best = None;
        for (_, cached) in candidates.take(CANDIDATES_MAX) {
            if cached.can_serve(read) {
                best = Some(&cached.found);
            }
        }
        let best = best?;
        let events = best.events.since(read.next_revision);
        let fits = events.fit(ChunkSize::within(&read.unsent));
        fits.then_some(FoundEvents { events, end_revision: best.end_revision })
    }

    /// Caches `found`, the result of `read`. First empties the cache if it exceeds `bytes_max`, or
    /// if the compact revision has changed.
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
        let range_end_bytes =
            if let KeyRange::Between(_, end) = &found.range { end.len() } else { 0 };
        let range_bytes = found.range.start().len() + range_end_bytes;
        // A rough estimate for the size of the entry itself, plus the map's overhead.
        let overhead_bytes = 2 * size_of::<StoreEvents>();
        self.size_bytes += overhead_bytes + range_bytes + found.events.memory_bytes();
        let key = ReadKey { range_slot, options: found.options, end_revision: found.end_revision };
        self.reads.insert(key, CachedRead { found, store_revision: read.view.revision() });
    }
}
