//! Computes the hash that a running etcd would report for the key-value history in its database.
//! Does not hold the values in memory.

use std::collections::HashMap;
use std::path::Path;

use bytes::Bytes;
use castd_bbolt::etcd::KEYS;

use super::error::EtcdError;
use super::import::DatabaseFile;
use crate::Revision;
use crate::mvcc::Record;

/// The key-value history in the database file of a stopped etcd member.
pub struct StoredHistory {
    file: DatabaseFile,
    revision: i64,
    compact_revision: i64,
    /// For each key that currently exists, the revision of its newest record. Sorted.
    live: Vec<Revision>,
}

impl StoredHistory {
    /// Opens the database and scans all its records once. During the scan, all keys that currently
    /// exist are held in memory.
    ///
    /// # Errors
    /// When the file is damaged or not a database of etcd.
    pub fn read(path: &Path) -> Result<Self, EtcdError> {
        let file = DatabaseFile::open(path)?;
        let compact_revision = file.compact_revision()?;
        let mut newest = compact_revision.max(1);
        let mut live: HashMap<Bytes, Revision> = HashMap::new();
        file.visit_records(|key, value| {
            let (revision, is_tombstone, pair) = file.parse_record(key, value)?;
            newest = newest.max(revision.main);
            if is_tombstone {
                live.remove(&pair.key);
            } else {
                live.insert(pair.key, revision);
            }
            Ok(())
        })?;
        let mut live: Vec<Revision> = live.into_values().collect();
        live.sort_unstable();
        Ok(Self { file, revision: newest, compact_revision, live })
    }

    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction; -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Whether any key currently exists. This matters when hashes are compared: if no key exists,
    /// etcd's hash also covers compacted records.
    pub fn has_keys(&self) -> bool {
        !self.live.is_empty()
    }

    /// Computes the `HashKV` hash at the newest revision, as if the history had been compacted at
    /// `compact_revision`.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn hash(&self, compact_revision: i64) -> Result<u32, EtcdError> {
        let mut hash = crc32c::crc32c(KEYS.as_bytes());
        self.file.visit_records(|key, value| {
            let is_hashed = Record::parse_database_key(key).is_some_and(|(revision, _)| {
                revision.main > compact_revision || self.live.binary_search(&revision).is_ok()
            });
            if is_hashed {
                hash = crc32c::crc32c_append(hash, key);
                hash = crc32c::crc32c_append(hash, value);
            }
            Ok(())
        })?;
        Ok(hash)
    }
}
