//! The immutable view of the store that readers use.

use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::allowance::Allowance;
use super::index::{Entry, Index};
use super::leases::LeasedKeys;
use super::log::{DbSizes, RevisionLog};
use super::reader::{ReadError, Reader};
use super::record::Record;
use super::shortcuts::Shortcuts;
use crate::auth::Access;
use crate::block_file::{MayWait, WaitPolicy};
use crate::cluster::ClusterState;
use crate::damage::Damage;
use crate::{KeyRange, LogIndex, Revision, Term};

/// An immutable snapshot of the store, taken after a batch of operations. Readers need no lock, and
/// long scans do not block writes.
#[derive(Clone, Debug)]
pub struct View {
    pub(super) index: Index,
    pub(super) log: RevisionLog,
    pub(super) shortcuts: Shortcuts,
    pub(super) leased_keys: LeasedKeys,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) intact_revision: i64,
    pub(super) is_scrubbed: bool,
    pub(super) applied_index: LogIndex,
    pub(super) applied_term: Term,
    pub(super) cluster: Arc<ClusterState>,
}

/// The space that one record takes in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordSize<'a> {
    /// The record's key.
    pub key: &'a [u8],
    /// The size of the whole record.
    pub bytes: u64,
    /// Whether the record holds the current value of its key. If not, a compaction can free the
    /// record.
    pub is_current: bool,
}

impl View {
    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction; -1 when there was none.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The view has all changes from this revision on. It is below the compact revision until the
    /// store begins to free the compacted records.
    pub fn intact_revision(&self) -> i64 {
        self.intact_revision
    }

    /// Whether all background cleanup had finished when this view was created. This cleanup (the
    /// *scrub*) frees dead records after a compaction or a defragmentation.
    pub fn is_scrubbed(&self) -> bool {
        self.is_scrubbed
    }

    /// Raft index of the last applied entry.
    pub fn applied_index(&self) -> LogIndex {
        self.applied_index
    }

    /// Raft term of the last applied entry.
    pub fn applied_term(&self) -> Term {
        self.applied_term
    }

    /// The cluster's state: members, alarms, users and the cluster version.
    pub fn cluster(&self) -> &ClusterState {
        &self.cluster
    }

    /// Serves a range request. The caller must have validated the request.
    ///
    /// # Errors
    /// A permission error from `access`. `FutureRevision` or `Compacted` if the requested revision
    /// is not available. [`ReadError::Value`] if a value cannot be read.
    pub fn range<W: WaitPolicy>(
        &self,
        request: &RangeRequest,
        access: &Access,
        wait: W,
    ) -> Result<RangeResponse, ReadError<W::Error>> {
        self.range_within(request, access, wait, &mut Allowance::new(usize::MAX))
    }

    /// Serves a range request within the memory budget `allowance`. If the key-value pairs exceed
    /// the budget, returns an empty response and saves the request in `allowance`. The pairs can
    /// then be read later, while the response is being sent.
    ///
    /// # Errors
    /// The same errors as [`Self::range`].
    pub fn range_within<W: WaitPolicy>(
        &self,
        request: &RangeRequest,
        access: &Access,
        wait: W,
        allowance: &mut Allowance,
    ) -> Result<RangeResponse, ReadError<W::Error>> {
        access.check_read(&request.key, &request.range_end)?;
        allowance.read(&self.reader(), request, wait)
    }

    /// Number of keys from `key` to `range_end` at the newest revision.
    pub fn count(&self, key: &Bytes, range_end: &Bytes) -> i64 {
        const NEWEST_REVISION: i64 = 0;
        self.reader().count(&KeyRange::new(key, range_end), NEWEST_REVISION)
    }

    /// Size in bytes of all records, including compacted records that are not freed yet.
    pub fn db_size(&self) -> u64 {
        self.log.bytes()
    }

    /// Size in bytes of all records that no compaction has discarded.
    pub fn db_size_in_use(&self) -> u64 {
        self.log.bytes() - self.log.dead_bytes()
    }

    /// Returns both database sizes: [`Self::db_size`] and [`Self::db_size_in_use`].
    pub fn db_sizes(&self) -> DbSizes {
        self.log.sizes()
    }

    /// The database sizes for the `Status` RPC and the metrics. As in etcd, each size is at least
    /// one page. A size of 0 would break tools and alerts that divide one size by the other.
    pub fn reported_db_sizes(&self) -> DbSizes {
        const PAGE_BYTES: u64 = 4096;
        DbSizes {
            total_bytes: self.db_size().max(PAGE_BYTES),
            in_use_bytes: self.db_size_in_use().max(PAGE_BYTES),
        }
    }

    /// Size in bytes of the values that no checkpoint has saved yet.
    pub fn unsaved_bytes(&self) -> u64 {
        self.log.unsaved_bytes()
    }

    /// Size in bytes of the values that a checkpoint has saved.
    pub fn saved_bytes(&self) -> u64 {
        self.log.saved_bytes()
    }

    /// The keys that are attached to leases.
    pub fn leased_keys(&self) -> &LeasedKeys {
        &self.leased_keys
    }

    /// Number of keys that exist.
    pub fn keys(&self) -> u64 {
        self.index.live()
    }

    /// The record that `record` has replaced. `None` if the key did not exist, or a compaction has
    /// freed that record.
    ///
    /// # Errors
    /// When the value is damaged, or on the disk and `wait` does not permit a read.
    pub fn previous_record<W: WaitPolicy>(
        &self,
        record: &Record,
        wait: W,
    ) -> Result<Option<Record>, W::Error> {
        let Some((found, slot)) = self.log.find(record.previous) else { return Ok(None) };
        let previous = self.log.read_with_prefetch(&found.block, slot, wait)?;
        Ok((!previous.is_tombstone()).then_some(previous))
    }

    /// All records at or after revision `from`, in revision order.
    pub fn records_from(
        &self,
        from: Revision,
        wait: MayWait,
    ) -> impl Iterator<Item = Result<Record, Damage>> {
        self.log.records_from(from, wait)
    }

    /// All records at or after revision `from`, in revision order. Their values are left out.
    pub fn keys_from(&self, from: Revision) -> impl Iterator<Item = Record> {
        self.log.keys_from(from)
    }

    /// The key and the size of each record that counts towards [`Self::db_size_in_use`]. Reads
    /// nothing from the disk.
    pub fn record_sizes(&self) -> impl Iterator<Item = RecordSize<'_>> {
        self.log.blocks_from(Revision::ZERO).flat_map(move |log_block| {
            // A slot is the position of a record in its block.
            log_block.live_slots().map(move |slot| {
                let key = log_block.block.key(slot);
                let revision = log_block.block.revision(slot);
                let newest = self.index.get(key).filter(Entry::is_live);
                let is_current = newest.is_some_and(|newest| newest.revision == revision);
                RecordSize { key, bytes: log_block.block.record_bytes(slot) as u64, is_current }
            })
        })
    }

    pub(super) fn reader(&self) -> Reader<'_> {
        Reader {
            index: &self.index,
            log: &self.log,
            shortcuts: &self.shortcuts,
            pending: &[],
            revision: self.revision,
            last_change: Revision::end_of(self.revision),
            compact_revision: self.compact_revision,
            is_for_write: false,
        }
    }
}
