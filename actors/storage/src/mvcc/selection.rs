//! Finds the key-value pairs that a range request selects. The results refer to records in the
//! store, so no keys or values are copied.

use bytes::Bytes;
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::allowance::Selection;
use super::block::Slot;
use super::reader::{candidates_max, is_in_key_order, passes_filters};
use super::value_order::sort_by_value;
use super::view::View;
use crate::block_file::MayWait;
use crate::damage::Damage;
use crate::{KeyRange, Revision};

impl Selection {
    /// The highest revision to which the store can be compacted without losing a selected pair.
    pub(super) fn required_revision(&self) -> i64 {
        let main = self.upto.main;
        let is_inside_transaction = self.upto != Revision::end_of(main);
        // A later change of the same transaction may supersede a selected pair, and a compaction to
        // `main` would free that pair.
        if is_inside_transaction { main - 1 } else { main }
    }

    pub(super) fn is_in_key_order(&self) -> bool {
        is_in_key_order(&self.request)
    }

    /// The rest of the request's range, starting at `key`.
    pub(super) fn range_from(&self, key: &Bytes) -> KeyRange {
        KeyRange::new(key, &self.request.range_end)
    }

    /// Number of keys in the range, ignoring the request's filters and limit.
    pub(super) fn count(&self, view: &View) -> i64 {
        let range = self.range_from(&self.request.key);
        // `Reader::count` works only for whole revisions, not for a point inside a transaction.
        let sees_whole_transaction = self.required_revision() == self.upto.main;
        if sees_whole_transaction {
            view.reader().count(&range, self.upto.main)
        } else {
            self.revisions(view, &range).count() as i64
        }
    }

    /// Looks at the store as it was just after the change `self.upto`. Yields the revision of the
    /// current record of each key in `range`.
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

    /// The key-value pairs of `range` that pass the filters, sorted as the request asks. Ties stay
    /// in the order of their keys.
    pub(super) fn sorted<'a>(
        &'a self,
        view: &'a View,
        range: &'a KeyRange,
        wait: MayWait,
    ) -> Result<Vec<Slot<'a>>, Damage> {
        let mut slots: Vec<Slot<'a>> = self.candidates(view, range).collect();
        let descends = self.request.sort_order() == SortOrder::Descend;
        let target = self.request.sort_target();
        if descends && target != SortTarget::Key {
            // A descending sort is an ascending sort followed by a reversal. Reverse the input too,
            // so that ties end up in ascending key order.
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
            SortTarget::Value => sort_by_value(&mut slots, |(block, at)| block.value(at, wait))?,
        }
        if descends {
            slots.reverse();
        }
        Ok(slots)
    }
}

impl View {
    /// The block and slot of the record at `revision`, unless compaction has freed the record.
    pub(super) fn slot(&self, revision: Revision) -> Option<Slot<'_>> {
        self.log.find(revision).map(|(found, slot)| (&*found.block, slot))
    }
}
