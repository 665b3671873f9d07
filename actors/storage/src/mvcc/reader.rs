//! Range reads at the newest or an older revision.

use std::borrow::Borrow;

use bytes::Bytes;
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::block::Slot;
use super::index::{Entry, Index};
use super::log::{BLOCKS_AHEAD, RevisionLog};
use super::record::Record;
use super::shortcuts::Shortcuts;
use crate::block_file::WaitPolicy;
use crate::damage::Damage;
use crate::{Error, KeyRange, Revision};

/// The error of a read. `E` is a [`WaitPolicy::Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError<E = Damage> {
    /// The request is refused, and the client gets this error.
    #[error(transparent)]
    Refused(#[from] Error),
    /// A value was not read. If the read may wait, the value is damaged. Otherwise the read needs the
    /// disk, or must copy many values from the page cache: repeat it on a thread that may wait.
    #[error(transparent)]
    Value(E),
}

impl From<Damage> for ReadError {
    fn from(damage: Damage) -> Self {
        Self::Value(damage)
    }
}

/// A read that must not block copies at most this many bytes from block files, even if they are in
/// the page cache.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// A read that touches this many blocks is probably one page of a paginated list. The next page
/// usually needs the neighbouring values, so they are prefetched.
const LIST_BLOCKS_MIN: usize = 4;

/// Maximum number of key-value pairs that a read with a memory limit collects, before filtering and
/// sorting. At this number, the read gives up, and the pairs are instead read while the response is
/// sent.
const CANDIDATES_MAX: usize = 1 << 14;

/// Looking up one key at an old revision costs about as much as scanning this many records of the
/// log.
const CHANGES_PER_LOOKUP: usize = 8;

/// If a range has at most this many keys, counting them at an old revision looks up each key. That
/// is cheaper than scanning all changes since that revision.
const FEW_KEYS: usize = if cfg!(test) { 2 } else { 64 };

/// The parts of the store that a read needs. A transaction reads its own changes from `pending`.
/// For a read of a `View`, `pending` is empty.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<'a> {
    pub(super) index: &'a Index,
    pub(super) log: &'a RevisionLog,
    pub(super) shortcuts: &'a Shortcuts,
    /// The records of the current batch that are not in the log yet, in revision order.
    pub(super) pending: &'a [Record],
    pub(super) revision: i64,
    /// The last change that a read of the newest revision sees.
    pub(super) last_change: Revision,
    pub(super) compact_revision: i64,
    /// Whether an entry is being applied. All later entries then wait for the disk too.
    pub(super) is_for_write: bool,
}

/// A record that a read has found. For a record from the log, `at` is its block and slot, and its
/// value is read later. For a record of the current batch, `at` is `None`, and the value is present
/// already.
pub(super) struct Found<'a> {
    pub(super) record: Record,
    at: Option<Slot<'a>>,
}

impl<'a> From<Slot<'a>> for Found<'a> {
    fn from((block, slot): Slot<'a>) -> Self {
        Self { record: block.record_keys(slot), at: Some((block, slot)) }
    }
}

impl Found<'_> {
    /// Approximate size of the key-value pair in a response.
    fn size_bytes(&self, has_value: bool) -> usize {
        /// An estimate for the pair's revisions, version and lease.
        const NUMBERS_BYTES: usize = 32;
        let value_bytes =
            self.at.map_or(self.record.value.len(), |(block, slot)| block.value_bytes(slot));
        let bytes_without_value = NUMBERS_BYTES + self.record.key.len();
        if has_value { bytes_without_value + value_bytes } else { bytes_without_value }
    }
}

impl<'a> Reader<'a> {
    /// The record at `revision`.
    pub(super) fn record<W: WaitPolicy>(
        &self,
        revision: Revision,
        wait: W,
    ) -> Result<Option<Record>, W::Error> {
        let Some(found) = self.find(revision) else { return Ok(None) };
        match found.at {
            Some(at) => self.read_record(at, wait).map(Some),
            None => Ok(Some(found.record)),
        }
    }

