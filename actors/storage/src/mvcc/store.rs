//! The write side of the key-value state machine.
//!
//! [`Store`] owns the index, the revision log, the leases, the newest revision and the compact
//! revision. It applies decoded operations in log order, and its state is a pure function of these
//! operations.

use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest,
    PutResponse, RangeRequest,
};
use castd_proto::mvccpb::KeyValue;

use super::allowance::Allowance;
use super::changed_keys::ChangedKeys;
use super::compaction::{Compaction, Room, ScrubProgress};
use super::index::{Entry, Index};
use super::leases::{LEASE_TTL_MAX_S, LeaseTable};
use super::log::{DbSizes, RevisionLog};
use super::operation::ApplyError;
use super::reader::{ReadError, Reader};
use super::record::Record;
use super::shared_key::SharedKey;
use super::shortcuts::Shortcuts;
use super::view::View;
use crate::auth::Access;
use crate::block_file::{BlockError, BlockFiles, MayWait};
use crate::cluster::ClusterState;
use crate::damage::Damage;
use crate::pacer::Pacer;
use crate::{Error, KeyRange, LogIndex, Revision, Term};

/// The compact revision before the first compaction, as in etcd.
const NEVER_COMPACTED: i64 = -1;

/// The revision of an empty store.
const FIRST_REVISION: i64 = 1;

/// A range deletion collects and deletes this many keys at a time, to bound its memory.
const DELETED_KEYS_PER_STEP: usize = 1024;

/// The key-value state machine: the keys, their history, and the leases.
#[derive(Debug)]
pub struct Store {
    pub(super) index: Index,
    pub(super) log: RevisionLog,
    pub(super) shortcuts: Shortcuts,
    pub(super) leases: LeaseTable,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    /// See [`View::intact_revision`].
    pub(super) intact_revision: i64,
    pub(super) compaction: Compaction,
    pub(super) batch: Batch,
    /// Counters of the writes in the current batch, for the metrics.
    pub(super) writes: Writes,
}

/// The state of the batch of operations that is being applied; see `batch.rs`.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// Records that are not in the log yet.
    pub(super) pending: Vec<Record>,
    /// Memory of the data in `pending` that the store has generated itself, instead of taking it
    /// from raft entries. An example is the tombstones of a range deletion.
    pub(super) derived_bytes: usize,
    /// Whether records were moved to the log before the end of the batch, because `derived_bytes`
    /// exceeded its limit.
    pub(super) has_spilled: bool,
    /// The block files to which a batch that exceeds its memory limit writes its records. If
    /// `None`, the records stay in memory.
    pub(super) files: Option<Arc<BlockFiles>>,
    /// The keys of the current operation, if the audit log wants them.
    pub(super) changed_keys: Option<ChangedKeys>,
}

/// Counters of writes for the metrics. They include the writes inside transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// Number of puts.
    pub puts: u64,
    /// Deletions: one for each range, however many keys it has, and one for each key of a
    /// revoked lease.
    pub deletes: u64,
    /// Size of the written keys and values.
    pub bytes: u64,
    /// Size of the keys and values of puts only.
    pub put_bytes: u64,
    /// Number of reads done while applying writes: comparisons, range requests inside transactions,
    /// and lookups of previous key-value pairs.
    pub ranges: u64,
    /// Number of transactions, counted as in etcd's metrics. A request adds 1 if it evaluates more
    /// than one comparison. It also adds 1 if it performs more than one read or write.
    pub txns: u64,
}

impl Writes {
    fn operations(&self) -> u64 {
        self.puts + self.deletes + self.ranges
    }
}

impl Default for Store {
    fn default() -> Self {
        Self {
            index: Index::default(),
            log: RevisionLog::default(),
            shortcuts: Shortcuts::default(),
            leases: LeaseTable::default(),
            revision: FIRST_REVISION,
            compact_revision: NEVER_COMPACTED,
            intact_revision: NEVER_COMPACTED,
            compaction: Compaction::default(),
            batch: Batch::default(),
            writes: Writes::default(),
        }
    }
}

