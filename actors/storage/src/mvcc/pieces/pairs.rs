//! Encodes the key-value pairs of a range piece by piece, as a part of a [`MessagePlan`].

use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::RangeRequest;

use super::{MessagePlan, PIECE_BYTES, Part, Position, pair_bytes};
use crate::Revision;
use crate::auth::Access;
use crate::block_file::MayWait;
use crate::damage::Damage;
use crate::mvcc::allowance::Selection;
use crate::mvcc::block::Slot;
use crate::mvcc::reader::{Found, ReadError, read_values};
use crate::mvcc::view::View;

/// Maximum number of times that a range is sorted while its response is sent. To save memory, only
/// a *window* of the sorted result is cached, which is 1/`SORTS_MAX` of it. The range is sorted
/// again for each window.
const SORTS_MAX: usize = 4;
/// A sorted response caches the order of at least this many key-value pairs at a time. So a smaller
/// result is sorted only once while it is sent.
const SORTED_PAIRS_MIN: usize = 1 << 16;

/// The protobuf field number of `RangeResponse.kvs`.
pub(super) const RANGE_PAIRS: u32 = 2;

#[derive(Debug)]
pub(super) struct Pairs {
    selection: Selection,
    /// The protobuf field number of the pairs.
    field: u32,
    count: usize,
}

/// A summary of the key-value pairs that a [`MessagePlan`] will send for a range request.
#[derive(Debug, Default)]
pub struct RangeSummary {
    /// Number of pairs.
    pub pairs: usize,
    /// Whether pairs were left out because of the request's limit.
    pub more: bool,
    /// The key of the last pair with a zero byte appended, which is the smallest possible key after
    /// it. Empty if there are no pairs.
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
    ) -> Result<(MessagePlan, RangeSummary), ReadError> {
        access.check_read(&request.key, &request.range_end)?;
        let reader = self.reader();
        reader.check_revision(request.revision)?;
        if request.count_only {
            return Ok(Default::default());
        }
        let selection = Selection { request: request.clone(), upto: reader.last_visible(request) };
        Ok(Pairs::plan(self, selection, RANGE_PAIRS, wait)?)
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
    ) -> Result<(MessagePlan, RangeSummary), Damage> {
        let request = &selection.request;
        let range = selection.range_from(&selection.request.key);
        // The sort order decides which pairs are within the limit. Without a limit, all pairs are
        // sent, so their total size can be computed without sorting.
        let (size_bytes, summary) = if selection.is_in_key_order() || request.limit <= 0 {
            measure(selection.candidates(view, &range), request)
        } else {
            measure(selection.sorted(view, &range, wait)?.into_iter(), request)
        };
        let required_revision = selection.required_revision();
        let parts = vec![Part::Pairs(Box::new(Self { selection, field, count: summary.pairs }))];
        Ok((MessagePlan { parts, size_bytes, required_revision }, summary))
    }

    /// Appends pairs to `piece` until it is full, and advances `at`. Returns true once the last
    /// pair is appended.
    pub(super) fn read(
        &self,
        view: &View,
        at: &mut Position,
        piece: &mut Vec<u8>,
        wait: MayWait,
    ) -> Result<bool, Damage> {
        let start_key = at.next_key.as_ref().unwrap_or(&self.selection.request.key);
        let range = self.selection.range_from(start_key);
        let pairs_left = self.count - at.done;
        let slots = if self.selection.is_in_key_order() {
            let remaining = self.selection.candidates(view, &range).take(pairs_left);
            let slots = self.take_until_full(piece, remaining);
            at.next_key = slots.last().copied().map(key_after);
            slots
        } else {
            // `at.sorted` caches one window of the sorted result. If all pairs of that window are
            // sent, drop it, and compute the next window.
            at.sorted.take_if(|(first, revisions)| *first + revisions.len() == at.done);
            let (first, revisions) = match &mut at.sorted {
                Some(window) => window,
                None => at.sorted.insert((at.done, self.sort(view, at.done, wait)?)),
            };
            let unsent = &revisions[at.done - *first..];
            let remaining = unsent.iter().filter_map(|revision| view.slot(*revision));
            self.take_until_full(piece, remaining)
        };
        assert!(!slots.is_empty() || pairs_left == 0, "the view has all pairs of the plan");
        at.done += slots.len();
        let mut found: Vec<Found<'_>> = slots.into_iter().map(Found::from).collect();
        if !self.selection.request.keys_only {
            read_values(&mut found, wait)?;
        }
        for Found { record, .. } in found {
            prost::encoding::message::encode(self.field, &record.into_key_value(), piece);
        }
        Ok(at.done == self.count)
    }

    /// Sorts the whole range, and returns one window of the result: the revisions of the pairs from
    /// index `first` on.
    fn sort(&self, view: &View, first: usize, wait: MayWait) -> Result<Arc<[Revision]>, Damage> {
        let range = self.selection.range_from(&self.selection.request.key);
        let sorted = self.selection.sorted(view, &range, wait)?;
        let window_len = self.count.div_ceil(SORTS_MAX).max(SORTED_PAIRS_MIN);
        let window = sorted[first..self.count].iter().take(window_len);
        Ok(window.map(|(block, slot)| block.revision(*slot)).collect())
    }

    /// Takes as many pairs from `slots` as are needed to fill `piece`, and reserves capacity for
    /// them in `piece`.
    fn take_until_full<'a>(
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

/// Returns the total encoded size of the key-value pairs at `slots`, and a summary of them. Ignores
/// the pairs beyond the request's limit.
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
    let next_key = last.map(key_after).unwrap_or_default();
    (bytes, RangeSummary { pairs, more, next_key })
}

/// The smallest possible key after the record's key: the same key with a zero byte appended.
fn key_after((block, slot): Slot<'_>) -> Bytes {
    [block.key(slot), b"\0"].concat().into()
}
