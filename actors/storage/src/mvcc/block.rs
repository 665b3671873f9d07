//! A block is a sequence of records in revision order. The store keeps its history in blocks.

use std::ops::Range;

use bytes::Bytes;

use super::key_part::{KeyPart, KeyPartBuilder, to_u32};
use super::record::{self, CHECKSUM_LEN, Fields, Record};
use super::shared_key::SharedKey;
use crate::block_file::{MayWait, NoWait, Place, WaitPolicy};
use crate::codec::CodecError;
use crate::damage::Damage;
use crate::{KeyRange, Revision};

/// An immutable sequence of records. The newest records are in small blocks, older records in
/// blocks of about [`BLOCK_BYTES`].
///
/// A block has two parts. The [`KeyPart`] holds the records without their values. The *value part*
/// holds the values: `value │ checksum │ value │ checksum │ …`
#[derive(Debug)]
pub struct Block {
    first: Revision,
    last: Revision,
    keys: KeyPart,
    values: Values,
}

/// The location of a record: its block, and its *slot* (its index in that block).
pub(super) type Slot<'a> = (&'a Block, usize);

/// Where a block's values are: in memory or in a block file.
#[derive(Clone, Debug)]
enum Values {
    /// In memory, and not on disk yet.
    Unsaved(Bytes),
    /// In a block file that a [`Loader`](super::Loader) is still writing. The values are never read
    /// in this state, because a store is read only after it is loaded.
    Loading,
    /// In a block file, and perhaps cached.
    Saved(Place),
}

/// A block takes no more records once it has reached this size. The values of a full block thus
/// usually fit into 64 KiB.
pub const BLOCK_BYTES: usize = 60 * 1024;

/// Memory of a block in addition to its records: the block itself, its entry in the revision log,
/// and the allocator's rounding.
pub(super) const BLOCK_OVERHEAD_BYTES: usize = 320;

/// Version of the encoding of blocks in snapshots.
const BLOCK_VERSION: u8 = 1;

/// A block's values are all read at once if the wanted values make up at least
/// `1 / WHOLE_READ_DIVISOR` of their total size. Otherwise each wanted value is read separately.
const WHOLE_READ_DIVISOR: usize = 8;

/// A scan reads over a gap of this size between two values, which costs less than a system call.
const GAP_BYTES_MAX: usize = 4096;

impl Block {
    /// The first record's revision.
    pub fn first(&self) -> Revision {
        self.first
    }

    /// The last record's revision.
    pub fn last(&self) -> Revision {
        self.last
    }

    /// Number of records.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Size of all records in bytes.
    pub fn bytes(&self) -> usize {
        self.keys.records_bytes() + self.values_bytes()
    }

    /// Size of the record at `slot` in bytes.
    pub fn record_bytes(&self, slot: usize) -> usize {
        self.keys.record_bytes(slot) + self.value_range(slot).len()
    }

    /// Size of the value at `slot` in bytes.
    pub(super) fn value_bytes(&self, slot: usize) -> usize {
        without_checksum(self.value_range(slot)).len()
    }

    /// The record at `slot` without its value. `slot` must be below [`Block::len`].
    pub fn record_keys(&self, slot: usize) -> Record {
        self.keys.record(slot)
    }

    /// The revision of the record at `slot`.
    pub fn revision(&self, slot: usize) -> Revision {
        self.keys.revision(slot)
    }

    /// The key of the record at `slot`, without decoding the rest of the record.
    pub fn key(&self, slot: usize) -> &[u8] {
        self.keys.key(slot)
    }

    /// Whether the block may have a key in `range`. False positives are possible, false negatives
    /// are not.
    pub(super) fn may_have_keys_in(&self, range: &KeyRange) -> bool {
        self.keys.may_have_keys_in(range)
    }

    /// The record at index `slot` of this block, including its value.
    ///
    /// # Errors
    /// When the value is damaged, or on the disk and `wait` does not permit a read.
    pub fn record<W: WaitPolicy>(&self, slot: usize, wait: W) -> Result<Record, W::Error> {
        Ok(Record { value: self.value(slot, wait)?, ..self.record_keys(slot) })
    }

