//! The key-value state machine: writes.
//!
//! Owns the index, the revision log, the leases, and the newest and the compact revision. It
//! applies decoded operations in log order; its state is a pure function of these.

use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest,
    PutResponse,
};
use castd_proto::mvccpb::KeyValue;

use super::block::{BLOCK_BYTES, BlockBuilder};
use super::compaction::{Compaction, ScrubProgress};
use super::index::{Entry, Index};
use super::leases::LeaseTable;
use super::log::RevisionLog;
use super::reader::Reader;
use super::record::Record;
use super::view::View;
use crate::auth::Access;
use crate::block_file::MayWait;
use crate::cluster::ClusterState;
use crate::{Error, KeyRange, Revision};

/// The compact revision before the first compaction, as in etcd.
const NEVER_COMPACTED: i64 = -1;

/// The revision of an empty store.
const FIRST_REVISION: i64 = 1;

/// The state machine.
#[derive(Debug)]
pub struct Store {
    pub(super) index: Index,
    pub(super) log: RevisionLog,
    pub(super) leases: LeaseTable,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) compaction: Compaction,
    /// Records of the current batch, not yet in the log.
    pub(super) pending: Vec<Record>,
    /// Writes of the current batch.
    writes: Writes,
}

/// Number of writes, including those inside transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// Puts.
    pub puts: u64,
    /// Deletions: one for each range, however many keys it has, and one for each key of a
    /// revoked lease.
    pub deletes: u64,
}

impl Default for Store {
    fn default() -> Self {
        Self {
            index: Index::default(),
            log: RevisionLog::default(),
            leases: LeaseTable::default(),
            revision: FIRST_REVISION,
            compact_revision: NEVER_COMPACTED,
            compaction: Compaction::default(),
            pending: Vec::new(),
            writes: Writes::default(),
        }
    }
}

/// A transaction in progress. All its changes share one main revision, which is used up only if
/// there is a change.
#[derive(Debug)]
pub(super) struct Transaction {
    main: i64,
    changes: u32,
    /// Whether a client waits for the response. If not, ranges and deleted pairs are not read.
    pub(super) needs_response: bool,
}

impl Transaction {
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

    /// Bytes of all records, including dead ones that are not freed yet.
    pub fn db_size(&self) -> u64 {
        self.log.bytes()
    }

    pub(super) fn begin(&self, needs_response: bool) -> Transaction {
        Transaction { main: self.revision + 1, changes: 0, needs_response }
    }

    pub(super) fn commit(&mut self, transaction: &Transaction) {
        if transaction.changes > 0 {
            self.revision = transaction.main;
        }
    }

