//! Hashes of the store. They equal etcd's hashes for the same history.
//!
//! etcd hashes its key bucket with CRC-32C: the bucket's name, then the key and the value of each
//! record in the database.

use bytes::Bytes;

use super::reader::ReadError;
use super::record::Record;
use super::view::View;
use crate::block_file::MayWait;
use crate::damage::Damage;
use crate::{KeyRange, Revision};

/// Name of the bucket in which etcd keeps its records.
const BUCKET: &[u8] = b"key";

/// A hash of the store's history up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// The CRC-32C.
    pub hash: u32,
    /// The store's compact revision for which the hash was computed; -1 when there was no
    /// compaction yet.
    pub compact_revision: i64,
    /// The revision up to which records were hashed.
    pub hash_revision: i64,
    /// The store's newest revision when the hash was computed.
    pub revision: i64,
    /// Whether the store has at least one key at `hash_revision`.
    pub has_keys: bool,
}

impl HashKv {
    /// Whether another member's `hash` proves that its store differs from this store. That hash
    /// must be for the same revision. `compact_revision` is the other member's compact revision.
    pub fn contradicts(&self, hash: u32, compact_revision: i64) -> bool {
        // If the store has no keys, etcd's hash includes compacted records that etcd has not
        // deleted yet. After a compaction, two healthy members may then have different hashes.
        let is_stable = self.has_keys || self.compact_revision <= 0;
        is_stable && compact_revision == self.compact_revision && hash != self.hash
    }
}

impl View {
    /// Hashes the history up to `revision`; 0 stands for the newest revision. Reads all records.
    ///
    /// A record at or below the compact revision is hashed only if a read at `revision` would
    /// return it. So the hash does not depend on how many dead records this member has freed.
    ///
    /// # Errors
    /// When the revision is compacted or in the future, or a value is damaged.
    pub fn hash_kv(&self, revision: i64, wait: MayWait) -> Result<HashKv, ReadError> {
        self.reader().check_revision(revision)?;
        let upto = if revision == 0 { self.revision } else { revision };
        let keeps_deletion = false;
        Ok(self.hash_history(self.compact_revision, upto, keeps_deletion, wait)?)
    }

    /// Computes the hash that etcd records for the latest compaction. The hash covers the records
    /// up to the current compact revision, including the records that this compaction removes.
    /// `previous` is the compact revision before this compaction.
    ///
    /// Call this on a view in which the latest compaction has not freed any records yet.
    ///
    /// # Errors
    /// When a value is damaged.
    pub fn hash_compaction(&self, previous: i64, wait: MayWait) -> Result<HashKv, Damage> {
        let upto = self.compact_revision;
        let records = self.log.keys_from(Revision::start_of(upto));
        let mut at_revision = records.take_while(|record| record.revision.main == upto);
        let keeps_deletion = at_revision.any(|record| record.is_tombstone());
        self.hash_history(previous, upto, keeps_deletion, wait)
    }

    /// Hashes the history up to revision `upto`, as if the store were compacted at
    /// `compact_revision`. Set `keeps_deletion` if the hash is for a compaction to `upto`, and a
    /// key was deleted at `upto`.
    fn hash_history(
        &self,
        compact_revision: i64,
        upto: i64,
        keeps_deletion: bool,
        wait: MayWait,
    ) -> Result<HashKv, Damage> {
        let all_keys = KeyRange::From(Bytes::new());
        let has_keys = self.reader().count(&all_keys, upto) > 0;
        // A record at or below `compact_revision` is hashed only if it is visible at revision
        // `visible_at`. Normally that is `upto`. But if no key exists at `upto`, etcd hashes the
        // records that were visible at `compact_revision`. In the hash of a compaction, etcd treats
        // a deletion at `upto` like an existing key.
        let visible_at = if has_keys || keeps_deletion { upto } else { compact_revision };
        let mut hash = crc32c::crc32c(BUCKET);
        let mut buffer = Vec::new();
        for record in self.records_from(Revision::ZERO, wait) {
            let record = record?;
            if record.revision.main > upto {
                break;
            }
            if record.revision.main > compact_revision || self.is_found_at(&record, visible_at) {
                hash = append(hash, &record, &mut buffer);
            }
        }
        Ok(HashKv {
            hash,
            compact_revision,
            hash_revision: upto,
            revision: self.revision,
            has_keys,
        })
    }

    /// Hashes all records, including dead records that are not freed yet.
    ///
    /// # Errors
    /// When a value is damaged.
    pub fn hash(&self, wait: MayWait) -> Result<u32, Damage> {
        let mut hash = crc32c::crc32c(BUCKET);
        let mut buffer = Vec::new();
        for record in self.records_from(Revision::ZERO, wait) {
            hash = append(hash, &record?, &mut buffer);
        }
        Ok(hash)
    }

    /// Whether a read of the record's key at `revision` finds this record.
    pub(super) fn is_found_at(&self, record: &Record, revision: i64) -> bool {
        let newest = self.index.get(&record.key);
        let found = newest.and_then(|entry| self.reader().find_at(entry, revision));
        found == Some(record.revision)
    }
}

/// Extends `hash` by a record, encoded as in etcd's database.
fn append(hash: u32, record: &Record, buffer: &mut Vec<u8>) -> u32 {
    let hash = crc32c::crc32c_append(hash, &record.database_key());
    record.encode_database_value(buffer);
    crc32c::crc32c_append(hash, buffer)
}