    /// The value of the record at `slot`.
    ///
    /// # Errors
    /// When the value is damaged, or on the disk and `wait` does not permit a read.
    pub(super) fn value<W: WaitPolicy>(&self, slot: usize, wait: W) -> Result<Bytes, W::Error> {
        let range = self.value_range(slot);
        let is_empty_value = range.len() == CHECKSUM_LEN;
        if is_empty_value {
            return Ok(Bytes::new());
        }
        match &self.values {
            Values::Unsaved(all) => Ok(all.slice(without_checksum(range))),
            Values::Loading => unreachable!("a store is read only after it is loaded"),
            Values::Saved(place) => {
                let is_valid =
                    |value: &[u8]| record::checked_value(self.revision(slot), value).is_some();
                let value = place.read_value(range, wait, is_valid)?;
                Ok(value.slice(without_checksum(0..value.len())))
            }
        }
    }

    /// The values of the records at `slots`. If these values are a large share of the block, all
    /// its values are fetched with one read.
    ///
    /// # Errors
    /// When a value is damaged, or on the disk and `wait` does not permit a read.
    pub fn values_at<W: WaitPolicy>(
        &self,
        slots: &[usize],
        wait: W,
    ) -> Result<Vec<Bytes>, W::Error> {
        let wanted_bytes: usize = slots.iter().map(|slot| self.value_range(*slot).len()).sum();
        let reads_separately =
            slots.len() < 2 || wanted_bytes * WHOLE_READ_DIVISOR < self.values_bytes();
        if reads_separately {
            return slots.iter().map(|slot| self.value(*slot, wait)).collect();
        }
        let values = self.values(wait)?;
        // Returning slices of `values` keeps the whole buffer in memory. That costs nothing if the
        // cache or the revision log holds the buffer anyway. Otherwise copy the wanted values,
        // unless they fill at least three quarters of the buffer.
        let must_copy = values.is_unique() && wanted_bytes * 4 < values.len() * 3;
        let value = |slot: &usize| {
            let range = without_checksum(self.value_range(*slot));
            if must_copy { Bytes::copy_from_slice(&values[range]) } else { values.slice(range) }
        };
        Ok(slots.iter().map(value).collect())
    }

    /// Calls `visit` with each index of `slots`, and the value at that slot. `slots` must ascend.
    /// Neighbouring values share one read, and no value enters the cache.
    ///
    /// # Errors
    /// When one of these values is damaged.
    pub(super) fn scan_values(
        &self,
        slots: &[usize],
        wait: MayWait,
        mut visit: impl FnMut(usize, &[u8]),
    ) -> Result<(), Damage> {
        let Some(place) = self.place().filter(|place| !place.has_cached_values()) else {
            let all = self.values(wait)?;
            for (index, slot) in slots.iter().enumerate() {
                visit(index, &all[without_checksum(self.value_range(*slot))]);
            }
            return Ok(());
        };
        let is_near =
            |a: &usize, b: &usize| self.keys.values_range(a + 1..*b).len() <= GAP_BYTES_MAX;
        let mut index = 0;
        for run in slots.chunk_by(is_near) {
            let span = self.keys.values_range(run[0]..run[run.len() - 1] + 1);
            let in_span = |slot: usize| {
                let range = self.value_range(slot);
                range.start - span.start..range.end - span.start
            };
            // As in `value`, an empty value stays readable even if its checksum is damaged.
            let is_intact = |bytes: &[u8], slot: usize| {
                let value = &bytes[in_span(slot)];
                value.len() == CHECKSUM_LEN
                    || record::checked_value(self.revision(slot), value).is_some()
            };
            let are_intact = |bytes: &[u8]| run.iter().all(|slot| is_intact(bytes, *slot));
            let bytes = place.read(span.clone(), wait, are_intact)?;
            for slot in run {
                visit(index, &bytes[without_checksum(in_span(*slot))]);
                index += 1;
            }
        }
        Ok(())
    }

