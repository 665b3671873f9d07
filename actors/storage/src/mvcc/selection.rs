//! Finds the pairs of a range request without keeping their keys or values in memory.

use bytes::Bytes;
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::allowance::Selection;
use super::block::Slot;
use super::reader::{candidates_max, passes_filters};
use super::value_order::sort_by_value;
use super::view::View;
use crate::block_file::MayWait;
use crate::{KeyRange, Revision};

impl Selection {
    /// The highest compact revision that keeps all selected pairs.
    pub(super) fn required_revision(&self) -> i64 {
        let main = self.upto.main;
        let is_inside_transaction = self.upto != Revision::end_of(main);
        if is_inside_transaction { main - 1 } else { main }
    }

    pub(super) fn is_in_key_order(&self) -> bool {
        self.request.sort_target() == SortTarget::Key
            && self.request.sort_order() != SortOrder::Descend
    }

    /// The request's range from `key` on.
    pub(super) fn range_from(&self, key: &Bytes) -> KeyRange {
        KeyRange::new(key, &self.request.range_end)
    }

    /// Number of keys in the range, whatever the filters and the limit.
    pub(super) fn count(&self, view: &View) -> i64 {
        let range = self.range_from(&self.request.key);
        if self.required_revision() == self.upto.main {
            view.reader().count(&range, self.upto.main)
        } else {
            self.revisions(view, &range).count() as i64
        }
    }

    fn revisions<'a>(&self, view: &'a View, range: &'a KeyRange) -> impl Iterator<Item = Revision> {
        let reader = view.reader();
        let upto = self.upto;
        view.index.iter_range(range).filter_map(move |(_, entry)| reader.find_upto(entry, upto))
    }

    /// The pairs of `range` that pass the filters, in the order of their keys.
    pub(super) fn candidates<'a>(
        &'a self,
        view: &'a View,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = Slot<'a>> {
        self.revisions(view, range)
            .take(candidates_max(&self.request))
            .filter_map(|revision| view.slot(revision))
            .filter(|(block, slot)| passes_filters(&self.request, || block.record_keys(*slot)))
    }

    /// As [`Self::candidates`], in the order of the request. Ties stay in the order of their keys.
    pub(super) fn sorted<'a>(
        &'a self,
        view: &'a View,
        range: &'a KeyRange,
        wait: MayWait,
    ) -> Vec<Slot<'a>> {
        let mut slots: Vec<Slot<'a>> = self.candidates(view, range).collect();
        let descends = self.request.sort_order() == SortOrder::Descend;
        let target = self.request.sort_target();
        if descends && target != SortTarget::Key {
            // Together with the reversal below, this keeps the order of ties.
            slots.reverse();
        }
        match target {
            SortTarget::Key => {}
            SortTarget::Version => {
                slots.sort_by_cached_key(|(block, at)| block.record_keys(*at).version)
            }
            SortTarget::Create => {
                slots.sort_by_cached_key(|(block, at)| block.record_keys(*at).create_revision)
            }
            SortTarget::Mod => slots.sort_by_cached_key(|(block, at)| block.revision(*at).main),
            SortTarget::Value => sort_by_value(&mut slots, |(block, at)| {
                let Ok(value) = block.value(at, wait);
                value
            }),
        }
        if descends {
            slots.reverse();
        }
        slots
    }
}

impl View {
    /// The block and slot of the record at `revision`, unless compaction has freed the record.
    pub(super) fn slot(&self, revision: Revision) -> Option<Slot<'_>> {
        self.log.find(revision).map(|(found, slot)| (&*found.block, slot))
    }
}
