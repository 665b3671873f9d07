//! Encodes the key-value pairs of a range piece by piece, as a part of a [`MessagePlan`].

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

/// To save memory, a sorted response caches only a window of 1/`SORTS_MAX` of its order, and sorts
/// the range again for the next window. So a range is sorted at most this many times while it is
/// sent.
const SORTS_MAX: usize = 4;
/// Minimum number of pairs in the cached window of a sorted response. Smaller results are sorted
/// only once while they are sent.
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

/// A summary of the pairs that a plan has selected from a range.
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
    /// Returns a plan that encodes the `kvs` field of the response to a range request, and a
    /// summary of the selected pairs.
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
    /// Returns a plan that encodes the selected pairs as the protobuf field number `field`, and a
    /// summary of these pairs.
    pub(super) fn plan(
        view: &View,
        selection: Selection,
        field: u32,
        wait: MayWait,
    ) -> (MessagePlan, RangeSummary) {
        let request = &selection.request;
        let range = selection.range_from(&selection.request.key);
        // The sort order decides which pairs are within the limit. Without a limit, all pairs are
        // sent, so their total size can be computed without sorting.
        let (size_bytes, summary) = if selection.is_in_key_order() || request.limit <= 0 {
            measure(selection.candidates(view, &range), request)
        } else {
            measure(selection.sorted(view, &range, wait).into_iter(), request)
        };
        let required_revision = selection.required_revision();
        let parts = vec![Part::Pairs(Box::new(Self { selection, field, count: summary.pairs }))];
        (MessagePlan { parts, size_bytes, required_revision }, summary)
    }

    /// Appends pairs to `piece` until it is full, and advances `at`. Returns true once the last
    /// pair is appended.
    pub(super) fn read(
        &self,
        view: &View,
        at: &mut Position,
        piece: &mut Vec<u8>,
        wait: MayWait,
    ) -> bool {
        let range =
            self.selection.range_from(at.next_key.as_ref().unwrap_or(&self.selection.request.key));
        let pairs_left = self.count - at.done;
        let slots = if self.selection.is_in_key_order() {
            let slots =
                self.take_for(piece, self.selection.candidates(view, &range).take(pairs_left));
            at.next_key = slots.last().copied().map(key_after);
            slots
        } else {
            // Drop the cached window of the sort order if all its pairs are sent, so that the next
            // window is computed.
            at.sorted.take_if(|(first, revisions)| *first + revisions.len() == at.done);
            let (first, revisions) =
                at.sorted.get_or_insert_with(|| (at.done, self.sort(view, at.done, wait)));
            let revisions = revisions[at.done - *first..].iter();
            self.take_for(piece, revisions.filter_map(|revision| view.slot(*revision)))
        };
        assert!(!slots.is_empty() || pairs_left == 0, "the view has all pairs of the plan");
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

    /// Sorts the whole range, and returns one window of the result: the revisions of the pairs from
    /// index `first` on.
    fn sort(&self, view: &View, first: usize, wait: MayWait) -> Arc<[Revision]> {
        let range = self.selection.range_from(&self.selection.request.key);
        let sorted = self.selection.sorted(view, &range, wait);
        let window_len = self.count.div_ceil(SORTS_MAX).max(SORTED_PAIRS_MIN);
        sorted[first..self.count]
            .iter()
            .take(window_len)
            .map(|(block, slot)| block.revision(*slot))
            .collect()
    }

    /// Takes as many pairs from `slots` as are needed to fill `piece`, and reserves capacity for
    /// them in `piece`.
    fn take_for<'a>(
        &self,
        piece: &mut Vec<u8>,
        mut slots: impl Iterator<Item = Slot<'a>>,
    ) -> Vec<Slot<'a>> {
        /// Capacity for the response's small fields that follow the last pair, such as `count`.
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

/// The smallest possible key after the record's key: the same key with a zero byte appended.
fn key_after((block, slot): Slot<'_>) -> Bytes {
    [block.key(slot), b"\0"].concat().into()
}