    /// Returns one buffer with all of the block's values and their checksums. Use
    /// [`Self::record_in`] to take single values from the buffer.
    ///
    /// # Errors
    /// When the values are damaged, or on the disk and `wait` does not permit a read.
    pub fn values<W: WaitPolicy>(&self, wait: W) -> Result<Bytes, W::Error> {
        match &self.values {
            Values::Unsaved(all) => Ok(all.clone()),
            Values::Loading => unreachable!("a store is read only after it is loaded"),
            Values::Saved(place) => {
                let has_valid_checksums = |buffer: &[u8]| {
                    (0..self.len()).all(|slot| {
                        let value = &buffer[self.value_range(slot)];
                        record::checked_value(self.revision(slot), value).is_some()
                    })
                };
                place.read_values(self.values_bytes(), wait, has_valid_checksums)
            }
        }
    }

    /// Reads the block's values from the disk, and returns the slots of those that are unreadable
    /// or have a wrong checksum.
    pub(super) fn damaged_slots(&self) -> Vec<usize> {
        let Some(place) = self.place() else { return Vec::new() };
        let all = place.read_unchecked(0..self.values_bytes());
        let is_intact = |slot: usize| {
            let is_valid =
                |value: &[u8]| record::checked_value(self.revision(slot), value).is_some();
            let range = self.value_range(slot);
            match &all {
                Ok(all) => is_valid(&all[range]),
                // A bad sector need not cost the other values.
                Err(_) => place.read_unchecked(range).is_ok_and(|value| is_valid(&value)),
            }
        };
        (0..self.len()).filter(|slot| !is_intact(*slot)).collect()
    }

    /// The record at index `slot`, with its value taken from `values`. `values` must be the buffer
    /// that [`Self::values`] returned for this block.
    pub fn record_in(&self, slot: usize, values: &Bytes) -> Record {
        let value = values.slice(without_checksum(self.value_range(slot)));
        Record { value, ..self.record_keys(slot) }
    }

    /// Prefetches the block's values into the page cache. Does nothing if they are in memory.
    pub fn read_ahead(&self) {
        if let Values::Saved(place) = &self.values {
            place.read_ahead(self.values_bytes());
        }
    }

    /// Prefetches this block's values and the values of neighbouring blocks into the page cache.
    /// Each region of a block file is prefetched only once.
    pub(super) fn read_surroundings(&self) {
        if let Values::Saved(place) = &self.values {
            place.read_surroundings(self.values_bytes());
        }
    }

    /// The slot (index in this block) of the record with `revision`; `None` if there is none.
    pub fn find(&self, revision: Revision) -> Option<usize> {
        if !(self.first..=self.last).contains(&revision) {
            return None;
        }
        // Guess the slot. The guess is right within the block's first and last transaction, and in a
        // block whose transactions each changed one key. A compaction can make it wrong.
        // Guessing saves a fifth of the CPU time of a list.
        let guess = if revision.main == self.first.main {
            (revision.sub - self.first.sub) as usize
        } else if revision.main == self.last.main {
            (self.len() - 1).saturating_sub((self.last.sub - revision.sub) as usize)
        } else {
            revision.main.abs_diff(self.first.main) as usize
        };
        self.keys.find(revision, guess)
    }

    /// The slot (index in this block) of the first record whose revision is at least `revision`.
    pub fn lower_bound(&self, revision: Revision) -> usize {
        self.keys.lower_bound(revision)
    }

    pub(crate) fn keys(&self) -> &KeyPart {
        &self.keys
    }

    /// Returns a copy of the block that reuses existing allocations of its keys, to save memory.
    /// `find` looks up such an allocation; see [`KeyPart::with_shared_keys`].
    pub(super) fn with_shared_keys(
        &self,
        find: impl Fn(&[u8], Revision) -> Option<SharedKey>,
    ) -> Self {
        Self { keys: self.keys.with_shared_keys(find), values: self.values.clone(), ..*self }
    }

    /// Drops the block's values from memory. Call this after the values were handed to the writer
    /// of a block file.
    pub(super) fn without_values(self) -> Self {
        Self { values: Values::Loading, ..self }
    }

    /// Memory of the block in bytes. Does not count the values, or the bytes of the keys, which are
    /// in shared allocations.
    pub(super) fn memory_bytes(&self) -> usize {
        BLOCK_OVERHEAD_BYTES + self.keys.memory_bytes()
    }

    /// Size of the block in a block file.
    pub(crate) fn file_bytes(&self) -> usize {
        self.keys.file_bytes() + self.values_bytes()
    }

