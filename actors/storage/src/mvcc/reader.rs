//! Range reads at the newest or an older revision.

use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::block::Block;
use super::index::{Entry, Index};
use super::log::{BLOCKS_AHEAD, RevisionLog};
use super::record::Record;
use super::sort::sort_as_go;
use crate::block_file::{MayWait, NotInMemory};
use crate::{Error, KeyRange, Revision};

/// Why a read has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The client gets this error.
    Refused(Error),
    /// A value must be read from the disk, for which the read must be repeated on another thread.
    NotInMemory,
    /// So must many values, or they must be copied from the page cache.
    ManyNotInMemory,
    /// The response would have this many bytes, more than the caller permits.
    TooLarge(u64),
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

impl From<NotInMemory> for ReadError {
    fn from(_: NotInMemory) -> Self {
        Self::NotInMemory
    }
}

/// Most bytes of values that a read copies without permission to wait.
const COPIED_BYTES_MAX: usize = 1 << 20;

impl ReadError {
    /// The client's error, after a read that may wait for the disk.
    pub fn after_waiting(self) -> Error {
        match self {
            Self::Refused(error) => error,
            _ => unreachable!("a read that may wait finds all values, of any size"),
        }
    }
}

/// The data that a read needs. A transaction reads its own changes from `pending`; it is empty
/// for a published view.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<'a> {
    pub(super) index: &'a Index,
    pub(super) log: &'a RevisionLog,
    /// Records of the current batch, in revision order, not yet in the log.
    pub(super) pending: &'a [Record],
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    /// Whether the read may wait for the disk.
    pub(super) wait: Option<MayWait>,
}

/// A record that a read has found, without its value, and the block and slot of that. A pending
/// record is complete.
struct Found<'a> {
    record: Record,
    at: Option<(&'a Block, usize)>,
}

impl<'a> Reader<'a> {
    /// The record at `revision`.
    pub(super) fn record(&self, revision: Revision) -> Result<Option<Record>, NotInMemory> {
        match self.find(revision) {
            Some(Found { at: Some((block, slot)), .. }) => block.record(slot, self.wait).map(Some),
            found => Ok(found.map(|found| found.record)),
        }
    }

