//! The changes of a key range since a revision, for watchers that catch up, in bounded pieces.
//!
//! There are two ways to find the changes. *Backward*: start at each key's newest change in the
//! index, and follow the records' links to the previous change. The cost depends only on the
//! changes of the range. *Forward*: scan the log from the first revision on. The cost depends on
//! all changes, but is small for each. Backward is tried first, and abandoned as soon as it finds
//! too many changes.

use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use super::log::{BLOCKS_AHEAD, LogBlock};
use super::record::Record;
use super::view::View;
use crate::block_file::WaitPolicy;
use crate::{KeyRange, Revision};

/// Most changes that are read backward.
const BACKWARD_MAX: usize = 1024;

/// This many changes are always tried backward: a single revision may have any number of records.
const BACKWARD_MIN: usize = 8;

/// When a block without keys of the range is skipped, this many of its records count as one scanned
/// record.
const SKIPPED_RECORDS_PER_SCAN: usize = 16;

/// Reading one change backward costs about as much as scanning this many records forward.
const BACKWARD_COST: usize = 8;

/// Changes read backward between two estimates of the total.
const ESTIMATE_INTERVAL: usize = 64;

/// A piece of the changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The changes of the range, in order. A revision is never split between pieces.
    pub records: Vec<Record>,
    /// The revision at which the next piece begins. After the last piece, the newest revision plus
    /// one.
    pub next: i64,
}

/// Limits of one piece. A piece holds at least one whole revision, unless that revision exceeds
/// `revision_bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PieceLimits {
    /// Most records to scan, in the range or not. This limits the time.
    pub records: usize,
    /// Most bytes of keys and values to return. This limits the memory.
    pub bytes: usize,
    /// Most memory for the changes of one revision. The piece ends before a larger revision, even
    /// if that leaves the piece empty.
    pub revision_bytes: usize,
}

impl View {
    /// The changes of `range` from revision `from` on, up to `limits`. `from` must not be below
    /// the compact revision.
    ///
    /// # Errors
    /// When a value must be read from the disk and `wait` does not permit that.
    pub fn changes<W: WaitPolicy>(
        &self,
        range: &KeyRange,
        from: i64,
        limits: PieceLimits,
        wait: W,
    ) -> Result<Changes, W::Miss> {
        if from > self.revision {
            return Ok(Changes { records: Vec::new(), next: from });
        }
        let left = self.count_records(from, BACKWARD_MAX * BACKWARD_COST);
        // Low enough that an abandoned attempt costs little compared to the forward scan.
        let max = BACKWARD_MAX.min(left / BACKWARD_COST + BACKWARD_MIN).min(limits.records / 4);
        match self.backward(range, from, max) {
            Some(records) => self.first_piece(records, limits, wait),
            None => self.forward(range, from, limits, wait),
        }
    }

    /// The number of records from revision `from` on. Stops counting at `enough`.
    fn count_records(&self, from: i64, enough: usize) -> usize {
        let from = Revision::start_of(from);
        let mut count = 0;
        for LogBlock { block, .. } in self.log.blocks_from(from) {
            let first_slot = if count == 0 { block.lower_bound(from) } else { 0 };
            count += block.len() - first_slot;
            if count >= enough {
                break;
            }
        }
        count
    }

