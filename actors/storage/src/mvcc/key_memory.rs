//! Measures the memory that keys and their history take. Keys always stay in memory, unlike values.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Add;

use castd_proto::mvccpb::KeyValue;

use super::block::{BLOCK_BYTES, BLOCK_OVERHEAD_BYTES};
use super::index::IndexMemory;
use super::record::{CHECKSUM_LEN, FIELDS_BYTES_MIN};
use super::view::View;

/// Typical memory of one record without its value. Includes the average cost per record of the
/// index that speeds up reads of old revisions (see `shortcuts.rs`).
const RECORD_BYTES: u64 = 32;
/// Memory of a key's first record. It is less than [`RECORD_BYTES`], because a first record has no
/// link to a previous record, and no entry in the index of `shortcuts.rs`.
const FIRST_RECORD_BYTES: u64 = 16;
/// If any record of a block has a lease, every record of that block takes this many more bytes.
const LEASE_BYTES: u64 = 8;

/// The memory of keys and their history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyMemory {
    /// Memory in use by the indexes and by the records, not counting values.
    pub used_bytes: u64,
    /// Additional memory that deleting all keys would need: one tombstone for each key, and a copy
    /// of the index.
    pub deletion_bytes: u64,
}

impl KeyMemory {
    fn new(index: IndexMemory, live_keys: u64, other_bytes: u64) -> Self {
        Self {
            used_bytes: index.own_bytes() + index.short_keys_bytes + other_bytes,
            deletion_bytes: index.leaves_bytes + live_keys * RECORD_BYTES,
        }
    }
}

/// Limits for the memory of keys and their history, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyBudget {
    /// The limit of the memory in use.
    pub used_bytes: u64,
    /// The limit of the peak memory during a deletion of all keys.
    pub deleting_bytes: u64,
}

impl KeyBudget {
    /// The effective limit for `memory.used_bytes`. It is low enough that deleting all keys, which
    /// needs `memory.deletion_bytes` in addition, would also stay within this budget.
    pub fn room_bytes(self, memory: KeyMemory) -> u64 {
        let limit_before_deletion = self.deleting_bytes.saturating_sub(memory.deletion_bytes);
        self.used_bytes.min(limit_before_deletion)
    }
}

impl View {
    /// The memory of the keys and their history.
    pub fn key_memory(&self) -> KeyMemory {
        let other_indexes = self.shortcuts.memory_bytes() + self.leased_keys.memory_bytes();
        let other_bytes = self.log.key_parts_bytes() + other_indexes;
        KeyMemory::new(self.index.memory(), self.keys(), other_bytes)
    }
}

/// Estimates the [`KeyMemory`] of records without loading them.
#[derive(Debug, Default)]
pub struct KeyMemoryEstimate {
    hasher: RandomState,
    /// Maps the hash of each key seen so far to the number of bytes that the key takes in the index
    /// of leased keys; 0 if the key has no lease.
    keys: HashMap<u64, u32>,
    index: IndexMemory,
    records: u64,
    /// Estimated total size of the encoded records with their values. Used to estimate the number
    /// of blocks.
    stored_bytes: u64,
    has_leases: bool,
}

impl KeyMemoryEstimate {
    /// Adds the next record.
    pub fn add(&mut self, record: &KeyValue) {
        let KeyValue { key, value, lease, .. } = record;
        let memory = IndexMemory::of_key(key);
        let leased_bytes = if *lease == 0 { 0 } else { (memory.own_bytes() + LEASE_BYTES) as u32 };
        let key_hash = self.hasher.hash_one(key);
        let is_new_key = self.keys.insert(key_hash, leased_bytes).is_none();
        if is_new_key {
            self.index = self.index.combine(memory, u64::add);
        }
        self.records += 1;
        let bytes = FIELDS_BYTES_MIN + key.len() + value.len() + CHECKSUM_LEN;
        // Even a very large record adds only one block.
        self.stored_bytes += bytes.min(BLOCK_BYTES) as u64;
        self.has_leases |= *lease != 0;
    }

    /// Returns the estimate, which counts deleted keys as if they still existed.
    pub fn finish(self) -> KeyMemory {
        let keys = self.keys.len() as u64;
        let records_bytes = keys * FIRST_RECORD_BYTES + (self.records - keys) * RECORD_BYTES;
        let blocks = self.stored_bytes / BLOCK_BYTES as u64;
        let blocks_bytes = blocks * BLOCK_OVERHEAD_BYTES as u64;
        let mut leases_bytes: u64 = self.keys.into_values().map(u64::from).sum();
        if self.has_leases {
            leases_bytes += self.records * LEASE_BYTES;
        }
        KeyMemory::new(self.index, keys, records_bytes + blocks_bytes + leases_bytes)
    }
}
