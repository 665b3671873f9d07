//! Range reads at the newest or an older revision.

use std::cmp::Ordering;

use bytes::Bytes;
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use castd_proto::mvccpb::KeyValue;

use super::block::Slot;
use super::index::{Entry, Index};
use super::log::{LogBlock, RevisionLog};
use super::pair::Pair;
use super::record::{Fields, Record};
use super::shortcuts::Shortcuts;
use super::value_reads::{WantedValue, read_values};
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

/// Where a record is.
#[derive(Clone, Copy, Debug)]
enum Location<'a> {
    Log(Slot<'a>),
    Batch(&'a Record),
}

impl<'a> Location<'a> {
    fn slot(self) -> Option<Slot<'a>> {
        match self {
            Self::Log(slot) => Some(slot),
            Self::Batch(_) => None,
        }
    }

    fn fields(self) -> Fields {
        match self {
            Self::Log((block, slot)) => block.keys().fields(slot),
            Self::Batch(record) => Fields::of(record),
        }
    }

    fn key(self) -> &'a [u8] {
        match self {
            Self::Log((block, slot)) => block.key(slot),
            Self::Batch(record) => &record.key,
        }
    }

    fn value_bytes(self) -> usize {
        match self {
            Self::Log((block, slot)) => block.value_bytes(slot),
            Self::Batch(record) => record.value.len(),
        }
    }
}

impl<'a> Reader<'a> {
    /// The record at `revision`.
    pub(super) fn record<W: WaitPolicy>(
        &self,
        revision: Revision,
        wait: W,
    ) -> Result<Option<Record>, W::Error> {
        match self.locate(revision) {
            Some(Location::Log(at)) => self.read_record(at, wait).map(Some),
            Some(Location::Batch(record)) => Ok(Some(record.clone())),
            None => Ok(None),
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

    /// Looks up the record at `revision` in the current batch or in the log.
    fn locate(&self, revision: Revision) -> Option<Location<'a>> {
        let is_pending = self.pending.first().is_some_and(|first| first.revision <= revision);
        if is_pending {
            let at = self.pending.binary_search_by_key(&revision, |record| record.revision).ok()?;
            return Some(Location::Batch(&self.pending[at]));
        }
        let (entry, slot) = self.log.find(revision)?;
        Some(Location::Log((&entry.block, slot)))
    }

    /// Given a key's `newest` index entry, returns the revision of the record that was current at
    /// `revision`. Returns `None` if the key did not exist then.
    pub(super) fn find_at(&self, newest: Entry, revision: i64) -> Option<Revision> {
        self.entry_upto(newest, Revision::end_of(revision)).map(|(entry, _)| entry.revision)
    }

    /// Given a key's `newest` index entry, returns the key's entry just after the change `upto`, which
    /// can be in the middle of a transaction. Returns `None` if the key did not exist then. An older entry
    /// comes with its record's place in the log.
    fn entry_upto(&self, newest: Entry, upto: Revision) -> Option<(Entry, Option<Slot<'a>>)> {
        let (entry, at) = if newest.revision <= upto {
            (newest, None)
        } else {
            self.walk_back(newest.revision, upto).last()?
        };
        (entry.revision <= upto && entry.is_live()).then_some((entry, at))
    }

    /// The pairs of `range` just after the change `upto`, in key order.
    pub(super) fn pairs(
        self,
        range: &'a KeyRange,
        upto: Revision,
    ) -> impl Iterator<Item = Pair<'a>> {
        let live_only = upto >= self.last_change;
        self.index.iter(range, live_only).filter_map(move |(key, newest)| {
            let (entry, at) = self.entry_upto(newest, upto)?;
            Some(Pair { key, entry, at })
        })
    }