    /// The revision of the first change of `range` from `from` on that `is_wanted` accepts, or the
    /// newest revision plus one if there is no such change. Gives up after about `records_max`
    /// records, and then returns the revision that the scan has reached. Reads no values. `from`
    /// must not be below the compact revision.
    pub fn next_change(
        &self,
        range: &KeyRange,
        from: i64,
        records_max: usize,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> i64 {
        let end = from.max(self.revision + 1);

        // The index lacks the keys that were deleted at the compact revision.
        if from > self.compact_revision
            && self.index.changed_since(range, from, 0).is_some_and(|heads| heads.is_empty())
        {
            return end;
        }
        let from = Revision::start_of(from);
        let mut scanned = 0;
        for LogBlock { block, .. } in self.log.blocks_from(from) {
            if scanned >= records_max {
                return block.first().max(from).main;
            }
            if !block.may_have_keys_in(range) {
                scanned += 1 + block.len() / SKIPPED_RECORDS_PER_SCAN;
                continue;
            }
            for slot in block.lower_bound(from)..block.len() {
                let is_found =
                    range.contains(block.key(slot)) && is_wanted(&block.record_keys(slot));
                if is_found || scanned >= records_max {
                    return block.revision(slot).main;
                }
                scanned += 1;
            }
        }
        end
    }

    /// All changes of `range` from `from` on, without their values; `None` when there are more than
    /// `max` of them, by count or by estimate.
    pub(super) fn backward(&self, range: &KeyRange, from: i64, max: usize) -> Option<Vec<Record>> {
        let first = from.max(self.compact_revision + 1);
        // A deleted key is in the index until its deletion is compacted.
        let mut heads = BinaryHeap::from(self.index.changed_since(range, first, max)?);
        // The number of keys is known, so only their repeated changes are extrapolated.
        let mut records = Vec::new();
        let mut repeats = 0;
        let repeats_max = max.checked_sub(heads.len())?;
        while let Some(mut head) = heads.peek_mut() {
            let is_estimate_due = records.len() % ESTIMATE_INTERVAL == ESTIMATE_INTERVAL - 1;
            if records.len() >= max
                || is_estimate_due && self.will_exceed(repeats_max, repeats, *head, from)
            {
                return None;
            }
            let record = self.log.get_keys(*head)?;
            if record.previous.main >= first {
                *head = record.previous;
                repeats += 1;
            } else {
                PeekMut::pop(head);
            }
            records.push(record);
        }
        records.extend(self.changes_at_compact_revision(range, from).into_iter().rev());
        records.reverse();
        Some(records)
    }

    /// Whether there are probably more than `max` changes since `from`. Extrapolates from the
    /// `found` changes between `head` and the newest revision.
    fn will_exceed(&self, max: usize, found: usize, head: Revision, from: i64) -> bool {
        let read = self.revision - head.main + 1;
        let all = self.revision - from + 1;
        found as i128 * i128::from(all) > max as i128 * i128::from(read)
    }

    /// The changes of `range` at the compact revision, if `from` is not above it. They are read
    /// from the log, because no index entry or link leads to a key deleted there.
    fn changes_at_compact_revision(&self, range: &KeyRange, from: i64) -> Vec<Record> {
        if from > self.compact_revision {
            return Vec::new();
        }
        let start = Revision::start_of(from);
        let end = Revision::end_of(self.compact_revision);
        let mut records = Vec::new();
        for LogBlock { block, .. } in self.log.blocks_from(start) {
            if block.first().main > self.compact_revision {
                break;
            }
            if !block.may_have_keys_in(range) {
                continue;
            }
            for slot in block.lower_bound(start)..block.lower_bound(end) {
                if range.contains(block.key(slot)) {
                    records.push(block.record_keys(slot));
                }
            }
        }
        records
    }

    /// Builds the first piece from `records`, and reads its values. `records` are all changes of a
    /// range, without values.
    fn first_piece<W: WaitPolicy>(
        &self,
        records: Vec<Record>,
        limits: PieceLimits,
        wait: W,
    ) -> Result<Changes, W::Miss> {
        let mut piece = PieceBuilder::new(limits);
        for record in records {
            let main = record.revision.main;
            if !piece.scan(main) {
                return Ok(piece.finish(main));
            }
            let value = self.log.get(record.revision, wait)?.map(|found| found.value);
            if !piece.add(Record { value: value.unwrap_or_default(), ..record }) {
                return Ok(piece.finish(main));
            }
        }
        Ok(piece.finish(self.revision + 1))
    }

    /// Builds a piece by scanning the log from revision `from` on.
    pub(super) fn forward<W: WaitPolicy>(
        &self,
        range: &KeyRange,
        from: i64,
        limits: PieceLimits,
        wait: W,
    ) -> Result<Changes, W::Miss> {
        let from = Revision::start_of(from);
        let mut piece = PieceBuilder::new(limits);
        let mut later_blocks = self.log.blocks_from(from).skip(BLOCKS_AHEAD);
        for LogBlock { block, .. } in self.log.blocks_from(from) {
            let later = later_blocks.next();
            if !block.may_have_keys_in(range) {
                let main = block.first().max(from).main;
                if !piece.scan(main) {
                    return Ok(piece.finish(main));
                }
                piece.scanned += block.len() / SKIPPED_RECORDS_PER_SCAN;
                continue;
            }
            let slots = block.lower_bound(from)..block.len();
            let wanted: Vec<usize> =
                slots.clone().filter(|slot| range.contains(block.key(*slot))).collect();
            if let Some(later) = later
                && wait.may_wait()
                && wanted.len() * 2 > slots.len()
            {
                later.block.read_ahead();
            }
            let mut values = block.values_at(&wanted, wait)?.into_iter();
            let mut wanted = wanted.into_iter().peekable();
            for slot in slots {
                let main = block.revision(slot).main;
                if !piece.scan(main) {
                    return Ok(piece.finish(main));
                }
                if wanted.next_if_eq(&slot).is_some()
                    && let Some(value) = values.next()
                    && !piece.add(Record { value, ..block.record_keys(slot) })
                {
                    return Ok(piece.finish(main));
                }
            }
        }
        Ok(piece.finish(self.revision + 1))
    }
}

struct PieceBuilder {
    limits: PieceLimits,
    records: Vec<Record>,
    /// Number of records scanned.
    scanned: usize,
    bytes: usize,
    /// The current revision.
    main: i64,
    /// Number of `records` that belong to earlier revisions.
    complete: usize,
}

impl PieceBuilder {
    fn new(limits: PieceLimits) -> Self {
        Self { limits, records: Vec::new(), scanned: 0, bytes: 0, main: 0, complete: 0 }
    }

    /// Counts a scanned record of revision `main`. Returns false when the piece is full, so that
    /// this revision belongs to the next piece.
    fn scan(&mut self, main: i64) -> bool {
        if main != self.main {
            let full = self.scanned >= self.limits.records || self.bytes >= self.limits.bytes;
            if full && self.scanned > 0 {
                return false;
            }
            self.main = main;
            self.complete = self.records.len();
        }
        self.scanned += 1;
        true
    }

    /// Adds a record of the current revision. Returns false when the piece became too large: then
    /// the whole revision is removed and belongs to the next piece.
    fn add(&mut self, record: Record) -> bool {
        self.bytes += record.key.len() + record.value.len();
        let memory_bytes = self.bytes + (self.records.len() - self.complete) * size_of::<Record>();
        let is_piece_too_large = self.bytes > self.limits.bytes && self.complete > 0;
        if is_piece_too_large || memory_bytes > self.limits.revision_bytes {
            self.records.truncate(self.complete);
            return false;
        }
        self.records.push(record);
        true
    }

    fn finish(self, next: i64) -> Changes {
        Changes { records: self.records, next }
    }
}