    /// Reads the store as it is in the middle of `transaction`. Its writer may wait for the disk.
    pub(super) fn reader(&self, transaction: Option<&Transaction>) -> Reader<'_> {
        let own = transaction.is_some_and(|transaction| transaction.changes > 0);
        Reader {
            index: &self.index,
            log: &self.log,
            pending: &self.pending,
            revision: self.revision + i64::from(own),
            compact_revision: self.compact_revision,
            wait: Some(MayWait::writer()),
        }
    }

    /// Applies a put that is not part of a transaction.
    ///
    /// # Errors
    /// Those of `access`, [`Error::KeyNotFound`] or [`Error::LeaseNotFound`]; nothing has changed
    /// then.
    pub fn put(&mut self, request: PutRequest, access: &Access) -> Result<PutResponse, Error> {
        self.check_put_access(&request, access)?;
        self.check_put(&request)?;
        let mut transaction = self.begin(true);
        let response = self.put_in(&mut transaction, request);
        self.commit(&transaction);
        Ok(response)
    }

    /// Applies a deletion that is not part of a transaction.
    ///
    /// # Errors
    /// Those of `access`.
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
        access: &Access,
    ) -> Result<DeleteRangeResponse, Error> {
        self.apply_delete(request, access, true)
    }

    pub(super) fn apply_delete(
        &mut self,
        request: &DeleteRangeRequest,
        access: &Access,
        needs_response: bool,
    ) -> Result<DeleteRangeResponse, Error> {
        check_delete_access(request, access)?;
        let mut transaction = self.begin(needs_response);
        let response = self.delete_range_in(&mut transaction, request);
        self.commit(&transaction);
        Ok(response)
    }

    /// Checks that the caller may write the key and all keys of the lease, which revoking the
    /// lease would delete together.
    pub(super) fn check_put_access(
        &self,
        request: &PutRequest,
        access: &Access,
    ) -> Result<(), Error> {
        access.check_write(&request.key, b"")?;
        self.leases.check_write_access(request.lease, access)?;
        if request.prev_kv { access.check_read(&request.key, b"") } else { Ok(()) }
    }

    /// Checks what [`Store::put`] can fail on.
    pub(super) fn check_put(&self, request: &PutRequest) -> Result<(), Error> {
        if request.ignore_value || request.ignore_lease {
            let live = self.index.get(&request.key).is_some_and(|entry| entry.is_live());
            if !live {
                return Err(Error::KeyNotFound);
            }
        }
        if request.lease != 0 && !self.leases.contains(request.lease) {
            return Err(Error::LeaseNotFound);
        }
        Ok(())
    }

    pub(super) fn put_in(
        &mut self,
        transaction: &mut Transaction,
        request: PutRequest,
    ) -> PutResponse {
        self.writes.puts += 1;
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
        self.leases.attach(&request.key, live.map_or(0, |entry| entry.lease), entry.lease);
        let needs_old = request.prev_kv || request.ignore_value;
        let old = live.filter(|_| needs_old).and_then(|entry| self.key_value(entry));
        let value = match &old {
            Some(old) if request.ignore_value => old.value.clone(),
            _ => request.value,
        };
        self.pending.push(Record {
            revision,
            previous: previous.map_or(Revision::ZERO, |entry| entry.revision),
            create_revision: entry.create_revision,
            version: entry.version,
            lease: entry.lease,
            key: request.key,
            value,
        });
        PutResponse { header: None, prev_kv: old.filter(|_| request.prev_kv) }
    }

    pub(super) fn delete_range_in(
        &mut self,
        transaction: &mut Transaction,
        request: &DeleteRangeRequest,
    ) -> DeleteRangeResponse {
        self.writes.deletes += 1;
        let range = KeyRange::new(&request.key, &request.range_end);
        let live: Vec<(Bytes, Entry)> = match &range {
            KeyRange::Single(key) => {
                let entry = self.index.get(key).filter(Entry::is_live);
                entry.map(|entry| (key.clone(), entry)).into_iter().collect()
            }
            _ => self
                .index
                .iter_live(&range)
                .map(|(key, entry)| (Bytes::copy_from_slice(key), entry))
                .collect(),
        };
        let mut response = DeleteRangeResponse::default();
        for (key, entry) in live {
            if request.prev_kv && transaction.needs_response {
                response.prev_kvs.extend(self.key_value(entry));
            }
            response.deleted += 1;
            self.delete_key(transaction, key);
        }
        response
    }

    /// Deletes a live key by writing a tombstone.
    fn delete_key(&mut self, transaction: &mut Transaction, key: Bytes) {
        let revision = transaction.next();
        let tombstone = Entry { revision, create_revision: 0, version: 0, lease: 0 };
        let previous = self.index.set(&key, tombstone);
        self.leases.attach(&key, previous.map_or(0, |entry| entry.lease), 0);
        self.pending.push(Record {
            revision,
            previous: previous.map_or(Revision::ZERO, |entry| entry.revision),
            create_revision: 0,
            version: 0,
            lease: 0,
            key,
            value: Bytes::new(),
        });
    }

    /// Grants a lease.
    ///
    /// # Errors
    /// [`Error::LeaseExists`].
    pub fn lease_grant(
        &mut self,
        request: &LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        self.leases.grant(request.id, request.ttl)?;
        Ok(LeaseGrantResponse { id: request.id, ttl: request.ttl, ..Default::default() })
    }

    /// Revokes a lease and deletes its keys in one transaction.
    ///
    /// # Errors
    /// Those of `access`, [`Error::LeaseNotFound`].
    pub fn lease_revoke(
        &mut self,
        request: &LeaseRevokeRequest,
        access: &Access,
    ) -> Result<LeaseRevokeResponse, Error> {
        self.leases.check_write_access(request.id, access)?;
        let keys = self.leases.revoke(request.id)?;
        let mut transaction = self.begin(true);
        for key in keys {
            self.writes.deletes += 1;
            self.delete_key(&mut transaction, Bytes::from(key));
        }
        self.commit(&transaction);
        Ok(LeaseRevokeResponse::default())
    }

    /// Sets a lease's remaining time.
    pub fn lease_checkpoint(&mut self, id: i64, remaining_s: i64) {
        self.leases.checkpoint(id, remaining_s);
    }

    /// Makes history below `request.revision` unreadable. [`Store::scrub`] frees it later.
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

    /// Runs one step of scrubbing, which frees records that compactions superseded. Processes
    /// about `records` records.
    pub fn scrub(&mut self, records: usize) -> ScrubProgress {
        let Self { log, index, compact_revision, compaction, .. } = self;
        compaction.scrub(log, index, *compact_revision, records)
    }

    /// Whether the next scrub step marks dead records. Only such a step changes the index.
    pub fn is_marking(&self) -> bool {
        self.compaction.must_mark(self.compact_revision)
    }

    /// Number of records that compaction found dead since the start.
    pub fn dead_records_total(&self) -> u64 {
        self.compaction.dead_records_total()
    }

    /// Makes the next scrub steps rewrite every block that has dead records.
    pub fn defragment(&mut self) {
        self.compaction.rewrite_all(&self.log);
    }

    /// Ends a batch: moves its records into the log and returns them.
    pub fn finish_batch(&mut self) -> Vec<Record> {
        let records = std::mem::take(&mut self.pending);
        let mut builder = BlockBuilder::for_records(&records);
        for record in &records {
            builder.push(record);
            if builder.bytes() >= BLOCK_BYTES {
                self.log_block(std::mem::take(&mut builder));
            }
        }
        self.log_block(builder);
        records
    }

    /// Number of writes since the last call.
    pub fn take_writes(&mut self) -> Writes {
        std::mem::take(&mut self.writes)
    }

    fn log_block(&mut self, builder: BlockBuilder) {
        if let Some(block) = builder.finish() {
            self.log.push(block);
        }
    }

    /// An immutable view of the store. Must be called between two batches.
    pub fn view(&self, applied_index: u64, applied_term: u64, cluster: Arc<ClusterState>) -> View {
        View {
            index: self.index.clone(),
            log: self.log.clone(),
            revision: self.revision,
            compact_revision: self.compact_revision,
            applied_index,
            applied_term,
            cluster,
        }
    }

    /// A new view after a scrub step, at the raft index of `last`.
    pub fn view_after_scrub(&self, last: &View) -> View {
        self.view(last.applied_index, last.applied_term, Arc::clone(&last.cluster))
    }

    fn key_value(&self, entry: Entry) -> Option<KeyValue> {
        let record = self.reader(None).record(entry.revision).expect("the writer may wait");
        record.map(|record| record.to_key_value())
    }
}

/// Checks that the caller may delete the range, and read it if it is returned.
pub(super) fn check_delete_access(
    request: &DeleteRangeRequest,
    access: &Access,
) -> Result<(), Error> {
    access.check_write(&request.key, &request.range_end)?;
    if request.prev_kv { access.check_read(&request.key, &request.range_end) } else { Ok(()) }
}