    fn find(&self, revision: Revision) -> Option<Found<'a>> {
        if self.pending.first().is_some_and(|first| first.revision <= revision) {
            let at = self.pending.binary_search_by_key(&revision, |record| record.revision).ok()?;
            return Some(Found { record: self.pending[at].clone(), at: None });
        }
        let (found, slot) = self.log.find(revision)?;
        Some(Found { record: found.block.record_keys(slot), at: Some((&found.block, slot)) })
    }

    /// The record that a read at `revision` finds for a key, given the key's newest entry;
    /// `None` when the key did not exist then.
    pub(super) fn find_at(&self, newest: Entry, revision: i64) -> Option<Revision> {
        if newest.revision.main <= revision {
            return newest.is_live().then_some(newest.revision);
        }
        let mut record = self.find(newest.revision)?.record;
        while record.revision.main > revision {
            if record.previous == Revision::ZERO {
                return None;
            }
            record = self.find(record.previous)?.record;
        }
        (!record.is_tombstone()).then_some(record.revision)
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

    /// Serves a range request in etcd's order: count the whole range, then filter, sort, and apply
    /// the limit. Without a sort order the limit comes before the sort, whatever its target.
    ///
    /// # Errors
    /// [`Error::FutureRevision`] or [`Error::Compacted`].
    pub(super) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ReadError> {
        let mut response = self.page(request)?;
        let has_whole_range = request.limit <= 0 && !request.count_only && !has_filters(request);
        response.count = match has_whole_range {
            true => clamp(response.kvs.len() as u64),
            false => self.count(&KeyRange::new(&request.key, &request.range_end), request.revision),
        };
        Ok(response)
    }

    /// As [`Self::range`], without the count: the cost depends on the returned pairs only.
    ///
    /// # Errors
    /// [`Error::FutureRevision`] or [`Error::Compacted`].
    pub(super) fn page(&self, request: &RangeRequest) -> Result<RangeResponse, ReadError> {
        self.check_revision(request.revision)?;
        if request.count_only {
            return Ok(RangeResponse::default());
        }
        let (mut found, limit) = self.candidates(request);
        let sorts_by_value = request.sort_target == SortTarget::Value as i32;
        if sorts_by_value {
            self.read_values(&mut found)?;
        }
        sort(&mut found, request);
        let more = limit > 0 && found.len() > limit;
        if more {
            found.truncate(limit);
        }
        if request.keys_only {
            // Pending records and those that were sorted by value have one.
            found.iter_mut().for_each(|found| found.record.value.clear());
        } else if !sorts_by_value {
            self.read_values(&mut found)?;
        }
        let kvs = found.into_iter().map(|found| found.record.into_key_value()).collect();
        Ok(RangeResponse { header: None, kvs, more, count: 0 })
    }

    /// The pairs that pass the filters, not sorted yet, and the limit: 0 for none.
    fn candidates(&self, request: &RangeRequest) -> (Vec<Found<'a>>, usize) {
        let range = KeyRange::new(&request.key, &request.range_end);
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let max = match limit == 0 || needs_all_pairs(request) {
            true => usize::MAX,
            false => limit.saturating_add(1),
        };
        let mut found = self.find_all(&range, request.revision, max);
        filter(&mut found, request);
        (found, limit)
    }

    /// Size of the records whose values [`Self::page`] reads. Reads no values itself.
    pub(super) fn bytes_to_read(&self, request: &RangeRequest) -> u64 {
        let sorts_by_value = request.sort_target == SortTarget::Value as i32;
        if request.count_only || request.keys_only && !sorts_by_value {
            return 0;
        }
        let (mut found, limit) = self.candidates(request);
        if limit > 0 && !sorts_by_value {
            sort(&mut found, request);
            found.truncate(limit);
        }
        let bytes = |(block, slot): (&Block, usize)| block.record_bytes(slot) as u64;
        found.iter().filter_map(|found| found.at.map(bytes)).sum()
    }

    /// Number of keys in `range` at `revision`. Costs O(log n) at the newest revision, otherwise
    /// O(changes since then) or O(keys), whichever is less.
    pub(super) fn count(&self, range: &KeyRange, revision: i64) -> i64 {
        let newest = clamp(self.index.count(range));
        if self.is_newest(revision) {
            return newest;
        }
        if self.revision - revision < newest {
            return newest - self.growth_since(range, revision);
        }
        let entries = self.index.iter_range(range);
        clamp(entries.filter(|(_, entry)| self.find_at(*entry, revision).is_some()).count() as u64)
    }

    /// Number of keys of `range` created after `revision` minus those deleted.
    fn growth_since(&self, range: &KeyRange, revision: i64) -> i64 {
        let from = Revision::start_of(revision + 1);
        let pending = self.pending.iter().filter(|record| record.revision >= from).cloned();
        self.log
            .keys_from(from)
            .chain(pending)
            .filter(|record| range.contains(&record.key))
            .map(|record| i64::from(record.version == 1) - i64::from(record.is_tombstone()))
            .sum()
    }

    /// The first `max` pairs of `range`.
    fn find_all(&self, range: &KeyRange, revision: i64, max: usize) -> Vec<Found<'a>> {
        if let KeyRange::Single(key) = range {
            let entry = self.index.get(key);
            return entry.and_then(|entry| self.find_pair(entry, revision)).into_iter().collect();
        }
        if self.is_newest(revision) {
            let live = self.index.iter_live(range).take(max);
            return live.filter_map(|(_, entry)| self.find_pair(entry, 0)).collect();
        }
        let found = self.index.iter_range(range).filter_map(|(_, e)| self.find_pair(e, revision));
        found.take(max).collect()
    }

    fn find_pair(&self, entry: Entry, revision: i64) -> Option<Found<'a>> {
        self.find(match self.is_newest(revision) {
            true => entry.is_live().then_some(entry.revision)?,
            false => self.find_at(entry, revision)?,
        })
    }

    /// Reads the values, block by block.
    fn read_values(&self, found: &mut [Found<'_>]) -> Result<(), ReadError> {
        let saved_bytes = |(block, slot): (&Block, usize)| match block.place() {
            Some(_) => block.record_bytes(slot),
            None => 0,
        };
        let bytes = || found.iter().filter_map(|found| found.at.map(saved_bytes)).sum::<usize>();
        if self.wait.is_none() && bytes() > COPIED_BYTES_MAX {
            return Err(ReadError::ManyNotInMemory);
        }
        if let [Found { record, at: Some((block, slot)) }] = found {
            record.value = block.value(*slot, self.wait)?;
            return Ok(());
        }
        let mut order: Vec<usize> = (0..found.len()).filter(|n| found[*n].at.is_some()).collect();
        order.sort_by_key(|n| found[*n].record.revision);
        let block_of = |n: usize| found[n].at.map(|(block, _)| std::ptr::from_ref(block));
        let blocks: Vec<&[usize]> = order.chunk_by(|a, b| block_of(*a) == block_of(*b)).collect();
        let mut slots = Vec::new();
        for (number, in_block) in blocks.iter().enumerate() {
            let Some((block, _)) = found[in_block[0]].at else { continue };
            if self.wait.is_some()
                && let Some(later) = blocks.get(number + BLOCKS_AHEAD)
                && let Some((block, _)) = found[later[0]].at
                && later.len() > 1
            {
                block.read_ahead();
            }
            slots.clear();
            slots.extend(in_block.iter().filter_map(|n| found[*n].at.map(|(_, slot)| slot)));
            for (n, value) in in_block.iter().zip(block.values_at(&slots, self.wait)?) {
                found[*n].record.value = value;
            }
        }
        Ok(())
    }

    fn is_newest(&self, revision: i64) -> bool {
        revision <= 0 || revision == self.revision
    }
}

/// Whether the limit can only be applied after filtering or sorting all pairs.
fn needs_all_pairs(request: &RangeRequest) -> bool {
    request.sort_order != SortOrder::None as i32 || has_filters(request)
}

fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn filter(found: &mut Vec<Found<'_>>, request: &RangeRequest) {
    let keep_at_most = |bound: i64, value: i64| bound == 0 || value <= bound;
    let keep_at_least = |bound: i64, value: i64| bound == 0 || value >= bound;
    found.retain(|Found { record, .. }| {
        keep_at_most(request.max_mod_revision, record.revision.main)
            && keep_at_least(request.min_mod_revision, record.revision.main)
            && keep_at_most(request.max_create_revision, record.create_revision)
            && keep_at_least(request.min_create_revision, record.create_revision)
    });
}

fn sort(found: &mut [Found<'_>], request: &RangeRequest) {
    let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
    let descends = request.sort_order == SortOrder::Descend as i32;
    if target == SortTarget::Key && !descends {
        return;
    }
    let is_less = |a: &Record, b: &Record| match target {
        SortTarget::Key => a.key < b.key,
        SortTarget::Version => a.version < b.version,
        SortTarget::Create => a.create_revision < b.create_revision,
        SortTarget::Mod => a.revision.main < b.revision.main,
        SortTarget::Value => a.value < b.value,
    };
    sort_as_go(
        found,
        |Found { record: a, .. }, Found { record: b, .. }| {
            if descends { is_less(b, a) } else { is_less(a, b) }
        },
    );
}

/// Converts a count to etcd's signed field.
fn clamp(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