    /// Where the block is on disk; `None` if it is not saved yet.
    pub(crate) fn place(&self) -> Option<&Place> {
        match &self.values {
            Values::Unsaved(_) | Values::Loading => None,
            Values::Saved(place) => Some(place),
        }
    }

    /// Size of the block's values if they are not on disk yet, and otherwise 0.
    pub(super) fn unsaved_bytes(&self) -> usize {
        if self.place().is_none() { self.values_bytes() } else { 0 }
    }

    /// Size of the block's values if they are on disk, and otherwise 0.
    pub(super) fn saved_bytes(&self) -> usize {
        if self.place().is_some() { self.values_bytes() } else { 0 }
    }

    /// Adds the block's values to the value cache. `place` is the location on disk to which they
    /// were written. Does nothing unless this block holds its values in memory.
    pub(super) fn cache_at(&self, place: &Place) {
        if let Values::Unsaved(all) = &self.values {
            place.cache_values(all.clone());
        }
    }

    /// Returns a copy of the block that reads its values from `place` on disk.
    pub(super) fn saved_at(&self, place: Place) -> Self {
        Self { keys: self.keys.clone(), values: Values::Saved(place), ..*self }
    }

    /// Builds a block whose values stay on disk at `place`. `keys` is the encoded key part: the
    /// records without their values.
    ///
    /// # Errors
    /// When the key part is damaged.
    pub(crate) fn at_place(keys: &[u8], place: Place) -> Result<Self, CodecError> {
        Ok(Self::new(KeyPart::from_bytes(keys)?, Values::Saved(place)))
    }

    /// Encodes the records at `slots` for a snapshot. The encoding is a version byte, the number of
    /// records, a table with the end offset of each record, and then the records. The number and
    /// the offsets are little-endian `u32`s.
    ///
    /// # Errors
    /// When a value of the block is damaged.
    pub fn to_bytes(&self, slots: &[usize], wait: MayWait) -> Result<Vec<u8>, Damage> {
        let values = self.values(wait)?;
        // The table follows the version byte and the number of records.
        let table_start = 1 + 4;
        let records_start = table_start + slots.len() * 4;
        let mut out = Vec::with_capacity(records_start + self.bytes());
        out.push(BLOCK_VERSION);
        out.extend_from_slice(&to_u32(slots.len()).to_le_bytes());
        out.resize(records_start, 0);
        for (position, slot) in slots.iter().enumerate() {
            let value = &values[without_checksum(self.value_range(*slot))];
            self.keys.append_record(*slot, &mut out);
            record::join(value, &mut out);
            let end = to_u32(out.len() - records_start);
            let entry_start = table_start + position * 4;
            out[entry_start..entry_start + 4].copy_from_slice(&end.to_le_bytes());
        }
        Ok(out)
    }

    /// Decodes a block from a snapshot, and checks every record. The encoding is a version byte,
    /// the number of records, a table with the end offset of each record, and then the records.
    ///
    /// # Errors
    /// When the bytes are damaged, there are no records, or the records are not in revision order.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        let (&version, rest) = bytes.split_first().ok_or(CodecError::Truncated)?;
        if version != BLOCK_VERSION {
            return Err(CodecError::Invalid(format!("block format {version} is not known")));
        }
        let (count, rest) = rest.split_first_chunk::<4>().ok_or(CodecError::Truncated)?;
        let count = u32::from_le_bytes(*count) as usize;
        let (table, data) =
            rest.split_at_checked(count.saturating_mul(4)).ok_or(CodecError::Truncated)?;
        let mut builder = BlockBuilder::default();
        let mut start = 0;
        let (end_offsets, _) = table.as_chunks::<4>();
        for end in end_offsets {
            let end = u32::from_le_bytes(*end) as usize;
            let encoded = data.get(start..end).ok_or(CodecError::OutOfRange)?;
            let (without_value, value) = record::split(encoded)?;
            builder.push_encoded(without_value, value)?;
            start = end;
        }
        if start != data.len() {
            return Err(CodecError::TrailingBytes(data.len() - start));
        }
        builder.finish().ok_or(CodecError::Truncated)
    }

    fn new(keys: KeyPart, values: Values) -> Self {
        Self { first: keys.revision(0), last: keys.revision(keys.len() - 1), keys, values }
    }

    fn values_bytes(&self) -> usize {
        self.keys.values_bytes()
    }

    /// Byte range of the value at `slot`, including its checksum, in the block's buffer of values.
    fn value_range(&self, slot: usize) -> Range<usize> {
        self.keys.values_range(slot..slot + 1)
    }
}

