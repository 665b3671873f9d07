//! Counts the old views of the store that watchers, responses and backups keep. After a compaction,
//! such a view keeps keys and values in memory, and deleted files on the disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use castd_storage::mvcc::View;
use parking_lot::Mutex;

use super::{Held, Pool, Stalled};

/// A watcher or a response keeps a view at most this long, so that the view's files are freed.
const LIFETIME: Duration = Duration::from_secs(60);

/// The views may count this many times the size of their pool, because they often share most of
/// their memory. Below that, the pool's owner reclaims them when the measured memory is short.
const OVERDRAFT_FACTOR: u64 = 4;

/// The kept views. Clones share them.
#[derive(Clone, Debug)]
pub struct KeptViews {
    /// Counts their bytes. It has no patience, because a view cannot wait for room.
    pub pool: Pool,
    /// Views with the same intact revision count once, because they share almost all their memory.
    by_revision: Arc<Mutex<BTreeMap<i64, Weak<KeptView>>>>,
}

/// Counts a view in [`KeptViews`] until it is dropped.
#[derive(Debug)]
pub struct KeptView {
    since: Instant,
    stalled: Stalled,
    _memory: Held,
}

impl Default for KeptViews {
    fn default() -> Self {
        Self { pool: Pool::with_patience(Duration::ZERO), by_revision: Arc::default() }
    }
}

impl KeptViews {
    /// Counts `view`. Far beyond the pool's size, the oldest views expire.
    pub fn keep(&self, view: &View, now: Instant) -> Arc<KeptView> {
        let mut all = self.by_revision.lock();
        all.retain(|_, kept| kept.strong_count() > 0);
        if let Some(kept) = all.get(&view.intact_revision()).and_then(Weak::upgrade) {
            return kept;
        }
        let memory = self.pool.hold(self.bytes_of(view));
        let bytes_max = self.pool.size().saturating_mul(OVERDRAFT_FACTOR);
        self.pool.reclaim(self.pool.used().saturating_sub(bytes_max), now);
        let kept = Arc::new(KeptView { since: now, stalled: memory.stall(now), _memory: memory });
        all.insert(view.intact_revision(), Arc::downgrade(&kept));
        kept
    }

    /// Whether `view` fits beside the views that are kept.
    pub fn has_room_for(&self, view: &View) -> bool {
        let all = self.by_revision.lock();
        let is_kept = all.get(&view.intact_revision()).is_some_and(|kept| kept.strong_count() > 0);
        is_kept || self.bytes_of(view) <= self.pool.free()
    }

    /// The memory of `view` once it shares nothing with the store. One view always fits the pool.
    fn bytes_of(&self, view: &View) -> u64 {
        let mut bytes = view.key_memory().used_bytes + view.unsaved_bytes();
        if !view.is_scrubbed() {
            // Compacted records hold long keys that `key_memory` no longer counts.
            bytes += view.db_size() - view.db_size_in_use();
        }
        bytes.min(self.pool.size())
    }
}

impl KeptView {
    /// Whether a watcher or a response must drop the view.
    pub fn has_expired(&self, now: Instant) -> bool {
        self.stalled.is_reclaimed() || now - self.since > LIFETIME
    }
}