/// A transaction in progress. All its changes share one main revision. If it changes nothing, the
/// store's revision does not advance.
#[derive(Debug)]
pub(super) struct Transaction<'a> {
    main: i64,
    changes: u32,
    /// The value of [`Writes::operations`] when the transaction began.
    operations_before: u64,
    /// Limits the size of the key-value pairs in the response. `None` if no client waits for the
    /// response; no pairs are read then.
    pub(super) allowance: Option<&'a mut Allowance>,
}

impl Transaction<'_> {
    /// Allocates the revision for the transaction's next change.
    fn next(&mut self) -> Revision {
        let revision = Revision::new(self.main, self.changes);
        self.changes += 1;
        revision
    }
}

impl Store {
    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction; -1 when there was none.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The leases.
    pub fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Bytes of all records, including dead records that are not freed yet.
    pub fn db_size(&self) -> u64 {
        self.log.bytes()
    }

    /// The size of all records, with and without the dead (compacted) records.
    pub fn db_sizes(&self) -> DbSizes {
        self.log.sizes()
    }

    /// Finds an existing allocation of `key` for a new record to share. Looks in the index, and
    /// then in the key's previous record, which is at revision `previous`.
    pub(super) fn shared_key(&self, key: &[u8], previous: Revision) -> Option<SharedKey> {
        if let Some(shared) = self.index.shared_key(key) {
            return Some(shared);
        }
        let (found, slot) = self.log.find(previous)?;
        let shared = found.block.keys().key(slot);
        if shared[..] == *key { Some(shared.clone()) } else { None }
    }