/// Fuzz target: decodes `data` as a block of a snapshot, and as the key part of a block in a block
/// file. Must not panic or hang on any input.
pub fn fuzz_block(data: &[u8]) {
    if let Ok(keys) = KeyPart::from_bytes(data) {
        for slot in 0..keys.len() {
            drop(keys.record(slot));
        }
    }
    if let Ok(block) = Block::from_bytes(data) {
        for slot in 0..block.len() {
            drop(block.record(slot, NoWait));
        }
    }
}

fn without_checksum(range: Range<usize>) -> Range<usize> {
    range.start..range.end - CHECKSUM_LEN
}

/// Builds a [`Block`].
#[derive(Debug, Default)]
pub struct BlockBuilder {
    keys: KeyPartBuilder,
    values: Vec<u8>,
}

impl BlockBuilder {
    /// A builder with exactly the capacity for all records of `blocks`.
    pub fn with_capacity_of<'a>(blocks: &(impl Iterator<Item = &'a Block> + Clone)) -> Self {
        let record_count: usize = blocks.clone().map(Block::len).sum();
        let keys = KeyPartBuilder::with_capacity(record_count);
        let values_bytes: usize = blocks.clone().map(Block::values_bytes).sum();
        Self { keys, values: Vec::with_capacity(values_bytes) }
    }

    /// Builds a block from the first records of `records`, and advances the slice past them. Takes
    /// records until the block is full or no record is left. Returns `None` if `records` is empty.
    ///
    /// `find` looks up an existing allocation of a key; see [`KeyPart::with_shared_keys`].
    pub(super) fn take_block(
        records: &mut &[Record],
        find: impl Fn(&[u8], Revision) -> Option<SharedKey>,
    ) -> Option<Block> {
        // Measure the block first, so that its buffers never grow and each value is copied once.
        let mut count = 0;
        let mut bytes = 0;
        let mut values_bytes = 0;
        while bytes < BLOCK_BYTES
            && let Some(Record { key, value, .. }) = records.get(count)
        {
            count += 1;
            values_bytes += value.len() + CHECKSUM_LEN;
            bytes += record::FIELDS_BYTES_MIN + key.len() + value.len() + CHECKSUM_LEN;
        }
        let keys = KeyPartBuilder::with_capacity(count);
        let values = Vec::with_capacity(values_bytes);
        let mut builder = Self { keys, values };
        for record in records.split_off(..count)? {
            let shared_key = find(&record.key, record.previous);
            builder.push_with_key(record, shared_key);
        }
        builder.finish()
    }

    /// Size of the records added so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.keys.records_bytes() + self.values.len()
    }

    /// Adds a record. Its revision must be above the previous record's revision.
    pub fn push(&mut self, record: &Record) {
        self.push_with_key(record, None);
    }

    /// Adds a record. `shared_key` is an existing allocation of its key, if the caller has one.
    fn push_with_key(&mut self, record: &Record, shared_key: Option<SharedKey>) {
        record::encode_value(record.revision, &record.value, &mut self.values);
        self.keys.push(record, shared_key, self.values.len());
    }

    /// Adds a record that is given in two parts: the encoded record without its value, and the
    /// value.
    fn push_encoded(&mut self, without_value: &[u8], value: &[u8]) -> Result<(), CodecError> {
        let (fields, key) = Fields::decode(without_value)?;
        record::encode_value(fields.revision, value, &mut self.values);
        self.keys.push_decoded(&fields, key, self.values.len())
    }

    /// Adds copies of the records at the indexes `slots` of `block`. `values` must be the buffer
    /// that [`Block::values`] returned for `block`.
    pub fn copy(&mut self, block: &Block, values: &[u8], slots: Range<usize>) {
        self.keys.copy(&block.keys, slots.clone(), self.values.len());
        self.values.extend_from_slice(&values[block.keys.values_range(slots)]);
    }

    /// Builds the block. Returns `None` if no record was added.
    pub fn finish(self) -> Option<Block> {
        let Self { keys, values } = self;
        // Even an empty value has a checksum, so an empty buffer means that there are no records.
        if values.is_empty() {
            return None;
        }
        // The values may stay in memory for long, so copy them into a buffer of the exact size.
        // `shrink_to_fit` would not free the spare capacity, because mimalloc keeps a buffer in
        // place until half of it is unused.
        let values = if values.len() == values.capacity() {
            Bytes::from(values)
        } else {
            Bytes::copy_from_slice(&values)
        };
        Some(Block::new(keys.finish(), Values::Unsaved(values)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const WAIT: MayWait = MayWait::writer();

    fn put(main: i64, sub: u32, key: &str, value: &str) -> Record {
        Record {
            revision: Revision::new(main, sub),
            previous: Revision::ZERO,
            create_revision: main,
            version: 1,
            lease: 0,
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
        }
    }

    fn block(records: &[Record]) -> Block {
        let mut builder = BlockBuilder::default();
        for record in records {
            builder.push(record);
        }
        builder.finish().unwrap()
    }

    #[test]
    fn block_finds_records_by_revision() {
        let records = [put(2, 0, "a", "1"), put(4, 0, "b", "2"), put(4, 1, "c", "3")];
        let block = block(&records);
        assert_eq!(block.find(Revision::new(4, 1)), Some(2));
        assert_eq!(block.record(2, NoWait).unwrap(), records[2]);
        assert_eq!(block.key(1), b"b");
        assert_eq!(block.find(Revision::new(3, 0)), None);
        assert_eq!(block.lower_bound(Revision::new(3, 0)), 1);
        assert_eq!((block.first(), block.last()), (Revision::new(2, 0), Revision::new(4, 1)));
    }

    #[test]
    fn empty_builder_returns_no_block() {
        assert!(BlockBuilder::default().finish().is_none());
    }

    proptest! {
        #[test]
        fn block_survives_encoding_and_damage_never_panics(
            values in prop::collection::vec("[a-z]{0,20}", 1..30),
            flip in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let records: Vec<Record> =
                values.iter().zip(2..).map(|(value, main)| put(main, 0, "k", value)).collect();
            let all: Vec<usize> = (0..records.len()).collect();
            let mut bytes = block(&records).to_bytes(&all, WAIT).unwrap();
            let read = Block::from_bytes(&bytes).unwrap();
            for (slot, record) in records.iter().enumerate() {
                prop_assert_eq!(&read.record(slot, NoWait).unwrap(), record);
            }

            let at = flip.index(bytes.len());
            bytes[at] ^= 1 << bit;
            if let Ok(block) = Block::from_bytes(&bytes) {
                for slot in 0..block.len() {
                    block.record(slot, NoWait).unwrap();
                }
            }
            let mut keys = read.keys().to_bytes().to_vec();
            let at = flip.index(keys.len());
            keys[at] ^= 1 << bit;
            fuzz_block(&keys);
        }

        #[test]
        fn copied_records_equal_the_originals(
            values in prop::collection::vec("[a-z]{0,20}|[a-z]{120,260}", 2..30),
            cut in any::<prop::sample::Index>(),
        ) {
            let records: Vec<Record> =
                values.iter().zip(2..).map(|(value, main)| put(main, 0, value, value)).collect();
            let whole = block(&records);
            let values = whole.values(NoWait).unwrap();
            let cut = cut.index(records.len());
            let mut builder = BlockBuilder::default();
            builder.copy(&whole, &values, 0..cut);
            builder.copy(&whole, &values, cut..whole.len());
            let copy = builder.finish().unwrap();
            prop_assert_eq!(copy.keys().to_bytes(), whole.keys().to_bytes());
            prop_assert_eq!(copy.values(NoWait).unwrap(), values);
            let on_disk = KeyPart::from_bytes(&copy.keys().to_bytes()).unwrap();
            prop_assert_eq!(on_disk.file_bytes(), copy.keys().file_bytes());
            for (slot, record) in records.iter().enumerate() {
                prop_assert_eq!(&copy.record(slot, NoWait).unwrap(), record);
                prop_assert_eq!(on_disk.record(slot), copy.record_keys(slot));
                prop_assert_eq!(on_disk.record_bytes(slot), copy.keys().record_bytes(slot));
            }
        }
    }
}