    fn read_record<W: WaitPolicy>(&self, at: Slot<'_>, wait: W) -> Result<Record, W::Error> {
        let (block, slot) = at;
        if self.is_for_write {
            self.log.read_with_prefetch(block, slot, wait)
        } else {
            block.record(slot, wait)
        }
    }

    /// Looks up the record at `revision` in the current batch or in the log. Reads no value from
    /// the disk.
    fn find(&self, revision: Revision) -> Option<Found<'a>> {
        let is_pending = self.pending.first().is_some_and(|first| first.revision <= revision);
        if is_pending {
            let at = self.pending.binary_search_by_key(&revision, |record| record.revision).ok()?;
            return Some(Found { record: self.pending[at].clone(), at: None });
        }
        let (entry, slot) = self.log.find(revision)?;
        Some(Found::from((&*entry.block, slot)))
    }

    /// Given a key's `newest` index entry, returns the revision of the record that was current at
    /// `revision`. Returns `None` if the key did not exist then.
    pub(super) fn find_at(&self, newest: Entry, revision: i64) -> Option<Revision> {
        self.find_upto(newest, Revision::end_of(revision))
    }

    /// Given a key's `newest` index entry, returns the revision of the key's last record at or
    /// before `upto`. Returns `None` if the key did not exist then. Unlike in [`Self::find_at`],
    /// this point can be in the middle of a transaction.
    pub(super) fn find_upto(&self, newest: Entry, upto: Revision) -> Option<Revision> {
        if newest.revision <= upto {
            return newest.is_live().then_some(newest.revision);
        }
        let record = self.walk_back(newest.revision, upto).last()?;
        (record.revision <= upto && !record.is_tombstone()).then_some(record.revision)
    }

    /// Iterates over a key's records from newer to older, starting at revision `newest`. The last
    /// item is the first record found at or before `upto`, or else the oldest record that still
    /// exists. Records in between may be skipped with the help of [`Shortcuts`].
    pub(super) fn walk_back(
        &self,
        newest: Revision,
        upto: Revision,
    ) -> impl Iterator<Item = Record> {
        let record_at = |revision: Revision| self.find(revision).map(|found| found.record);
        std::iter::successors(record_at(newest), move |current| {
            if current.revision <= upto || current.previous == Revision::ZERO {
                return None;
            }
            // In the first step, try to jump to the key's earliest shortcut after `upto`.
            let is_first_step = current.revision == newest;
            if is_first_step && current.previous > upto {
                let shortcuts = self.shortcuts.after(&current.key, upto);
                let older = shortcuts.take_while(|revision| *revision < newest);
                // Shortcuts are stored by the hash of the key, so some may belong to other keys.
                let shortcut = older.filter_map(record_at).find(|found| found.key == current.key);
                if shortcut.is_some() {
                    return shortcut;
                }
            }
            record_at(current.previous)
        })
    }

    /// Checks that `revision` can be read.
    ///
    /// # Errors
    /// [`Error::FutureRevision`] or [`Error::Compacted`].
    pub(super) fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }
        if revision > 0 && revision < self.compact_revision {
            return Err(Error::Compacted);
        }
        Ok(())
    }

    /// Checks that a range request inside a transaction can read `revision`. Unlike
    /// [`Self::check_revision`], this also refuses a negative revision that is below the compact
    /// revision, as etcd does.
    pub(super) fn check_revision_in_txn(&self, revision: i64) -> Result<(), Error> {
        if revision != 0 && revision < self.compact_revision {
            return Err(Error::Compacted);
        }
        self.check_revision(revision)
    }

    /// The revision of the newest change that `request` may see.
    pub(super) fn last_visible(&self, request: &RangeRequest) -> Revision {
        if self.is_newest(request.revision) {
            self.last_change
        } else {
            Revision::end_of(request.revision)
        }
    }

    /// Serves a range request within a memory limit. Subtracts the size of the returned pairs from
    /// `left_bytes`, or returns `None` if the pairs do not fit. A `left_bytes` of `usize::MAX`
    /// stands for no limit.
    ///
    /// As in etcd, `count` covers the whole range, and the pairs are filtered, then sorted, then
    /// cut to the request's limit.
    ///
    /// # Errors
    /// [`Error::FutureRevision`] or [`Error::Compacted`].
    pub(super) fn range_within<W: WaitPolicy>(
        &self,
        request: &RangeRequest,
        left_bytes: &mut usize,
        wait: W,
    ) -> Result<Option<RangeResponse>, ReadError<W::Error>> {
        let Some(mut response) = self.page(request, left_bytes, wait)? else { return Ok(None) };
        let has_whole_range = request.limit <= 0 && !request.count_only && !has_filters(request);
        response.count = if has_whole_range {
            to_i64_saturating(response.kvs.len() as u64)
        } else {
            self.count(&KeyRange::new(&request.key, &request.range_end), request.revision)
        };
        Ok(Some(response))
    }

    /// Reads the key-value pairs of a range request, and subtracts their size from `left_bytes`.
    /// Returns `None` if they do not fit. Leaves the response's `count` at 0.
    fn page<W: WaitPolicy>(
        &self,
        request: &RangeRequest,
        left_bytes: &mut usize,
        wait: W,
    ) -> Result<Option<RangeResponse>, ReadError<W::Error>> {
        self.check_revision(request.revision)?;
        if request.count_only {
            return Ok(Some(RangeResponse::default()));
        }
        let is_limited = *left_bytes < usize::MAX;
        // Give up at this number of pairs. Each pair takes at least one byte, so more than
        // `left_bytes` pairs cannot fit.
        let too_many = if is_limited { CANDIDATES_MAX.min(*left_bytes + 1) } else { usize::MAX };
        let range = KeyRange::new(&request.key, &request.range_end);
        let pairs_max = candidates_max(request).min(too_many);
        let mut found = self.find_all(&range, request.revision, pairs_max);
        if found.len() == too_many {
            return Ok(None);
        }
        found.retain(|found| passes_filters(request, || &found.record));
        let size_bytes = |found: &[Found<'_>], has_values: bool| -> usize {
            found.iter().map(|found| found.size_bytes(has_values)).sum()
        };
        let sorts_by_value = request.sort_target == SortTarget::Value as i32;
        if sorts_by_value {
            if size_bytes(&found, true) > *left_bytes {
                return Ok(None);
            }
            read_values(&mut found, wait).map_err(ReadError::Value)?;
        }
        sort(&mut found, request);
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let more = limit > 0 && found.len() > limit;
        if more {
            found.truncate(limit);
        }
        if is_limited {
            let response_bytes = size_bytes(&found, !request.keys_only);
            let Some(left) = left_bytes.checked_sub(response_bytes) else { return Ok(None) };
            *left_bytes = left;
        }
        if request.keys_only {
            // Clear the values that are already present: in records of the current batch, and in
            // records that were sorted by value.
            for found in &mut found {
                found.record.value = Bytes::new();
            }
        } else if let [Found { record, at: Some(at) }] = &mut found[..]
            && self.is_for_write
        {
            *record = self.read_record(*at, wait).map_err(ReadError::Value)?;
        } else if !sorts_by_value {
            read_values(&mut found, wait).map_err(ReadError::Value)?;
        }
        let kvs = found.into_iter().map(|found| found.record.into_key_value()).collect();
        Ok(Some(RangeResponse { header: None, kvs, more, count: 0 }))
    }

    /// Number of keys in `range` at `revision`. Costs O(log n) at the newest revision. For an older
    /// revision, it either scans the changes since that revision or looks up each key of the range,
    /// whichever is cheaper.
    pub(super) fn count(&self, range: &KeyRange, revision: i64) -> i64 {
        let current_count = to_i64_saturating(self.index.count(range));
        if self.is_newest(revision) {
            return current_count;
        }
        let has_more_keys_than = |max: usize| self.index.iter_range(range).nth(max).is_some();
        let count_changes = || {
            let blocks = self.log.blocks_from(Revision::start_of(revision + 1));
            self.pending.len() + blocks.map(|entry| entry.block.len()).sum::<usize>()
        };
        let is_scan_cheaper = has_more_keys_than(FEW_KEYS)
            && has_more_keys_than(count_changes() / CHANGES_PER_LOOKUP);
        if is_scan_cheaper {
            return current_count - self.growth_since(range, revision);
        }
        let entries = self.index.iter_range(range);
        let existing = entries.filter(|(_, entry)| self.has_existed(*entry, revision)).count();
        to_i64_saturating(existing as u64)
    }

    /// Whether a key existed at `revision`, given its newest entry.
    fn has_existed(&self, newest: Entry, revision: i64) -> bool {
        let upto = Revision::end_of(revision);
        if newest.revision <= upto {
            return newest.is_live();
        }
        // The key existed at `revision` if any visited put has a create revision at or before
        // `revision`. Often one of the newest puts shows this, which ends the search early.
        let proves_existence =
            |record: Record| !record.is_tombstone() && record.create_revision <= revision;
        self.walk_back(newest.revision, upto).any(proves_existence)
    }

    /// Number of keys created in `range` after `revision`, minus the number of keys deleted.
    fn growth_since(&self, range: &KeyRange, revision: i64) -> i64 {
        let from = Revision::start_of(revision + 1);
        let pending = self.pending.iter().filter(|record| record.revision >= from).cloned();
        self.log
            .keys_from(from)
            .chain(pending)
            .filter(|record| range.contains(&record.key))
            .map(|record| {
                let is_creation = record.version == 1;
                i64::from(is_creation) - i64::from(record.is_tombstone())
            })
            .sum()
    }

    /// The first `max` pairs of `range` at `revision`, in key order.
    fn find_all(&self, range: &KeyRange, revision: i64, max: usize) -> Vec<Found<'a>> {
        if let KeyRange::Single(key) = range {
            let entry = self.index.get(key);
            let found = entry.and_then(|entry| self.find_pair(entry, revision));
            return found.into_iter().collect();
        }
        if self.is_newest(revision) {
            let live = self.index.iter_live(range).take(max);
            return live.filter_map(|(_, entry)| self.find_pair(entry, revision)).collect();
        }
        let entries = self.index.iter_range(range);
        let found = entries.filter_map(|(_, entry)| self.find_pair(entry, revision));
        found.take(max).collect()
    }

    /// Given a key's newest index `entry`, finds the key's record at `revision`; `None` if the key
    /// did not exist then.
    fn find_pair(&self, entry: Entry, revision: i64) -> Option<Found<'a>> {
        if !self.is_newest(revision) {
            let record_revision = self.find_at(entry, revision)?;
            return self.find(record_revision);
        }
        if entry.is_live() { self.find(entry.revision) } else { None }
    }

    /// Whether a request's `revision` refers to the newest revision. As in etcd, 0 and negative
    /// numbers stand for the newest revision.
    fn is_newest(&self, revision: i64) -> bool {
        revision <= 0 || revision == self.revision
    }
}

