//! Limits how long an unfinished response may keep an old view of the store after a compaction has
//! removed the revision that the response reads. Such a view keeps compacted values in memory, and
//! prevents deleted files from being freed on disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a response may keep a view after a compaction has removed its revision from the store.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Replaces [`TIMEOUT`] when too many old views are kept. It applies to the oldest views; see
/// [`CompactedViews::has_expired`].
const CROWDED_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks the old views that responses keep, grouped by compact revision. Views with the same
/// compact revision count as one view, because they share almost all their memory.
#[derive(Clone, Debug, Default)]
pub(super) struct CompactedViews(Arc<Mutex<BTreeMap<i64, Weak<i64>>>>);

/// A guard that registers a view in [`CompactedViews`] until the guard is dropped.
#[derive(Debug)]
pub(super) struct KeptView {
    /// Shared by all guards with this compact revision. The reference count shows whether any of
    /// them still exists.
    compact_revision: Arc<i64>,
    since: Instant,
}

impl CompactedViews {
    /// Registers that a response keeps a view with this compact revision from `now` on.
    pub(super) fn keep(&self, compact_revision: i64, now: Instant) -> KeptView {
        let mut all = self.0.lock();
        all.retain(|_, view| view.strong_count() > 0);
        let known = all.get(&compact_revision).and_then(Weak::upgrade);
        let shared = known.unwrap_or_else(|| Arc::new(compact_revision));
        all.insert(compact_revision, Arc::downgrade(&shared));
        KeptView { compact_revision: shared, since: now }
    }

    /// Whether the response must give up `view`. The time limit is [`TIMEOUT`], or
    /// [`CROWDED_TIMEOUT`] if responses keep views of at least `views_max` later compactions.
    pub(super) fn has_expired(&self, view: &KeptView, views_max: usize, now: Instant) -> bool {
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
    let mut kept = Vec::from([1, 2, 2, 3, 3, 4].map(|revision| views.keep(revision, start)));
    let expired = |kept: &[KeptView], seconds| {
        kept.iter()
            .filter(|it| views.has_expired(it, 3, start + Duration::from_secs(seconds)))
            .count()
    };
    assert_eq!([1, 2, 61].map(|seconds| expired(&kept, seconds)), [0, 1, 6]);
    kept.pop();
    assert_eq!(expired(&kept, 2), 0);
}
