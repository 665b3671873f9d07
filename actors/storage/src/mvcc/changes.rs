//! Reads the changes of a key range since a given revision, for watchers that are catching up. The
//! changes are returned in *pieces* of limited size.
//!
//! There are two ways to find the changes. The *backward* search starts at each key's newest change
//! in the index, and follows each record's link to the key's previous change. Its cost depends only
//! on the number of changes in the range. The *forward* scan reads the revision log from the given
//! revision on. It visits the changes of all keys, but each visit is cheap. The backward search is
//! tried first, and is abandoned as soon as it finds too many changes.

use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use super::log::{BLOCKS_AHEAD, LogBlock};
use super::record::Record;
use super::view::View;
use crate::block_file::WaitPolicy;
use crate::{KeyRange, Revision};

/// The backward search, which follows the history of each changed key, gives up if the range has
/// more changes than this.
const BACKWARD_MAX: usize = 1024;

/// The backward search may read this many changes even if the history to search is very short. The
/// limit grows with the length of that history.
const BACKWARD_MIN: usize = 8;

/// A scan of the log skips blocks that have no key in the range. Skipping is cheap, so this many
/// skipped records count as one record against the limit of scanned records.
const SKIPPED_RECORDS_PER_SCAN: usize = 16;

/// Reading one change backward costs about as much as scanning this many records forward.
const BACKWARD_COST: usize = 8;

/// Number of changes that the backward search reads between two estimates of the total number of
/// changes. The estimates let it give up early.
const ESTIMATE_INTERVAL: usize = 64;

/// The result of one call of [`View::changes`]: a *piece* (a size-limited part) of the history of a
/// key range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The changes of the range, in order. All changes of one revision are returned together.
    pub records: Vec<Record>,
    /// The revision from which to continue reading. If all changes have been read, this is the
    /// store's newest revision plus one.
    pub next: i64,
}

/// Limits for the result of one call of [`View::changes`], which is called a *piece*. A piece holds
/// at least one whole revision, unless that revision exceeds `revision_bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PieceLimits {
    /// Maximum number of records to scan, whether or not their keys are in the range. This limits
    /// the duration of one read.
    pub records: usize,
    /// Maximum total size of the returned keys and values. This limits the memory of one read.
    pub bytes: usize,
    /// Maximum memory for the changes of a single revision. If a revision needs more, the read
    /// stops before that revision, even if it then returns no changes.
    pub revision_bytes: usize,
}

impl View {
    /// Returns the oldest changes in `range` at or after revision `from`, as many as fit into
    /// `limits`. `from` must not be below [`View::intact_revision`].
    ///
    /// # Errors
    /// When a value is damaged, or on the disk and `wait` does not permit a read.
    pub fn changes<W: WaitPolicy>(
        &self,
        range: &KeyRange,
        from: i64,
        limits: PieceLimits,
        wait: W,
    ) -> Result<Changes, W::Error> {
        if from > self.revision {
            return Ok(Changes { records: Vec::new(), next: from });
        }
        let records_to_scan = self.count_records(from, BACKWARD_MAX * BACKWARD_COST);
        // Try the backward search first, and scan forward if it gives up. Limit the backward
        // search, so that giving up wastes little time compared to the forward scan.
        let worthwhile_changes = records_to_scan / BACKWARD_COST + BACKWARD_MIN;
        let changes_max = BACKWARD_MAX.min(worthwhile_changes).min(limits.records / 4);
        match self.backward(range, from, changes_max) {
            Some(records) => self.first_piece(records, limits, wait),
            None => self.forward(range, from, limits, wait),
        }
    }

    /// The number of records from revision `from` on. Stops counting at `enough`.
    fn count_records(&self, from: i64, enough: usize) -> usize {
        let from = Revision::start_of(from);
        let mut count = 0;
        for LogBlock { block, .. } in self.log.blocks_from(from) {
            // Only the first block can have records before `from`.
            let first_slot = if count == 0 { block.lower_bound(from) } else { 0 };
            count += block.len() - first_slot;
            if count >= enough {
                break;
            }
        }
        count
    }

