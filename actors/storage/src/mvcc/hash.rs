//! Hashes of the store. They equal etcd's hashes for the same history.
//!
//! etcd hashes its key bucket with CRC-32C: the bucket's name, then the key and the value of each
//! record in the database.

use bytes::Bytes;
use prost::Message;

use super::record::Record;
use super::view::View;
use crate::block_file::MayWait;
use crate::{Error, KeyRange, Revision};

/// Name of the bucket in which etcd keeps its records.
const BUCKET: &[u8] = b"key";

/// A hash of the store's history up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// The CRC-32C.
    pub hash: u32,
    /// The compact revision at that time; -1 when there was no compaction yet.
    pub compact_revision: i64,
    /// The revision up to which records were hashed.
    pub hash_revision: i64,
    /// The newest revision at that time.
    pub revision: i64,
    /// Whether castd 0.1 computes the same hash. If not, members must not compare it.
    pub is_comparable: bool,
    /// Whether a key exists at `hash_revision`.
    pub has_keys: bool,
}

impl HashKv {
    /// Whether another member's hash at the same revision proves that the stores differ.
    pub fn contradicts(&self, hash: u32, compact_revision: i64) -> bool {
        // When no key exists, etcd also hashes compacted records that it has not deleted yet.
        let is_stable = self.has_keys || self.compact_revision <= 0;
        is_stable && compact_revision == self.compact_revision && hash != self.hash
    }
}

impl View {
    /// Hashes history up to `revision`, 0 for the newest. A record up to the compact revision
    /// counts only if it is visible at `revision`, so the hash does not depend on how many dead
    /// records a member has freed. Reads all records.
    ///
    /// # Errors
    /// [`Error::Compacted`] or [`Error::FutureRevision`].
    pub fn hash_kv(&self, revision: i64, wait: MayWait) -> Result<HashKv, Error> {
        self.reader().check_revision(revision)?;
        let upto = if revision == 0 { self.revision } else { revision };
        Ok(self.hash_history(self.compact_revision, upto, false, wait))
    }

    /// The hash of the last compaction: hashes history up to the compact revision, as it was before
    /// that compaction. `previous` is the compact revision before it. The compacted records must
    /// not be freed yet.
    pub fn hash_compaction(&self, previous: i64, wait: MayWait) -> HashKv {
        let upto = self.compact_revision;
        let records = self.log.keys_from(Revision::start_of(upto));
        let mut at_revision = records.take_while(|record| record.revision.main == upto);
        let keeps_deletion = at_revision.any(|record| record.is_tombstone());
        self.hash_history(previous, upto, keeps_deletion, wait)
    }

    fn hash_history(
        &self,
        compact_revision: i64,
        upto: i64,
        keeps_deletion: bool,
        wait: MayWait,
    ) -> HashKv {
        // When no key exists, etcd also hashes the records that the previous compaction has kept.
        // For the hash of a compaction, a deletion at its revision counts as a key.
        let has_keys = self.reader().count(&KeyRange::From(Bytes::new()), upto) > 0;
        let kept_at = if has_keys || keeps_deletion { upto } else { compact_revision };
        let mut hash = crc32c::crc32c(BUCKET);
        for record in self.records_from(Revision::ZERO, wait) {
            if record.revision.main > upto {
                break;
            }
            if record.revision.main > compact_revision || self.is_found_at(&record, kept_at) {
                hash = append(hash, &record);
            }
        }
        let is_comparable = has_keys || !keeps_deletion;
        HashKv {
            hash,
            compact_revision,
            hash_revision: upto,
            revision: self.revision,
            is_comparable,
            has_keys,
        }
    }

    /// Hashes all records, including dead records that are not freed yet.
    pub fn hash(&self, wait: MayWait) -> u32 {
        let records = self.records_from(Revision::ZERO, wait);
        records.fold(crc32c::crc32c(BUCKET), |hash, record| append(hash, &record))
    }

    /// Whether a read of the record's key at `revision` finds this record.
    pub(super) fn is_found_at(&self, record: &Record, revision: i64) -> bool {
        let newest = self.index.get(&record.key);
        let found = newest.and_then(|entry| self.reader().find_at(entry, revision));
        found == Some(record.revision)
    }
}

fn append(hash: u32, record: &Record) -> u32 {
    let hash = crc32c::crc32c_append(hash, &record.database_key());
    crc32c::crc32c_append(hash, &record.database_value().encode_to_vec())
}
