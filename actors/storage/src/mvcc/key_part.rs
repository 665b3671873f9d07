//! The key part of a block: the block's records without their values. The key part is always in
//! memory. The values are in the block's *value part*, which may be on disk only.
//!
//! In a block file, each record has its own copy of its key:
//! ```text
//!   count u32 │ end of record and end of value, 2 × u32 for each record │ records …
//! ```
//! Numbers are little-endian. The end of a record is an offset from the start of `records`, and the
//! end of a value is an offset in the value part.
//!
//! In memory, a record consists of a row of a [`NumberTable`] and a pointer to its key. All records
//! of a key share one allocation of that key.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::number_table::NumberTable;
use super::record::{CHECKSUM_LEN, Fields, Record};
use super::shared_key::SharedKey;
use crate::codec::CodecError;
use crate::{KeyRange, Revision};

/// Size of the record count in a block file.
const COUNT_LEN: usize = 4;
/// Size of one record's entry in the offset table of a block file. The entry has two `u32` offsets:
/// the end of the record, and the end of its value.
const ENDS_LEN: usize = 8;

/// Indexes of the columns that are read without decoding the whole row; see [`to_row`].
const MAIN: usize = 0;
const SUB: usize = 1;
const VERSION: usize = 5;
const VALUES_END: usize = 7;

type Row = [u64; 8];

/// Converts a record to a row. The row stores the main revision relative to `base`, which is the
/// main revision of the block's first record.
fn to_row(fields: &Fields, base: i64, values_end: usize) -> Row {
    [
        fields.revision.main.wrapping_sub(base).cast_unsigned(),
        fields.revision.sub.into(),
        fields.previous_distance,
        fields.previous_sub.into(),
        fields.create_distance,
        fields.version,
        fields.lease.cast_unsigned(),
        values_end as u64,
    ]
}

/// The revision that a row stores in its columns `main` and `sub`. `main` is relative to `base`.
fn to_revision(base: i64, main: u64, sub: u64) -> Revision {
    Revision::new(base.wrapping_add_unsigned(main), sub as u32)
}

/// Converts a row back to the fields of its record. `base` is the main revision of the block's
/// first record.
fn to_fields(row: Row, base: i64) -> Fields {
    let [main, sub, previous_distance, previous_sub, create_distance, version, lease, _] = row;
    Fields {
        revision: to_revision(base, main, sub),
        previous_distance,
        previous_sub: previous_sub as u32,
        create_distance,
        version,
        lease: lease.cast_signed(),
    }
}

/// The records of a block without their values. A record's *slot* is its index in the block.
#[derive(Clone, Debug)]
pub(crate) struct KeyPart {
    /// The main revision of the first record.
    base: i64,
    rows: NumberTable<8>,
    keys: Arc<[SharedKey]>,
    /// Total encoded size of the records without their values.
    records_bytes: usize,
    values_bytes: usize,
    /// The lowest and the highest key. Computed on first use, because only watchers that catch up
    /// with the history need them.
    bounds: OnceLock<KeyBounds>,
}

/// The slots of the lowest and the highest key of a block.
#[derive(Clone, Copy, Debug)]
struct KeyBounds {
    lowest: u32,
    highest: u32,
}

