//! Limits how long an unfinished response or a watcher may keep an old view of the store after a
//! compaction has removed the revision that it reads. Such a view keeps compacted values in memory,
//! and prevents deleted files from being freed on disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long a response may keep a view after a compaction has removed its revision from the store.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A shorter time limit than [`TIMEOUT`]. It applies to the oldest views when responses keep too
/// many views in memory; see [`CompactedViews::has_expired`].
const CROWDED_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the old views that responses keep, grouped by compact revision. Views with the same
/// compact revision count as one view, because they share almost all their memory.
#[derive(Clone, Debug, Default)]
pub struct CompactedViews(Arc<Mutex<BTreeMap<i64, Weak<i64>>>>);

/// A guard that registers a view in [`CompactedViews`] until the guard is dropped.
#[derive(Debug)]
pub struct KeptView {
    /// Shared by all guards with this compact revision. The reference count shows whether any of
    /// them still exists.
    compact_revision: Arc<i64>,
    since: Instant,
}

impl CompactedViews {
    /// Registers an old view that a response keeps in memory, starting at `now`. The view stays
    /// registered until the returned guard is dropped.
    pub fn keep(&self, compact_revision: i64, now: Instant) -> KeptView {
        let mut all = self.0.lock();
        // Forget the compact revisions whose guards have all been dropped.
        all.retain(|_, guards| guards.strong_count() > 0);
        // All guards with the same compact revision share one `Arc`.
        let existing = all.get(&compact_revision).and_then(Weak::upgrade);
        let shared = existing.unwrap_or_else(|| Arc::new(compact_revision));
        all.insert(compact_revision, Arc::downgrade(&shared));
        KeptView { compact_revision: shared, since: now }
    }

    /// Whether a response has kept `view` for too long. The time limit is normally `TIMEOUT`. It
    /// drops to `CROWDED_TIMEOUT` if at least `views_max` views with a later compact revision are
    /// registered.
    pub fn has_expired(&self, view: &KeptView, views_max: usize, now: Instant) -> bool {
        let all = self.0.lock();
        let later_views = all.range(*view.compact_revision + 1..);
        let later_views_kept = later_views.filter(|(_, guards)| guards.strong_count() > 0).count();
        let timeout = if later_views_kept < views_max { TIMEOUT } else { CROWDED_TIMEOUT };
        now - view.since > timeout
    }
}

#[cfg(test)]
#[test]
fn view_expires_early_only_behind_three_later_compactions() {
    let views = CompactedViews::default();
    let start = Instant::now();
    let views_max = 3;
    let compact_revisions = [1, 2, 2, 3, 3, 4];
    let mut kept = Vec::from(compact_revisions.map(|revision| views.keep(revision, start)));
    let count_expired = |kept: &[KeptView], seconds: u64| {
        let now = start + Duration::from_secs(seconds);
        kept.iter().filter(|view| views.has_expired(view, views_max, now)).count()
    };
    assert_eq!(count_expired(&kept, 1), 0);
    // Only revision 1 has three later compact revisions, so only its view expires early.
    assert_eq!(count_expired(&kept, 2), 1);
    assert_eq!(count_expired(&kept, 61), 6);
    // Without revision 4, revision 1 has only two later compact revisions.
    kept.pop();
    assert_eq!(count_expired(&kept, 2), 0);
}