    /// Starts a transaction at the next revision. `allowance` limits the memory of its response.
    pub(super) fn begin<'a>(&self, allowance: Option<&'a mut Allowance>) -> Transaction<'a> {
        let operations_before = self.writes.operations();
        Transaction { main: self.revision + 1, changes: 0, operations_before, allowance }
    }

    /// Ends a transaction: counts it for the metrics, and advances the revision if it changed a
    /// key.
    pub(super) fn commit(&mut self, transaction: &Transaction) {
        let has_several_operations = self.writes.operations() > transaction.operations_before + 1;
        self.writes.txns += u64::from(has_several_operations);
        if transaction.changes > 0 {
            self.revision = transaction.main;
        }
    }

    /// A reader of the current state, including the changes that `transaction` has made so far.
    pub(super) fn reader(&self, transaction: Option<&Transaction>) -> Reader<'_> {
        let last_change = match transaction {
            Some(transaction) if transaction.changes > 0 => {
                Revision::new(transaction.main, transaction.changes - 1)
            }
            _ => Revision::end_of(self.revision),
        };
        Reader {
            index: &self.index,
            log: &self.log,
            shortcuts: &self.shortcuts,
            pending: &self.batch.pending,
            revision: last_change.main,
            last_change,
            compact_revision: self.compact_revision,
            is_for_write: true,
        }
    }

    /// Applies a put that is not part of a transaction.
    ///
    /// # Errors
    /// The errors of `access`, [`Error::KeyNotFound`], [`Error::LeaseNotFound`], or a
    /// [`BlockError`].
    pub fn put(&mut self, request: PutRequest, access: &Access) -> Result<PutResponse, ApplyError> {
        self.apply_put(request, access, Some(&mut Allowance::new(usize::MAX)))
    }

    /// Checks and applies a single put. `allowance` limits the memory of the response.
    pub(super) fn apply_put(
        &mut self,
        request: PutRequest,
        access: &Access,
        allowance: Option<&mut Allowance>,
    ) -> Result<PutResponse, ApplyError> {
        self.check_put_access(&request, access)?;
        self.check_put(&request)?;
        let mut transaction = self.begin(allowance);
        let response = self.put_in(&mut transaction, request)?;
        self.commit(&transaction);
        Ok(response)
    }

    /// Applies a deletion that is not part of a transaction.
    ///
    /// # Errors
    /// The errors of `access`, or a [`BlockError`].
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
        access: &Access,
    ) -> Result<DeleteRangeResponse, ApplyError> {
        self.apply_delete(request, access, Some(&mut Allowance::new(usize::MAX)))
    }

    /// Checks and applies a single range deletion. `allowance` limits the memory of the response.
    pub(super) fn apply_delete(
        &mut self,
        request: &DeleteRangeRequest,
        access: &Access,
        allowance: Option<&mut Allowance>,
    ) -> Result<DeleteRangeResponse, ApplyError> {
        check_delete_access(request, access)?;
        let mut transaction = self.begin(allowance);
        let response = self.delete_range_in(&mut transaction, request)?;
        self.commit(&transaction);
        Ok(response)
    }

    /// Checks the caller's permissions for a put. The caller must be allowed to write the key and,
    /// with `prev_kv`, to read it. If the put has a lease, the caller must also be allowed to write
    /// all keys of that lease, because revoking the lease deletes all of them together.
    pub(super) fn check_put_access(
        &self,
        request: &PutRequest,
        access: &Access,
    ) -> Result<(), Error> {
        access.check_write(&request.key, b"")?;
        self.leases.keys().check_write_access(request.lease, access)?;
        if request.prev_kv { access.check_read(&request.key, b"") } else { Ok(()) }
    }

    /// Checks the preconditions of a put: its lease exists, and with `ignore_value` or
    /// `ignore_lease` its key exists.
    pub(super) fn check_put(&self, request: &PutRequest) -> Result<(), Error> {
        if request.lease != 0 && !self.leases.contains(request.lease) {
            return Err(Error::LeaseNotFound);
        }
        if request.ignore_value || request.ignore_lease {
            let key_exists = self.index.get(&request.key).is_some_and(|entry| entry.is_live());
            if !key_exists {
                return Err(Error::KeyNotFound);
            }
        }
        Ok(())
    }

    /// Applies a put as part of `transaction`. The put must have passed [`Self::check_put`].
    pub(super) fn put_in(
        &mut self,
        transaction: &mut Transaction,
        request: PutRequest,
    ) -> Result<PutResponse, BlockError> {
        self.writes.puts += 1;
        let reads_previous = request.prev_kv || request.ignore_value || request.ignore_lease;
        self.writes.ranges += u64::from(reads_previous);
        let prev_kv =
            self.previous_pairs(transaction, request.prev_kv, &request.key, &Bytes::new())?.pop();
        let revision = transaction.next();
        let ignore_lease = request.ignore_lease;
        let (previous, entry) = self.index.update(&request.key, |previous| {
            let live = previous.filter(Entry::is_live);
            Entry {
                revision,
                create_revision: live.map_or(revision.main, |entry| entry.create_revision),
                version: live.map_or(0, |entry| entry.version) + 1,
                lease: if ignore_lease { live.map_or(0, |e| e.lease) } else { request.lease },
            }
        });
        let live = previous.filter(Entry::is_live);
        let old_lease = live.map_or(0, |old| old.lease);
        self.leases.attach(&request.key, old_lease, entry.lease);
        let value = match live {
            Some(old) if request.ignore_value => {
                let old_record = self.reader(None).record(old.revision, MayWait::writer())?;
                old_record.map(|record| record.value).unwrap_or_default()
            }
            _ => request.value,
        };
        let put_bytes = (request.key.len() + value.len()) as u64;
        self.writes.bytes += put_bytes;
        self.writes.put_bytes += put_bytes;
        // With `ignore_value`, the value is a copy that was not in the raft entry, so it counts
        // against the batch's memory limit.
        let derived_bytes = if request.ignore_value { value.len() } else { 0 };
        self.push_record(
            derived_bytes,
            Record {
                revision,
                previous: previous.map_or(Revision::ZERO, |entry| entry.revision),
                create_revision: entry.create_revision,
                version: entry.version,
                lease: entry.lease,
                key: request.key,
                value,
            },
        )?;
        Ok(PutResponse { header: None, prev_kv })
    }

    /// Applies a range deletion as part of `transaction`.
    pub(super) fn delete_range_in(
        &mut self,
        transaction: &mut Transaction,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, BlockError> {
        self.writes.deletes += 1;
        self.writes.ranges += u64::from(request.prev_kv);
        let mut range = KeyRange::new(&request.key, &request.range_end);
        let prev_kvs =
            self.previous_pairs(transaction, request.prev_kv, &request.key, &request.range_end)?;
        let mut response = DeleteRangeResponse { prev_kvs, ..Default::default() };
        loop {
            let live = self.index.iter_live(&range).take(DELETED_KEYS_PER_STEP);
            let keys: Vec<Bytes> = live.map(|(key, _)| Bytes::copy_from_slice(key)).collect();
            // The key at which the next step continues. `None` if this step is not full, which
            // means that it deletes the last keys.
            let resume_key = keys.get(DELETED_KEYS_PER_STEP - 1).cloned();
            response.deleted += keys.len() as i64;
            for key in keys {
                self.delete_key(transaction, key)?;
            }
            let Some(resume_key) = resume_key else { return Ok(response) };
            range = KeyRange::new(&resume_key, &request.range_end);
        }
    }

    /// Deletes a live key by writing a tombstone.
    fn delete_key(&mut self, transaction: &mut Transaction, key: Bytes) -> Result<(), BlockError> {
        let revision = transaction.next();
        let tombstone = Entry { revision, create_revision: 0, version: 0, lease: 0 };
        let previous = self.index.set(&key, tombstone);
        // Detach the key from its lease, by moving it to no lease (0).
        let old_lease = previous.map_or(0, |entry| entry.lease);
        self.leases.attach(&key, old_lease, 0);
        self.writes.bytes += key.len() as u64;
        // The tombstone was not in the raft entry, so it counts against the batch's memory limit.
        let derived_bytes = size_of::<Record>() + key.len();
        self.push_record(
            derived_bytes,
            Record {
                revision,
                previous: previous.map_or(Revision::ZERO, |entry| entry.revision),
                create_revision: 0,
                version: 0,
                lease: 0,
                key,
                value: Bytes::new(),
            },
        )
    }

    /// Grants a lease.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`] for id 0, [`Error::LeaseTtlTooLarge`], [`Error::LeaseExists`].
    pub fn lease_grant(
        &mut self,
        request: &LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        if request.id == 0 {
            return Err(Error::LeaseNotFound);
        }
        if request.ttl > LEASE_TTL_MAX_S {
            return Err(Error::LeaseTtlTooLarge);
        }
        self.leases.grant(request.id, request.ttl)?;
        Ok(LeaseGrantResponse { id: request.id, ttl: request.ttl, ..Default::default() })
    }

    /// Revokes a lease and deletes its keys in one transaction.
    ///
    /// # Errors
    /// The errors of `access`, [`Error::LeaseNotFound`], or a [`BlockError`].
    pub fn lease_revoke(
        &mut self,
        request: &LeaseRevokeRequest,
        access: &Access,
    ) -> Result<LeaseRevokeResponse, ApplyError> {
        self.leases.keys().check_write_access(request.id, access)?;
        // Keep a cheap clone of the leased keys, because `revoke` detaches them.
        let keys = self.leases.keys().clone();
        self.leases.revoke(request.id)?;
        let mut transaction = self.begin(None);
        for key in keys.of(request.id) {
            self.writes.deletes += 1;
            self.delete_key(&mut transaction, Bytes::copy_from_slice(key))?;
        }
        self.commit(&transaction);
        Ok(LeaseRevokeResponse::default())
    }

    /// Stores the remaining TTL that the leader reported for a lease in a `LeaseCheckpoint`
    /// request.
    pub fn lease_checkpoint(&mut self, id: i64, remaining_s: i64) {
        self.leases.checkpoint(id, remaining_s);
    }

    /// Makes the history below `request.revision` unreadable. [`Store::scrub`] frees its records
    /// later.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn compact(&mut self, request: &CompactionRequest) -> Result<CompactionResponse, Error> {
        if request.revision <= self.compact_revision {
            return Err(Error::Compacted);
        }
        if request.revision > self.revision {
            return Err(Error::FutureRevision);
        }
        self.compact_revision = request.revision;
        Ok(CompactionResponse::default())
    }

    /// Runs one step of *scrubbing*, the background work that frees compacted records. The step
    /// processes about `records_max` records.
    ///
    /// # Errors
    /// When a block that the step rewrites is damaged. That block stays as it is, and the next step
    /// goes on with other blocks.
    pub fn scrub(&mut self, records_max: usize) -> Result<ScrubProgress, Damage> {
        // A step that only marks records as dead writes nothing, so it need not query the free disk
        // space.
        let disk_bytes = if self.is_marking() { 0 } else { self.room_to_rewrite() };
        // Rewriting pauses when the unsaved bytes reach half of their limit. By then a checkpoint
        // has been triggered, which will save them.
        let room = Room { disk_bytes, unsaved_bytes_max: self.unsaved_bytes_max() / 2 };
        self.intact_revision = self.compact_revision;
        let Self { log, index, shortcuts, compact_revision, compaction, .. } = self;
        compaction.scrub(log, index, shortcuts, *compact_revision, records_max, room)
    }

    /// The free disk space that rewritten blocks may take, in bytes. Excludes a reserve, and the
    /// space that the next checkpoint needs.
    pub fn room_to_rewrite(&self) -> u64 {
        let files = self.batch.files.as_ref();
        files.map_or(u64::MAX, |files| files.room_to_rewrite(self.log.unsaved_bytes()))
    }

    /// Whether the disk has room to write a checkpoint ahead of schedule. The purpose of such a
    /// checkpoint is to remove block files that are no longer used.
    pub fn has_room_for_checkpoint(&self) -> bool {
        let files = self.batch.files.as_ref();
        files.is_none_or(|files| files.has_room_to_save(self.log.unsaved_bytes()))
    }

    /// Whether the next call of [`Store::scrub`] marks dead records, rather than rewriting blocks.
    /// Only marking changes the index.
    pub fn is_marking(&self) -> bool {
        self.compaction.must_mark(self.compact_revision)
    }

    /// Number of records that compactions have marked dead since this store was created.
    pub fn dead_records_total(&self) -> u64 {
        self.compaction.dead_records_total()
    }

    /// Schedules a rewrite of every block that has dead records. Later calls of [`Store::scrub`] do
    /// the rewriting.
    pub fn defragment(&mut self) {
        self.compaction.rewrite_all(&self.log, self.compact_revision);
    }

    /// Returns the counters of writes, and resets them.
    pub fn take_writes(&mut self) -> Writes {
        std::mem::take(&mut self.writes)
    }

    /// An immutable view of the store. Must be called between two batches.
    pub fn view(
        &self,
        applied_index: LogIndex,
        applied_term: Term,
        cluster: Arc<ClusterState>,
    ) -> View {
        debug_assert!(self.batch.pending.is_empty(), "a view would show a part of a batch");
        debug_assert!(self.compact_revision <= self.revision, "a future revision is compacted");
        View {
            index: self.index.clone(),
            log: self.log.clone(),
            shortcuts: self.shortcuts.clone(),
            leased_keys: self.leases.keys().clone(),
            revision: self.revision,
            compact_revision: self.compact_revision,
            intact_revision: self.intact_revision,
            is_scrubbed: !self.compaction.has_work(self.compact_revision),
            applied_index,
            applied_term,
            cluster,
        }
    }

    /// Creates a view after a call of [`Store::scrub`]. That call applies no raft entries, so the
    /// applied index, the term and the cluster state are taken from the `last` view.
    pub fn view_after_scrub(&self, last: &View) -> View {
        self.view(last.applied_index, last.applied_term, Arc::clone(&last.cluster))
    }

    /// The pacer of this store's checkpoints.
    pub fn pacer(&self) -> Pacer {
        self.batch.files.as_ref().map(|files| files.disk().pacer()).unwrap_or_default()
    }

    /// Reads the pairs that a write is about to replace or delete. Returns no pairs if `is_wanted`
    /// (the request's `prev_kv`) is false, or if no client waits for the response.
    fn previous_pairs(
        &self,
        transaction: &mut Transaction<'_>,
        is_wanted: bool,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<Vec<KeyValue>, Damage> {
        let reader = self.reader(Some(transaction));
        let Some(allowance) = &mut transaction.allowance else { return Ok(Vec::new()) };
        if !is_wanted {
            // `allowance` identifies results by their position in the response, so it must count
            // this result too.
            allowance.skip();
            return Ok(Vec::new());
        }
        let request =
            RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
        match allowance.read(&reader, &request, MayWait::writer()) {
            Ok(response) => Ok(response.kvs),
            Err(ReadError::Value(damage)) => Err(damage),
            Err(ReadError::Refused(_)) => unreachable!("the newest revision can always be read"),
        }
    }
}

/// Checks that the caller may delete the range and, with `prev_kv`, may also read it.
pub(super) fn check_delete_access(
    request: &DeleteRangeRequest,
    access: &Access,
) -> Result<(), Error> {
    access.check_write(&request.key, &request.range_end)?;
    if request.prev_kv { access.check_read(&request.key, &request.range_end) } else { Ok(()) }
}