impl KeyPart {
    /// Decodes the key part of a block file, and checks every record.
    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        let (count, rest) = bytes.split_first_chunk::<COUNT_LEN>().ok_or(CodecError::Truncated)?;
        let table_len = (u32::from_le_bytes(*count) as usize).saturating_mul(ENDS_LEN);
        if table_len == 0 {
            return Err(CodecError::Truncated);
        }
        let (table, records) = rest.split_at_checked(table_len).ok_or(CodecError::Truncated)?;
        let mut builder = KeyPartBuilder::with_capacity(table_len / ENDS_LEN);
        let mut start = 0;
        let mut values_start = 0;
        // The table has two 4-byte offsets per record: the end of the record, and of its value.
        let (offsets, _) = table.as_chunks::<4>();
        let (offset_pairs, _) = offsets.as_chunks::<2>();
        for ends in offset_pairs {
            let [end, values_end] = ends.map(|end| u32::from_le_bytes(end) as usize);
            if values_end < values_start + CHECKSUM_LEN {
                return Err(CodecError::OutOfRange);
            }
            let record = records.get(start..end).ok_or(CodecError::OutOfRange)?;
            let (fields, key) = Fields::decode(record)?;
            builder.push_decoded(&fields, key, values_end)?;
            start = end;
            values_start = values_end;
        }
        match records.len() - start {
            0 => Ok(builder.finish()),
            trailing => Err(CodecError::TrailingBytes(trailing)),
        }
    }

    /// Encodes the key part for a block file.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let table_end = COUNT_LEN + self.len() * ENDS_LEN;
        let mut bytes = Vec::with_capacity(self.file_bytes());
        bytes.extend_from_slice(&to_u32(self.len()).to_le_bytes());
        // Leave room for the offset table, which the loop fills in.
        bytes.resize(table_end, 0);
        for slot in 0..self.len() {
            self.append_record(slot, &mut bytes);
            let record_end = bytes.len() - table_end;
            let value_end = self.values_end(slot + 1);
            let ends = [record_end, value_end].map(|end| to_u32(end).to_le_bytes());
            let in_table = COUNT_LEN + slot * ENDS_LEN;
            bytes[in_table..in_table + ENDS_LEN].copy_from_slice(ends.as_flattened());
        }
        bytes.into()
    }

    /// Encodes the record at `slot`, with its key but without its value, and appends it to `out`.
    pub(super) fn append_record(&self, slot: usize, out: &mut Vec<u8>) {
        self.fields(slot).encode(self.key(slot), out);
    }

    /// Returns a copy whose keys reuse existing allocations where possible, to save memory.
    /// `find_outside` looks for an allocation outside this block. Its arguments are a key and the
    /// revision of that key's previous change.
    pub(super) fn with_shared_keys(
        &self,
        find_outside: impl Fn(&[u8], Revision) -> Option<SharedKey>,
    ) -> Self {
        let mut keys: Vec<SharedKey> = Vec::with_capacity(self.len());
        for (slot, own_key) in self.keys.iter().enumerate() {
            let previous = self.fields(slot).previous();
            let is_in_block = previous.main >= self.base;
            let earlier =
                if is_in_block { self.find(previous, slot.saturating_sub(1)) } else { None };
            let previous_key = earlier.and_then(|earlier| keys.get(earlier));
            let shared = match previous_key {
                Some(key) if key[..] == own_key[..] => key.clone(),
                _ => find_outside(own_key, previous).unwrap_or_else(|| own_key.clone()),
            };
            keys.push(shared);
        }
        Self { keys: keys.into(), ..self.clone() }
    }

    /// Number of records.
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Size of this key part in a block file: the record count, the offset table and the records.
    pub(crate) fn file_bytes(&self) -> usize {
        COUNT_LEN + self.len() * ENDS_LEN + self.records_bytes
    }

    /// Total encoded size of the records without their values.
    pub(super) fn records_bytes(&self) -> usize {
        self.records_bytes
    }

    /// Encoded size of the record at `slot`, without its value.
    pub(super) fn record_bytes(&self, slot: usize) -> usize {
        self.fields(slot).encoded_bytes(self.key(slot))
    }

    /// Memory of the records. Counts the pointers to the keys, but not the keys themselves.
    pub(super) fn memory_bytes(&self) -> usize {
        self.rows.memory_bytes() + size_of_val(&*self.keys)
    }

    /// The record at `slot`, without its value.
    pub(super) fn record(&self, slot: usize) -> Record {
        self.fields(slot).into_record(self.keys[slot].to_bytes())
    }

    pub(super) fn revision(&self, slot: usize) -> Revision {
        to_revision(self.base, self.rows.get(slot, MAIN), self.rows.get(slot, SUB))
    }

    pub(super) fn version(&self, slot: usize) -> u64 {
        self.rows.get(slot, VERSION)
    }

    pub(super) fn key(&self, slot: usize) -> &SharedKey {
        &self.keys[slot]
    }

    /// The slot of the record at `revision`. The slot `guess` is tried first.
    pub(super) fn find(&self, revision: Revision, guess: usize) -> Option<usize> {
        if guess < self.len() && self.revision(guess) == revision {
            return Some(guess);
        }
        let slot = self.lower_bound(revision);
        (slot < self.len() && self.revision(slot) == revision).then_some(slot)
    }

    /// The first slot whose revision is not below `revision`.
    pub(super) fn lower_bound(&self, revision: Revision) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            if self.revision(middle) < revision {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Whether `range` overlaps the span from this block's lowest key to its highest key. This lets
    /// a watcher skip most blocks of a large range deletion: such a deletion writes its tombstones
    /// in key order, so each of its blocks has a narrow span.
    pub(super) fn may_have_keys_in(&self, range: &KeyRange) -> bool {
        let bounds = self.bounds.get_or_init(|| self.find_bounds());
        let lowest = &self.keys[bounds.lowest as usize][..];
        let highest = &self.keys[bounds.highest as usize][..];
        highest >= range.start() && !range.is_past(lowest)
    }

    /// Finds the slots of the lowest and the highest key.
    fn find_bounds(&self) -> KeyBounds {
        let key = |slot: &usize| &self.keys[*slot][..];
        let lowest = (0..self.len()).min_by_key(key).unwrap_or(0);
        let highest = (0..self.len()).max_by_key(key).unwrap_or(0);
        KeyBounds { lowest: to_u32(lowest), highest: to_u32(highest) }
    }

    /// Total size of the block's values, including their checksums.
    pub(super) fn values_bytes(&self) -> usize {
        self.values_bytes
    }

    /// The byte range that the values of the records at `slots` take within the block's values,
    /// including their checksums.
    pub(super) fn values_range(&self, slots: Range<usize>) -> Range<usize> {
        self.values_end(slots.start)..self.values_end(slots.end)
    }

    /// Total size of the values of the first `count` records, including their checksums. This is
    /// also the offset at which the next value begins.
    fn values_end(&self, count: usize) -> usize {
        if count == 0 { 0 } else { self.rows.get(count - 1, VALUES_END) as usize }
    }

    pub(super) fn fields(&self, slot: usize) -> Fields {
        to_fields(self.rows.row(slot), self.base)
    }
}

