//! The views of the store from which a shard reads events.
//!
//! A synced watcher that still has events to read must not be cancelled by a compaction. So the
//! shard keeps its last view from before the compaction, within the limits of [`KeptViews`].

use std::sync::Arc;
use std::time::Instant;

use castd_storage::mvcc::View;

use crate::framework::{KeptView, KeptViews};
use crate::messages::watch_hub::ViewSlot;

/// The last view before a compaction began to free records.
#[derive(Debug)]
struct OldView {
    view: Arc<View>,
    slot: ViewSlot,
    /// The later views have all changes from this revision on.
    superseded_from: i64,
    /// Set by the first [`Views::release`].
    kept: Option<Arc<KeptView>>,
}

#[derive(Debug)]
pub(super) struct Views {
    newest: ViewSlot,
    /// Oldest first.
    old: Vec<OldView>,
    limits: KeptViews,
}

impl Views {
    pub(super) fn new(view: Arc<View>, limits: KeptViews) -> Self {
        Self { newest: ViewSlot::new(view), old: Vec::new(), limits }
    }

    /// Switches from the view `previous` to `next`.
    pub(super) fn advance(&mut self, previous: Arc<View>, next: &Arc<View>) {
        let superseded_from = next.intact_revision();
        if superseded_from <= previous.intact_revision() {
            self.newest.set(Some(Arc::clone(next)));
            return;
        }
        let slot = std::mem::replace(&mut self.newest, ViewSlot::new(Arc::clone(next)));
        self.old.push(OldView { view: previous, slot, superseded_from, kept: None });
    }

    /// The newest view that has the changes of `revision`, and its slot.
    pub(super) fn find(&self, revision: i64) -> Option<(Arc<View>, ViewSlot)> {
        let newest = self.newest.get()?;
        if newest.intact_revision() <= revision {
            return Some((newest, self.newest.clone()));
        }
        let has_changes =
            |old: &&OldView| (old.view.intact_revision()..=old.view.revision()).contains(&revision);
        let old = self.old.iter().rfind(has_changes)?;
        Some((Arc::clone(&old.view), old.slot.clone()))
    }

    /// The first revision that the old views have; `None` without an old view.
    pub(super) fn oldest_revision(&self) -> Option<i64> {
        self.old.first().map(|old| old.view.intact_revision())
    }

    /// Whether a view has become old, or has expired, since the last [`Self::release`].
    pub(super) fn needs_release(&self, now: Instant) -> bool {
        self.old.iter().any(|old| old.kept.as_ref().is_none_or(|kept| kept.has_expired(now)))
    }

    /// Drops the old views that have expired, or that are not needed. Watchers still need the events
    /// from `needed_from` on.
    pub(super) fn release(&mut self, needed_from: i64, now: Instant) {
        self.old.retain(|old| needed_from < old.superseded_from || old.slot.has_other_holders());
        for old in &mut self.old {
            old.kept.get_or_insert_with(|| self.limits.keep(&old.view, now));
        }
        let has_expired = |old: &mut OldView| old.kept.iter().any(|kept| kept.has_expired(now));
        for old in self.old.extract_if(.., has_expired) {
            old.slot.set(None);
        }
    }
}
