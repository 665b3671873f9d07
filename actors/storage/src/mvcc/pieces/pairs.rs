//! The pairs of a range as a part of a plan.

use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::RangeRequest;

use super::{MessagePlan, PIECE_BYTES, Part, Position, pair_bytes};
use crate::auth::Access;
use crate::block_file::MayWait;
use crate::mvcc::allowance::Selection;
use crate::mvcc::block::Slot;
use crate::mvcc::reader::{Found, read_values};
use crate::mvcc::view::View;
use crate::{Error, Revision};

/// Most times that a range is sorted while it is sent. Each sort keeps only 1/`SORTS_MAX` of the
/// order in memory.
const SORTS_MAX: usize = 4;
/// Each sort keeps the order of at least this many pairs in memory.
const SORTED_PAIRS_MIN: usize = 1 << 16;

/// Field `kvs` of `RangeResponse`.
pub(super) const RANGE_PAIRS: u32 = 2;

#[derive(Debug)]
pub(super) struct Pairs {
    selection: Selection,
    /// The protobuf field number of the pairs.
    field: u32,
    count: usize,
}

/// What a plan has found in a range.
#[derive(Debug, Default)]
pub struct RangeSummary {
    /// Number of pairs.
    pub pairs: usize,
    /// Whether the limit has left out pairs.
    pub more: bool,
    /// The smallest key after the last pair.
    pub next_key: Bytes,
}

impl View {
    /// Plans the field `kvs` of the response to a range request.
    ///
    /// # Errors
    /// As [`Self::range`].
    pub fn plan_page(
        &self,
        request: &RangeRequest,
        access: &Access,
        wait: MayWait,
    ) -> Result<(MessagePlan, RangeSummary), Error> {
        access.check_read(&request.key, &request.range_end)?;
        let reader = self.reader();
        reader.check_revision(request.revision)?;
        if request.count_only {
            return Ok(Default::default());
        }
        let selection = Selection { request: request.clone(), upto: reader.last_visible(request) };
        Ok(Pairs::plan(self, selection, RANGE_PAIRS, wait))
    }
}

impl Pairs {
    pub(super) fn plan(
        view: &View,
        selection: Selection,
        field: u32,
        wait: MayWait,
    ) -> (MessagePlan, RangeSummary) {
        let request = &selection.request;
        let range = selection.range_from(&selection.request.key);
        // Without a limit, the order does not change the size.
        let (size_bytes, summary) = if selection.is_in_key_order() || request.limit <= 0 {
            measure(selection.candidates(view, &range), request)
        } else {
            measure(selection.sorted(view, &range, wait).into_iter(), request)
        };
        let required_revision = selection.required_revision();
        let parts = vec![Part::Pairs(Box::new(Self { selection, field, count: summary.pairs }))];
        (MessagePlan { parts, size_bytes, required_revision }, summary)
    }

    /// Appends pairs until the piece is full. Returns whether all pairs are read.
    pub(super) fn read(
        &self,
        view: &View,
        at: &mut Position,
        piece: &mut Vec<u8>,
        wait: MayWait,
    ) -> bool {
        let range =
            self.selection.range_from(at.next_key.as_ref().unwrap_or(&self.selection.request.key));
        let left = self.count - at.done;
        let slots = if self.selection.is_in_key_order() {
            let slots = self.take_for(piece, self.selection.candidates(view, &range).take(left));
            at.next_key = slots.last().copied().map(key_after);
            slots
        } else {
            at.sorted.take_if(|(first, revisions)| *first + revisions.len() == at.done);
            let (first, revisions) =
                at.sorted.get_or_insert_with(|| (at.done, self.sort(view, at.done, wait)));
            let revisions = revisions[at.done - *first..].iter();
            self.take_for(piece, revisions.filter_map(|revision| view.slot(*revision)))
        };
        assert!(!slots.is_empty() || left == 0, "the view has all pairs of the plan");
        at.done += slots.len();
        let mut found: Vec<Found<'_>> = slots.into_iter().map(Found::from).collect();
        if !self.selection.request.keys_only {
            let Ok(()) = read_values(&mut found, wait);
        }
        for Found { record, .. } in found {
            prost::encoding::message::encode(self.field, &record.into_key_value(), piece);
        }
        at.done == self.count
    }

    /// Sorts the range, and returns the revisions of the next part of the order, beginning at
    /// position `first`.
    fn sort(&self, view: &View, first: usize, wait: MayWait) -> Arc<[Revision]> {
        let range = self.selection.range_from(&self.selection.request.key);
        let sorted = self.selection.sorted(view, &range, wait);
        let kept = self.count.div_ceil(SORTS_MAX).max(SORTED_PAIRS_MIN);
        sorted[first..self.count]
            .iter()
            .take(kept)
            .map(|(block, slot)| block.revision(*slot))
            .collect()
    }

    /// Takes the pairs that fill the piece, and allocates room for them.
    fn take_for<'a>(
        &self,
        piece: &mut Vec<u8>,
        mut slots: impl Iterator<Item = Slot<'a>>,
    ) -> Vec<Slot<'a>> {
        /// Room for the short fields after the last pair.
        const SPARE_BYTES: usize = 32;
        let mut taken = Vec::new();
        let mut bytes = 0;
        while piece.len() + bytes < PIECE_BYTES
            && let Some(slot) = slots.next()
        {
            bytes += pair_bytes(slot, !self.selection.request.keys_only);
            taken.push(slot);
        }
        piece.reserve(bytes + SPARE_BYTES);
        taken
    }
}

/// The encoded size and the summary of the pairs within the request's limit.
fn measure<'a>(
    mut slots: impl Iterator<Item = Slot<'a>>,
    request: &RangeRequest,
) -> (u64, RangeSummary) {
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let mut bytes = 0;
    let mut pairs = 0;
    let mut last = None;
    for slot in slots.by_ref().take(limit.unwrap_or(usize::MAX)) {
        bytes += pair_bytes(slot, !request.keys_only) as u64;
        pairs += 1;
        last = Some(slot);
    }
    let more = limit == Some(pairs) && slots.next().is_some();
    (bytes, RangeSummary { pairs, more, next_key: last.map(key_after).unwrap_or_default() })
}

fn key_after((block, slot): Slot<'_>) -> Bytes {
    [block.key(slot), b"\0"].concat().into()
}