/// Converts a count or an offset within a block. 32 bits are enough, because a block exceeds
/// [`BLOCK_BYTES`](super::block::BLOCK_BYTES) by at most one record, and the request size limit
/// keeps that record small.
pub(super) fn to_u32(count: usize) -> u32 {
    u32::try_from(count).expect("a block stays below 4 GiB")
}

/// Builds a [`KeyPart`]. Several methods take `values_end`: the total size of the block's values
/// and checksums, up to and including the added record.
#[derive(Debug, Default)]
pub(super) struct KeyPartBuilder {
    base: i64,
    rows: Vec<Row>,
    keys: Vec<SharedKey>,
    records_bytes: usize,
}

impl KeyPartBuilder {
    pub(super) fn with_capacity(records: usize) -> Self {
        let rows = Vec::with_capacity(records);
        let keys = Vec::with_capacity(records);
        Self { rows, keys, ..Self::default() }
    }

    /// Total encoded size of the records added so far, without their values.
    pub(super) fn records_bytes(&self) -> usize {
        self.records_bytes
    }

    /// Adds a record. To save memory, the record reuses an existing allocation of its key: `known`
    /// if given, or else the key of its previous record in this block. If there is neither, the key
    /// is copied.
    pub(super) fn push(&mut self, record: &Record, known: Option<SharedKey>, values_end: usize) {
        let shared = known.or_else(|| self.key_of_previous(record));
        let key = shared.unwrap_or_else(|| SharedKey::new(&record.key));
        self.push_row(&Fields::of(record), key, values_end);
    }

    /// Returns the shared key of the previous record of `record`'s key, if that previous record is
    /// in this builder.
    fn key_of_previous(&self, record: &Record) -> Option<SharedKey> {
        let slot =
            self.rows.binary_search_by_key(&record.previous, |row| self.revision(row)).ok()?;
        let key = &self.keys[slot];
        if key[..] == record.key[..] { Some(key.clone()) } else { None }
    }

    /// Adds a record that comes from a file or from another member.
    ///
    /// # Errors
    /// When the record's revision is not above the revision of the last added record.
    pub(super) fn push_decoded(
        &mut self,
        fields: &Fields,
        key: &[u8],
        values_end: usize,
    ) -> Result<(), CodecError> {
        let last_revision = self.rows.last().map_or(Revision::ZERO, |row| self.revision(row));
        if fields.revision <= last_revision {
            return Err(CodecError::Invalid("revisions are out of order".to_owned()));
        }
        self.push_row(fields, SharedKey::new(key), values_end);
        Ok(())
    }

    /// Copies the records at `slots` from `part`. `values_start` is the offset at which their
    /// values begin within the values of the new block.
    pub(super) fn copy(&mut self, part: &KeyPart, slots: Range<usize>, values_start: usize) {
        let old_values_start = part.values_end(slots.start);
        for slot in slots {
            let values_end = values_start + part.values_end(slot + 1) - old_values_start;
            self.push_row(&part.fields(slot), part.keys[slot].clone(), values_end);
        }
    }

    fn push_row(&mut self, fields: &Fields, key: SharedKey, values_end: usize) {
        if self.rows.is_empty() {
            self.base = fields.revision.main;
        }
        self.records_bytes += fields.encoded_bytes(&key);
        self.rows.push(to_row(fields, self.base, values_end));
        self.keys.push(key);
    }

    fn revision(&self, row: &Row) -> Revision {
        to_revision(self.base, row[MAIN], row[SUB])
    }

    pub(super) fn finish(self) -> KeyPart {
        let Self { base, rows, keys, records_bytes } = self;
        let values_bytes = rows.last().map_or(0, |row| row[VALUES_END] as usize);
        let rows = NumberTable::new(&rows);
        let keys = keys.into();
        KeyPart { base, rows, keys, records_bytes, values_bytes, bounds: OnceLock::new() }
    }
}
