//! Limits the views that unread responses keep after a compaction. Each such view keeps values in
//! memory, and keeps deleted files on the disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a response may keep a view after a compaction has removed its revision from the store.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The shorter limit, once other responses keep views from too many later compactions.
const CROWDED_TIMEOUT: Duration = Duration::from_secs(1);

/// The kept views by their compact revision. Views of one compaction share almost all their memory.
#[derive(Clone, Debug, Default)]
pub(super) struct CompactedViews(Arc<Mutex<BTreeMap<i64, Weak<i64>>>>);

/// Counts a view until it is dropped.
#[derive(Debug)]
pub(super) struct KeptView {
    compact_revision: Arc<i64>,
    since: Instant,
}

impl CompactedViews {
    pub(super) fn keep(&self, compact_revision: i64, now: Instant) -> KeptView {
        let mut all = self.0.lock();
        all.retain(|_, view| view.strong_count() > 0);
        let known = all.get(&compact_revision).and_then(Weak::upgrade);
        let shared = known.unwrap_or_else(|| Arc::new(compact_revision));
        all.insert(compact_revision, Arc::downgrade(&shared));
        KeptView { compact_revision: shared, since: now }
    }

    pub(super) fn has_expired(&self, view: &KeptView, views_max: usize, now: Instant) -> bool {
        let all = self.0.lock();
        let later = all.range(*view.compact_revision + 1..).filter(|(_, it)| it.strong_count() > 0);
        let timeout = if later.count() < views_max { TIMEOUT } else { CROWDED_TIMEOUT };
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