    /// Iterates over a key's records from newer to older, starting at revision `newest`. The last
    /// item is the first record found at or before `upto`, or else the oldest record that still
    /// exists. Records in between may be skipped with the help of [`Shortcuts`].
    pub(super) fn walk_back(
        &self,
        newest: Revision,
        upto: Revision,
    ) -> impl Iterator<Item = (Entry, Option<Slot<'a>>)> {
        let with_fields = |location: Location<'a>| (location, location.fields());
        let first = self.locate(newest).map(with_fields);
        let records = std::iter::successors(first, move |(location, fields)| {
            let previous = fields.previous();
            if fields.revision <= upto || previous == Revision::ZERO {
                return None;
            }
            // In the first step, try to jump to the key's earliest shortcut after `upto`.
            let is_first_step = fields.revision == newest;
            if is_first_step && previous > upto {
                let key = location.key();
                let shortcuts = self.shortcuts.after(key, upto);
                let older = shortcuts.take_while(|revision| *revision < newest);
                let mut found = older.filter_map(|revision| self.locate(revision));
                // Shortcuts are stored by the hash of the key, so some may belong to other keys.
                if let Some(shortcut) = found.find(|shortcut| shortcut.key() == key) {
                    return Some(with_fields(shortcut));
                }
            }
            self.locate(previous).map(with_fields)
        });
        records.map(|(location, fields)| (fields.entry(), location.slot()))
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
        let mut pairs = self.first_pairs(&range, self.last_visible(request), pairs_max);
        if pairs.len() == too_many {
            return Ok(None);
        }
        pairs.retain(|pair| pair.passes_filters(request));
        if request.sort_target() == SortTarget::Value {
            let has_values = true;
            let mut room_bytes = *left_bytes;
            let read = self.read_within(&pairs, has_values, &mut room_bytes, wait);
            let Some(kvs) = read.map_err(ReadError::Value)? else { return Ok(None) };
            let mut with_values: Vec<(Pair<'_>, KeyValue)> = pairs.into_iter().zip(kvs).collect();
            sort(&mut with_values, request, |(_, a), (_, b)| a.value.cmp(&b.value));
            pairs = with_values.into_iter().map(|(pair, _)| pair).collect();
        } else if request.sort_target() != SortTarget::Key {
            let number = |pair: &Pair<'_>| pair.sort_number(request.sort_target());
            sort(&mut pairs, request, |a, b| number(a).cmp(&number(b)));
        } else if !is_in_key_order(request) {
            pairs.reverse();
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let more = limit > 0 && pairs.len() > limit;
        if more {
            pairs.truncate(limit);
        }
        let kvs = self.read_within(&pairs, !request.keys_only, left_bytes, wait);
        let kvs = kvs.map_err(ReadError::Value)?;
        Ok(kvs.map(|kvs| RangeResponse { header: None, kvs, more, count: 0 }))
    }

    /// Copies `pairs` for a response, and subtracts their size from `left_bytes`, unless that is
    /// `usize::MAX`. Returns `None` if they do not fit.
    fn read_within<W: WaitPolicy>(
        &self,
        pairs: &[Pair<'a>],
        has_values: bool,
        left_bytes: &mut usize,
        wait: W,
    ) -> Result<Option<Vec<KeyValue>>, W::Error> {
        /// An estimate for a pair's revisions, version and lease.
        const NUMBERS_BYTES: usize = 32;
        let mut size_bytes = 0;
        let mut in_log = Vec::new();
        let mut in_batch = Vec::new();
        for (target, pair) in pairs.iter().enumerate() {
            size_bytes += NUMBERS_BYTES + pair.key.len();
            if has_values {
                let location =
                    pair.at.map(Location::Log).or_else(|| self.locate(pair.entry.revision));
                let location = location.expect("a pair has its record");
                size_bytes += location.value_bytes();
                match location {
                    Location::Log(at) => in_log.push(WantedValue { at, target }),
                    Location::Batch(record) => in_batch.push((target, record)),
                }
            }
            if size_bytes > *left_bytes {
                return Ok(None);
            }
        }
        if *left_bytes < usize::MAX {
            *left_bytes -= size_bytes;
        }
        if let ([_], [only]) = (pairs, &in_log[..])
            && self.is_for_write
        {
            return Ok(Some(vec![self.read_record(only.at, wait)?.into_key_value()]));
        }
        let mut kvs: Vec<KeyValue> =
            pairs.iter().map(|pair| pair.with_value(Bytes::new())).collect();
        for (target, record) in in_batch {
            kvs[target].value = record.value.clone();
        }
        read_values(&mut in_log, wait, |target, value| kvs[target].value = value)?;
        Ok(Some(kvs))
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
        let proves_existence = |entry: Entry| entry.is_live() && entry.create_revision <= revision;
        proves_existence(newest)
            || self.walk_back(newest.revision, upto).any(|(entry, _)| proves_existence(entry))
    }

    /// Number of keys created in `range` after `revision`, minus the number of keys deleted.
    fn growth_since(&self, range: &KeyRange, revision: i64) -> i64 {
        let from = Revision::start_of(revision + 1);
        let mut growth = 0;
        // Most records are updates, whose keys need not be loaded.
        let mut add = |version: u64, location: Location<'_>| match version {
            0 if range.contains(location.key()) => growth -= 1,
            1 if range.contains(location.key()) => growth += 1,
            _ => {}
        };
        for LogBlock { block, .. } in self.log.blocks_from(from) {
            for slot in block.lower_bound(from)..block.len() {
                add(block.keys().version(slot), Location::Log((block, slot)));
            }
        }
        for record in self.pending.iter().filter(|record| record.revision >= from) {
            add(record.version.unsigned_abs(), Location::Batch(record));
        }
        growth
    }

    /// The first `max` of [`Self::pairs`].
    fn first_pairs(self, range: &'a KeyRange, upto: Revision, max: usize) -> Vec<Pair<'a>> {
        if let KeyRange::Single(key) = range {
            let entry = self.index.get(key).and_then(|newest| self.entry_upto(newest, upto));
            return entry.map(|(entry, at)| Pair { key, entry, at }).into_iter().collect();
        }
        self.pairs(range, upto).take(max).collect()
    }

    /// Whether a request's `revision` refers to the newest revision. As in etcd, 0 and negative
    /// numbers stand for the newest revision.
    fn is_newest(&self, revision: i64) -> bool {
        revision <= 0 || revision == self.revision
    }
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

/// Sorts in the direction that the request asks for. Ties stay in key order.
pub(super) fn sort<T>(
    items: &mut [T],
    request: &RangeRequest,
    compare: impl Fn(&T, &T) -> Ordering,
) {
    let descends = request.sort_order() == SortOrder::Descend;
    items.sort_by(|a, b| if descends { compare(b, a) } else { compare(a, b) });
}

/// Converts a count to `i64`, which etcd's responses use for counts.
fn to_i64_saturating(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