    /// Returns the revision of the first change in `range`, at or after `from`, that `is_wanted`
    /// accepts. If there is no such change, returns the newest revision plus one.
    ///
    /// Gives up after scanning about `records_max` records, and then returns the revision that the
    /// scan has reached. Reads no values. `from` must not be below the compact revision.
    pub fn next_change(
        &self,
        range: &KeyRange,
        from: i64,
        records_max: usize,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> i64 {
        let end = from.max(self.revision + 1);

        // Fast path: ask the index whether any key in the range has changed. This does not work if
        // `from` is the compact revision, because the index lacks the keys that were deleted at
        // that revision.
        if from > self.compact_revision
            && self.index.changed_since(range, from, 0).is_some_and(|changed| changed.is_empty())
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

    /// Finds all changes in `range` at or after `from`, by following the history of each changed
    /// key backward. Returns the records without their values. Returns `None` if it finds more than
    /// `max` changes, or estimates that it would.
    pub(super) fn backward(&self, range: &KeyRange, from: i64, max: usize) -> Option<Vec<Record>> {
        let first = from.max(self.compact_revision + 1);
        // For each changed key, the heap has the newest revision that is not read yet. Deleted keys
        // are included, because a key stays in the index until its deletion is compacted.
        let mut heads = BinaryHeap::from(self.index.changed_since(range, first, max)?);
        let mut records = Vec::new();
        // `repeats` counts the changes of these keys other than each key's newest change. Only
        // their number has to be estimated, because the number of changed keys is known.
        let mut repeats = 0;
        let repeats_max = max.checked_sub(heads.len())?;
        while let Some(mut head) = heads.peek_mut() {
            let is_estimate_due = records.len() % ESTIMATE_INTERVAL == ESTIMATE_INTERVAL - 1;
            if records.len() >= max
                || (is_estimate_due && self.will_exceed(repeats_max, repeats, *head, from))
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

    /// Estimates whether more than `max` changes have happened since revision `from`. `found` is
    /// the number of changes between `head` and the newest revision. The estimate assumes the same
    /// rate of changes between `from` and `head`.
    fn will_exceed(&self, max: usize, found: usize, head: Revision, from: i64) -> bool {
        let revisions_read = self.revision - head.main + 1;
        let revisions_total = self.revision - from + 1;
        // Computes `found / revisions_read > max / revisions_total`, cross-multiplied to avoid the
        // divisions.
        found as i128 * i128::from(revisions_total) > max as i128 * i128::from(revisions_read)
    }

    /// Returns the changes in `range` at exactly the compact revision, or nothing if `from` is
    /// above that revision. The backward search cannot find these changes, because a key that was
    /// deleted at the compact revision is no longer in the index. So they are read from the
    /// revision log.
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

    /// Takes as many of `records` as fit into `limits`, and reads their values. `records` must be
    /// all changes of a range, without values, as [`Self::backward`] returns them.
    fn first_piece<W: WaitPolicy>(
        &self,
        records: Vec<Record>,
        limits: PieceLimits,
        wait: W,
    ) -> Result<Changes, W::Error> {
        let mut piece = PieceBuilder::new(limits);
        for record in records {
            let main = record.revision.main;
            if !piece.count_scanned(main) {
                return Ok(piece.finish(main));
            }
            let value = self.log.get(record.revision, wait)?.map(|found| found.value);
            let value = value.unwrap_or_default();
            if !piece.add(Record { value, ..record }) {
                return Ok(piece.finish(main));
            }
        }
        Ok(piece.finish(self.revision + 1))
    }

    /// Collects the changes in `range` by scanning the log from revision `from` on, until one of
    /// the `limits` is reached.
    pub(super) fn forward<W: WaitPolicy>(
        &self,
        range: &KeyRange,
        from: i64,
        limits: PieceLimits,
        wait: W,
    ) -> Result<Changes, W::Error> {
        let from = Revision::start_of(from);
        let mut piece = PieceBuilder::new(limits);
        // A second iterator, which stays `BLOCKS_AHEAD` blocks ahead of the scan. It yields the
        // blocks to prefetch.
        let mut later_blocks = self.log.blocks_from(from).skip(BLOCKS_AHEAD);
        for LogBlock { block, .. } in self.log.blocks_from(from) {
            let later = later_blocks.next();
            if !block.may_have_keys_in(range) {
                let main = block.first().max(from).main;
                if !piece.count_scanned(main) {
                    return Ok(piece.finish(main));
                }
                piece.scanned += block.len() / SKIPPED_RECORDS_PER_SCAN;
                continue;
            }
            let slots = block.lower_bound(from)..block.len();
            let wanted: Vec<usize> =
                slots.clone().filter(|slot| range.contains(block.key(*slot))).collect();
            // If most records of this block are in the range, later blocks probably match too, so
            // prefetch their values.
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
                if !piece.count_scanned(main) {
                    return Ok(piece.finish(main));
                }
                // If this record is in the range, add it with its value. Stop if it does not fit.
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

/// Collects the records for one [`Changes`] result (a *piece*), and decides when the piece is full.
struct PieceBuilder {
    limits: PieceLimits,
    records: Vec<Record>,
    /// Number of records scanned.
    scanned: usize,
    /// Total size of the keys and values added so far.
    bytes: usize,
    /// The main revision of the records that are being scanned.
    main: i64,
    /// Number of elements at the start of `records` that belong to completely scanned revisions.
    complete: usize,
}

impl PieceBuilder {
    fn new(limits: PieceLimits) -> Self {
        Self { limits, records: Vec::new(), scanned: 0, bytes: 0, main: 0, complete: 0 }
    }

    /// Counts a scanned record of revision `main`. Returns false if `main` starts a new revision
    /// and the piece is full. That revision then belongs to the next piece.
    fn count_scanned(&mut self, main: i64) -> bool {
        if main != self.main {
            let is_full = self.scanned >= self.limits.records || self.bytes >= self.limits.bytes;
            if is_full && self.scanned > 0 {
                return false;
            }
            self.main = main;
            self.complete = self.records.len();
        }
        self.scanned += 1;
        true
    }

    /// Adds a record of the current revision. If the piece would become too large, removes all
    /// records of that revision instead, and returns false. The revision then belongs to the next
    /// piece.
    fn add(&mut self, record: Record) -> bool {
        self.bytes += record.key.len() + record.value.len();
        let records_of_revision = self.records.len() - self.complete;
        let memory_bytes = self.bytes + records_of_revision * size_of::<Record>();
        // The first revision of a result may exceed `limits.bytes`. Otherwise the caller could
        // never get past a large revision.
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
