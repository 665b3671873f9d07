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
use crate::{KeyRange, LogIndex, Revision, Term};

/// The state after one batch of operations. It never changes, so readers need no lock and long
/// scans do not block writes.
#[derive(Clone, Debug)]
pub struct View {
    pub(super) index: Index,
    pub(super) log: RevisionLog,
    pub(super) shortcuts: Shortcuts,
    pub(super) leased_keys: LeasedKeys,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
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

    /// Whether the background work of compactions and defragmentations, which frees dead records,
    /// was complete when this view was made.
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

    /// Members, alarms, the cluster's version and users.
    pub fn cluster(&self) -> &ClusterState {
        &self.cluster
    }

    /// Serves a range request. The caller must have validated the request.
    ///
    /// # Errors
    /// The errors of `access`, `FutureRevision` or `Compacted`. [`ReadError::NotInMemory`] if
    /// `wait` does not permit a read from the disk.
    pub fn range<W: WaitPolicy>(
        &self,
        request: &RangeRequest,
        access: &Access,
        wait: W,
    ) -> Result<RangeResponse, ReadError<W::Miss>> {
        self.range_within(request, access, wait, &mut Allowance::new(usize::MAX))
    }

    /// As [`Self::range`], with a memory limit. If the pairs exceed `allowance`, the response is
    /// empty, and `allowance` records the range so that the pairs can be read while the response is
    /// sent.
    ///
    /// # Errors
    /// As [`Self::range`].
    pub fn range_within<W: WaitPolicy>(
        &self,
        request: &RangeRequest,
        access: &Access,
        wait: W,
        allowance: &mut Allowance,
    ) -> Result<RangeResponse, ReadError<W::Miss>> {
        access.check_read(&request.key, &request.range_end)?;
        allowance.read(&self.reader(), request, wait)
    }

    /// Number of keys from `key` to `range_end` at the newest revision.
    pub fn count(&self, key: &Bytes, range_end: &Bytes) -> i64 {
        self.reader().count(&KeyRange::new(key, range_end), 0)
    }

    /// Bytes of all records, including dead records that are not freed yet.
    pub fn db_size(&self) -> u64 {
        self.log.bytes()
    }

    /// Bytes of all live records.
    pub fn db_size_in_use(&self) -> u64 {
        self.log.bytes() - self.log.dead_bytes()
    }

    /// [`Self::db_size`] and [`Self::db_size_in_use`].
    pub fn db_sizes(&self) -> DbSizes {
        self.log.sizes()
    }

    /// [`Self::db_size`] and [`Self::db_size_in_use`] as the status and the metrics report them. As
    /// in etcd, each size is at least one page. A size of 0 would break tools and alerts that
    /// divide one size by the other.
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

    /// The record at `revision`, unless compaction has freed it.
    ///
    /// # Errors
    /// When the value must be read from the disk and `wait` does not permit that.
    pub fn record<W: WaitPolicy>(
        &self,
        revision: Revision,
        wait: W,
    ) -> Result<Option<Record>, W::Miss> {
        self.log.get(revision, wait)
    }

    /// All records from revision `from` on, in order.
    pub fn records_from(&self, from: Revision, wait: MayWait) -> impl Iterator<Item = Record> {
        self.log.records_from(from, wait)
    }

    /// All records from revision `from` on without their values, in order.
    pub fn keys_from(&self, from: Revision) -> impl Iterator<Item = Record> {
        self.log.keys_from(from)
    }

    /// The key and the size of each record that counts towards [`Self::db_size_in_use`]. Reads
    /// nothing from the disk.
    pub fn record_sizes(&self) -> impl Iterator<Item = RecordSize<'_>> {
        self.log.blocks_from(Revision::ZERO).flat_map(move |entry| {
            entry.live_slots().map(move |slot| {
                let key = entry.block.key(slot);
                let revision = entry.block.revision(slot);
                let newest = self.index.get(key).filter(Entry::is_live);
                let is_current = newest.is_some_and(|newest| newest.revision == revision);
                RecordSize { key, bytes: entry.block.record_bytes(slot) as u64, is_current }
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
        }
    }
}
