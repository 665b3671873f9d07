//! Encodes the key-value pairs of a range piece by piece, as a part of a [`MessagePlan`].

use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::RangeRequest;

use super::{MessagePlan, PIECE_BYTES, Part, Position};
use crate::Revision;
use crate::auth::Access;
use crate::block_file::MayWait;
use crate::damage::Damage;
use crate::mvcc::allowance::Selection;
use crate::mvcc::block::Slot;
use crate::mvcc::pair::{Pair, begin_field, field_bytes};
use crate::mvcc::reader::ReadError;
use crate::mvcc::value_reads::{WantedValue, scan_values};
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

/// A pair to send.
#[derive(Clone, Copy, Debug)]
struct Item<'a> {
    pair: Pair<'a>,
    /// Where the value is; `None` if only keys are sent.
    value: Option<Slot<'a>>,
}

impl<'a> Item<'a> {
    fn new(view: &'a View, pair: Pair<'a>, request: &RangeRequest) -> Self {
        let locate = || pair.at.unwrap_or_else(|| view.slot_of(pair.entry.revision));
        Self { pair, value: (!request.keys_only).then(locate) }
    }

    fn at(view: &'a View, revision: Revision, request: &RangeRequest) -> Self {
        Self::new(view, view.slot_of(revision).into(), request)
    }

    fn value_bytes(&self) -> usize {
        self.value.map_or(0, |(block, slot)| block.value_bytes(slot))
    }

    /// Size of the pair as a protobuf field.
    fn size_bytes(&self) -> usize {
        field_bytes(self.pair.encoded_bytes(self.value_bytes()))
    }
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
            let pairs = selection.candidates(view, &range);
            measure(pairs.map(|pair| Item::new(view, pair, request)), request)
        } else {
            let sorted = selection.sorted(view, wait)?;
            measure(sorted.into_iter().map(|revision| Item::at(view, revision, request)), request)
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
        let request = &self.selection.request;
        let start_key = at.next_key.as_ref().unwrap_or(&request.key);
        let range = self.selection.range_from(start_key);
        let pairs_left = self.count - at.done;
        let items = if self.selection.is_in_key_order() {
            let remaining = self.selection.candidates(view, &range).take(pairs_left);
            let items =
                take_until_full(piece, remaining.map(|pair| Item::new(view, pair, request)));
            at.next_key = items.last().copied().map(key_after);
            items
        } else {
            // `at.sorted` caches one window of the sorted result. If all pairs of that window are
            // sent, drop it, and compute the next window.
            at.sorted.take_if(|(first, revisions)| *first + revisions.len() == at.done);
            let (first, revisions) = match &mut at.sorted {
                Some(window) => window,
                None => at.sorted.insert((at.done, self.sort(view, at.done, wait)?)),
            };
            let unsent = &revisions[at.done - *first..];
            take_until_full(piece, unsent.iter().map(|revision| Item::at(view, *revision, request)))
        };
        assert!(!items.is_empty() || pairs_left == 0, "the view has all pairs of the plan");
        at.done += items.len();
        self.encode(&items, piece, wait)?;
        Ok(at.done == self.count)
    }

    /// Appends `items` to `piece`. Values in block files first get a gap in `piece`, and are then
    /// read block by block.
    fn encode(&self, items: &[Item<'_>], piece: &mut Vec<u8>, wait: MayWait) -> Result<(), Damage> {
        // A single large value is often read again, so it goes through the cache.
        let is_list = self.count > 1;
        let mut gaps = Vec::new();
        for item in items {
            let value_bytes = item.value_bytes();
            begin_field(self.field, item.pair.encoded_bytes(value_bytes), piece);
            item.pair.encode_head(value_bytes, piece);
            if let Some((block, slot)) = item.value
                && value_bytes > 0
            {
                if is_list && block.place().is_some() {
                    gaps.push(WantedValue { at: (block, slot), target: piece.len() });
                    piece.resize(piece.len() + value_bytes, 0);
                } else {
                    piece.extend_from_slice(&block.value(slot, wait)?);
                }
            }
            item.pair.encode_tail(piece);
        }
        scan_values(&mut gaps, wait, |offset, value| {
            piece[offset..offset + value.len()].copy_from_slice(value);
        })
    }

    /// Sorts the whole range, and returns one window of the result: the revisions of the pairs from
    /// index `first` on.
    fn sort(&self, view: &View, first: usize, wait: MayWait) -> Result<Arc<[Revision]>, Damage> {
        let sorted = self.selection.sorted(view, wait)?;
        let window_len = self.count.div_ceil(SORTS_MAX).max(SORTED_PAIRS_MIN);
        Ok(sorted[first..self.count].iter().take(window_len).copied().collect())
    }
}

/// Takes as many `items` as are needed to fill `piece`, and reserves capacity for them in `piece`.
fn take_until_full<'a>(
    piece: &mut Vec<u8>,
    mut items: impl Iterator<Item = Item<'a>>,
) -> Vec<Item<'a>> {
    /// Capacity for the response's small fields that follow the last pair, such as `count`.
    const SPARE_BYTES: usize = 32;
    let mut taken = Vec::new();
    let mut bytes = 0;
    while piece.len() + bytes < PIECE_BYTES
        && let Some(item) = items.next()
    {
        bytes += item.size_bytes();
        taken.push(item);
    }
    piece.reserve(bytes + SPARE_BYTES);
    taken
}

/// Returns the total encoded size of `items`, and a summary of them. Ignores the items beyond the
/// request's limit.
fn measure<'a>(
    mut items: impl Iterator<Item = Item<'a>>,
    request: &RangeRequest,
) -> (u64, RangeSummary) {
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let mut bytes = 0;
    let mut pairs = 0;
    let mut last = None;
    for item in items.by_ref().take(limit.unwrap_or(usize::MAX)) {
        bytes += item.size_bytes() as u64;
        pairs += 1;
        last = Some(item);
    }
    let more = limit == Some(pairs) && items.next().is_some();
    let next_key = last.map(key_after).unwrap_or_default();
    (bytes, RangeSummary { pairs, more, next_key })
}

/// The smallest possible key after the item's key: the same key with a zero byte appended.
fn key_after(item: Item<'_>) -> Bytes {
    [item.pair.key, b"\0"].concat().into()
}