/// Reads the values of the found records, block by block.
pub(super) fn read_values<W: WaitPolicy>(found: &mut [Found<'_>], wait: W) -> Result<(), W::Error> {
    // A read that must not block refuses to copy many bytes from block files.
    if let Err(miss) = wait.permission()
        && saved_bytes(found) > COPIED_BYTES_MAX
    {
        return Err(miss);
    }
    // Fast path for a single record.
    if let [Found { record, at: Some((block, slot)) }] = found {
        record.value = block.value(*slot, wait)?;
        return Ok(());
    }
    // `order` lists the positions in `found` that still lack their value. Sorting them by revision
    // makes the records of each block adjacent.
    let mut order: Vec<usize> = (0..found.len()).filter(|n| found[*n].at.is_some()).collect();
    order.sort_by_key(|n| found[*n].record.revision);
    let block_of = |n: usize| found[n].at.map(|(block, _)| std::ptr::from_ref(block));
    // Each group has the positions of the records of one block.
    let groups: Vec<&[usize]> = order.chunk_by(|a, b| block_of(*a) == block_of(*b)).collect();
    let mut slots = Vec::new();
    for (number, group) in groups.iter().enumerate() {
        let Some((block, _)) = found[group[0]].at else { continue };
        // Prefetch a later block, if more than one of its values is needed.
        if wait.may_wait()
            && let Some(later_group) = groups.get(number + BLOCKS_AHEAD)
            && let Some((later_block, _)) = found[later_group[0]].at
            && later_group.len() > 1
        {
            later_block.read_ahead();
        }
        // This is probably one page of a list, so prefetch the values for the next page.
        if wait.may_wait() && groups.len() >= LIST_BLOCKS_MIN {
            block.read_surroundings();
        }
        // Read all wanted values of this block with one call.
        slots.clear();
        slots.extend(group.iter().filter_map(|n| found[*n].at.map(|(_, slot)| slot)));
        for (n, value) in group.iter().zip(block.values_at(&slots, wait)?) {
            found[*n].record.value = value;
        }
    }
    Ok(())
}

/// Total size of the records in `found` whose values are stored in block files.
fn saved_bytes(found: &[Found<'_>]) -> usize {
    let slots = found.iter().filter_map(|found| found.at);
    let saved = slots.filter(|(block, _)| block.place().is_some());
    saved.map(|(block, slot)| block.record_bytes(slot)).sum()
}

/// Maximum number of pairs to collect for a request. Normally this is the limit plus one, because
/// the extra pair shows whether there are `more`. With filters, or in another order than that of
/// the keys, all pairs are needed before the limit can be applied.
pub(super) fn candidates_max(request: &RangeRequest) -> usize {
    let needs_all = !is_in_key_order(request) || has_filters(request);
    match usize::try_from(request.limit) {
        Ok(limit) if limit > 0 && !needs_all => limit.saturating_add(1),
        _ => usize::MAX,
    }
}

/// Whether the request asks for ascending keys, which is the order of the index.
pub(super) fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Whether a record passes the request's filters on the mod revision and the create revision. Calls
/// `record` to get the record only if the request has such filters.
pub(super) fn passes_filters<R: Borrow<Record>>(
    request: &RangeRequest,
    record: impl FnOnce() -> R,
) -> bool {
    if !has_filters(request) {
        return true;
    }
    // A bound of 0 means that the filter is not set.
    let is_at_most = |bound: i64, value: i64| bound == 0 || value <= bound;
    let is_at_least = |bound: i64, value: i64| bound == 0 || value >= bound;
    let &Record { revision, create_revision, .. } = record().borrow();
    is_at_most(request.max_mod_revision, revision.main)
        && is_at_least(request.min_mod_revision, revision.main)
        && is_at_most(request.max_create_revision, create_revision)
        && is_at_least(request.min_create_revision, create_revision)
}

/// Sorts as the request asks. Ties stay in key order.
fn sort(found: &mut [Found<'_>], request: &RangeRequest) {
    if is_in_key_order(request) {
        return;
    }
    let target = request.sort_target();
    let descends = request.sort_order() == SortOrder::Descend;
    let compare = |a: &Record, b: &Record| match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.revision.main.cmp(&b.revision.main),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    found.sort_by(|a, b| {
        if descends { compare(&b.record, &a.record) } else { compare(&a.record, &b.record) }
    });
}

/// Converts a count to `i64`, which etcd's responses use for counts.
fn to_i64_saturating(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
