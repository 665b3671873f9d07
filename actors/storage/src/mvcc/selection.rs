//! Finds the key-value pairs that a range request selects. The results refer to records in the
//! store, so no keys or values are copied.

use bytes::Bytes;
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::allowance::Selection;
use super::block::Slot;
use super::pair::Pair;
use super::reader::{candidates_max, is_in_key_order, sort};
use super::value_order::sort_by_value;
use super::value_reads::{WantedValue, scan_values};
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
            view.reader().pairs(&range, self.upto).count() as i64
        }
    }

    /// The pairs of `range` that pass the filters, in the order of their keys.
    pub(super) fn candidates<'a>(
        &'a self,
        view: &'a View,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = Pair<'a>> {
        let pairs = view.reader().pairs(range, self.upto).take(candidates_max(&self.request));
        pairs.filter(|pair| pair.passes_filters(&self.request))
    }

    /// The revisions of the pairs that pass the filters, sorted as the request asks. Ties stay in the
    /// order of their keys.
    pub(super) fn sorted(&self, view: &View, wait: MayWait) -> Result<Vec<Revision>, Damage> {
        let range = self.range_from(&self.request.key);
        let pairs = self.candidates(view, &range);
        let descends = self.request.sort_order() == SortOrder::Descend;
        let mut revisions: Vec<Revision> = match self.request.sort_target() {
            SortTarget::Key => pairs.map(|pair| pair.entry.revision).collect(),
            SortTarget::Value => {
                let mut slots: Vec<Slot<'_>> =
                    pairs.map(|pair| view.slot_of(pair.entry.revision)).collect();
                if descends {
                    // The result is reversed below, and ties must end up in ascending key order.
                    slots.reverse();
                }
                sort_by_value(&mut slots, |slots, visit| visit_values(slots, wait, visit))?;
                slots.into_iter().map(|(block, slot)| block.revision(slot)).collect()
            }
            target => {
                let mut numbered: Vec<(i64, Revision)> =
                    pairs.map(|pair| (pair.sort_number(target), pair.entry.revision)).collect();
                sort(&mut numbered, &self.request, |(a, _), (b, _)| a.cmp(b));
                return Ok(numbered.into_iter().map(|(_, revision)| revision).collect());
            }
        };
        if descends {
            revisions.reverse();
        }
        Ok(revisions)
    }
}

/// Calls `visit` with each index of `slots`, and the value there, in any order.
fn visit_values(
    slots: &[Slot<'_>],
    wait: MayWait,
    visit: impl FnMut(usize, &[u8]),
) -> Result<(), Damage> {
    let wanted = slots.iter().enumerate().map(|(target, &at)| WantedValue { at, target });
    scan_values(&mut wanted.collect::<Vec<WantedValue<'_>>>(), wait, visit)
}

impl View {
    /// The block and slot of the record at `revision`, unless compaction has freed the record.
    pub(super) fn slot(&self, revision: Revision) -> Option<Slot<'_>> {
        self.log.find(revision).map(|(found, slot)| (&*found.block, slot))
    }

    /// The block and slot of a selected pair.
    pub(super) fn slot_of(&self, revision: Revision) -> Slot<'_> {
        self.slot(revision).expect("the view has each selected pair")
    }
}
