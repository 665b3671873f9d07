//! The key part of a block: everything of its records except the values. It is always in memory.
//!
//! ```text
//!   count u32 │ end of record and end of value, 2 × u32 for each record │ records …
//! ```
//! Numbers are little-endian, ends are offsets in the records and in the value part. A block file has
//! every key in its record. In memory, the record of a long key has an empty key instead, and the
//! key is shared with the index and with the key's other records.

use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;

use super::index::is_long_key;
use super::record::{self, CHECKSUM_LEN, Record};
use crate::codec::CodecError;
use crate::{KeyRange, Revision};

const COUNT_LEN: usize = 4;
const ENDS_LEN: usize = 8;

const CHECKED: &str = "a block's records were checked when it was built or decoded";

/// A long key, and the slot of its record.
type LongKey = (usize, Bytes);

#[derive(Clone, Debug)]
pub(crate) struct KeyPart {
    bytes: Bytes,
    /// In the order of their slots.
    long_keys: Box<[LongKey]>,
    /// The bytes that `long_keys` add in a block file.
    omitted_bytes: usize,
    /// The slots of the lowest and the highest key. Only watchers that catch up need them.
    bounds: OnceLock<(u32, u32)>,
}

impl KeyPart {
    /// Decodes the key part of a block file, and checks every record.
    pub(super) fn from_bytes(bytes: Bytes) -> Result<Self, CodecError> {
        let count = bytes.first_chunk::<COUNT_LEN>().ok_or(CodecError::Truncated)?;
        let count = u32::from_le_bytes(*count) as usize;
        let table_len = count.saturating_mul(ENDS_LEN).saturating_add(COUNT_LEN);
        if count == 0 || bytes.len() < table_len {
            return Err(CodecError::Truncated);
        }
        let (long_keys, bounds) = Default::default();
        let part = Self { bytes, long_keys, omitted_bytes: 0, bounds };
        let (mut ends, mut last) = ((0, 0), Revision::ZERO);
        for slot in 0..count {
            let (keys_end, values_end) = part.ends(slot + 1);
            if keys_end <= ends.0 || values_end < ends.1 + CHECKSUM_LEN {
                return Err(CodecError::OutOfRange);
            }
            ends = (keys_end, values_end);
            let revision = record::decode_keys(&part.bytes, part.record_range(slot))?.revision;
            if revision <= last {
                return Err(CodecError::Invalid("revisions are out of order".to_owned()));
            }
            last = revision;
        }
        match part.bytes.len() - table_len - ends.0 {
            0 => Ok(part),
            trailing => Err(CodecError::TrailingBytes(trailing)),
        }
    }

    /// Encodes it for a block file.
    pub(crate) fn to_bytes(&self) -> Bytes {
        if self.long_keys.is_empty() {
            return self.bytes.clone();
        }
        let mut whole = KeyPartBuilder::default();
        for slot in 0..self.len() {
            self.append_record(slot, &mut whole.records);
            whole.end_record(self.ends(slot + 1).1);
        }
        whole.finish().bytes
    }

    /// Appends the record at `slot` with its key to `out`.
    pub(super) fn append_record(&self, slot: usize, out: &mut Vec<u8>) {
        match self.long_key(slot) {
            Some(key) => record::encode_keys(&self.record(slot), key, out),
            None => out.extend_from_slice(&self.bytes[self.record_range(slot)]),
        }
    }

    /// The same records, with the long keys that `share` returns. `None` if no key is long.
    pub(super) fn with_shared_keys(&self, mut share: impl FnMut(&[u8]) -> Bytes) -> Option<Self> {
        if !(0..self.len()).any(|slot| is_long_key(self.key(slot))) {
            return None;
        }
        let mut shared = KeyPartBuilder::default();
        for slot in 0..self.len() {
            let mut record = self.record(slot);
            if is_long_key(&record.key) {
                record.key = share(&record.key);
            }
            shared.push(&record, self.ends(slot + 1).1);
        }
        Some(shared.finish())
    }

    /// Number of records.
    pub(super) fn len(&self) -> usize {
        u32_at(&self.bytes, 0)
    }

    /// Size in a block file.
    pub(crate) fn file_bytes(&self) -> usize {
        self.bytes.len() + self.omitted_bytes
    }

    /// Size of the records in a block file.
    pub(super) fn records_bytes(&self) -> usize {
        self.ends(self.len()).0 + self.omitted_bytes
    }

    /// Size of the record at `slot` in a block file.
    pub(super) fn record_bytes(&self, slot: usize) -> usize {
        self.record_range(slot).len() + self.long_key(slot).map_or(0, |it| record::key_bytes(it))
    }

    /// Memory of the records, without the shared keys.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() - COUNT_LEN + size_of_val(&*self.long_keys)
    }

    /// The record at `slot`, without its value.
    pub(super) fn record(&self, slot: usize) -> Record {
        let mut record = record::decode_keys(&self.bytes, self.record_range(slot)).expect(CHECKED);
        if let Some(key) = self.long_key(slot) {
            record.key = key.clone();
        }
        record
    }

    pub(super) fn revision(&self, slot: usize) -> Revision {
        record::revision_of(&self.bytes[self.record_range(slot)]).expect(CHECKED)
    }

    pub(super) fn key(&self, slot: usize) -> &[u8] {
        match self.long_key(slot) {
            Some(key) => key,
            None => record::key_of(&self.bytes[self.record_range(slot)]).expect(CHECKED),
        }
    }

    /// Whether `range` overlaps the span from the lowest to the highest key. A deletion writes its keys
    /// in order, so each of its blocks has a narrow span.
    pub(super) fn may_have_keys_in(&self, range: &KeyRange) -> bool {
        let (lowest, highest) = *self.bounds.get_or_init(|| {
            let key = |slot: &usize| self.key(*slot);
            let slot = |found: Option<usize>| to_u32(found.unwrap_or(0));
            (slot((0..self.len()).min_by_key(key)), slot((0..self.len()).max_by_key(key)))
        });
        self.key(highest as usize) >= range.start() && !range.is_past(self.key(lowest as usize))
    }

    /// Size of the value part.
    pub(super) fn values_bytes(&self) -> usize {
        self.ends(self.len()).1
    }

    /// Range of the values of `slots`, with their checksums, in the value part.
    pub(super) fn values_range(&self, slots: Range<usize>) -> Range<usize> {
        self.ends(slots.start).1..self.ends(slots.end).1
    }

    fn long_key(&self, slot: usize) -> Option<&Bytes> {
        let at = self.long_keys.binary_search_by_key(&slot, |(slot, _)| *slot).ok()?;
        Some(&self.long_keys[at].1)
    }

    /// The ends of the first `records` records, and of their values.
    fn ends(&self, records: usize) -> (usize, usize) {
        match records.checked_sub(1) {
            None => (0, 0),
            Some(slot) => {
                let at = COUNT_LEN + slot * ENDS_LEN;
                (u32_at(&self.bytes, at), u32_at(&self.bytes, at + 4))
            }
        }
    }

    fn record_range(&self, slot: usize) -> Range<usize> {
        self.records_range(slot..slot + 1)
    }

    fn records_range(&self, slots: Range<usize>) -> Range<usize> {
        let start = COUNT_LEN + self.len() * ENDS_LEN;
        start + self.ends(slots.start).0..start + self.ends(slots.end).0
    }
}

fn u32_at(bytes: &[u8], at: usize) -> usize {
    let number = bytes[at..].first_chunk().expect("the table was checked");
    u32::from_le_bytes(*number) as usize
}

/// 32 bits are enough: a block is full at the first record beyond
/// [`BLOCK_BYTES`](super::block::BLOCK_BYTES), and the request limit keeps that record small.
pub(super) fn to_u32(count: usize) -> u32 {
    u32::try_from(count).expect("a block stays below 4 GiB")
}

/// Builds a [`KeyPart`]. `values_end` is the size of the value part with the record's value.
#[derive(Debug, Default)]
pub(super) struct KeyPartBuilder {
    ends: Vec<(u32, u32)>,
    records: Vec<u8>,
    long_keys: Vec<LongKey>,
    omitted_bytes: usize,
}

impl KeyPartBuilder {
    /// A builder with exactly the capacity for all records of `parts`.
    pub(super) fn with_capacity_of<'a>(parts: impl Iterator<Item = &'a KeyPart> + Clone) -> Self {
        Self {
            ends: Vec::with_capacity(parts.clone().map(KeyPart::len).sum()),
            records: Vec::with_capacity(parts.map(|part| part.ends(part.len()).0).sum()),
            ..Self::default()
        }
    }

    /// Size of the records so far, as in a block file.
    pub(super) fn records_bytes(&self) -> usize {
        self.records.len() + self.omitted_bytes
    }

    /// Adds a record, and shares its key if that is long.
    pub(super) fn push(&mut self, record: &Record, values_end: usize) {
        if is_long_key(&record.key) {
            self.add_long_key(self.ends.len(), &record.key);
            record::encode_keys(record, b"", &mut self.records);
        } else {
            record::encode_keys(record, &record.key, &mut self.records);
        }
        self.end_record(values_end);
    }

    /// Adds a record that is already encoded with its whole key, however long the key is.
    pub(super) fn push_encoded(&mut self, record: &[u8], values_end: usize) {
        self.records.extend_from_slice(record);
        self.end_record(values_end);
    }

    /// Adds records of `part`. Their values begin at `values_start`.
    pub(super) fn copy(&mut self, part: &KeyPart, slots: Range<usize>, values_start: usize) {
        let (first, records_start) = (part.ends(slots.start), self.records.len());
        let skipped = part.long_keys.partition_point(|(slot, _)| *slot < slots.start);
        for (slot, key) in part.long_keys[skipped..].iter().take_while(|it| it.0 < slots.end) {
            self.add_long_key(self.ends.len() + slot - slots.start, key);
        }
        self.records.extend_from_slice(&part.bytes[part.records_range(slots.clone())]);
        self.ends.extend(slots.map(|slot| {
            let end = part.ends(slot + 1);
            (to_u32(records_start + end.0 - first.0), to_u32(values_start + end.1 - first.1))
        }));
    }

    fn add_long_key(&mut self, slot: usize, key: &Bytes) {
        self.omitted_bytes += record::key_bytes(key);
        self.long_keys.push((slot, key.clone()));
    }

    fn end_record(&mut self, values_end: usize) {
        self.ends.push((to_u32(self.records.len()), to_u32(values_end)));
    }

    pub(super) fn finish(self) -> KeyPart {
        let Self { ends, records, long_keys, omitted_bytes } = self;
        let mut bytes = Vec::with_capacity(COUNT_LEN + ends.len() * ENDS_LEN + records.len());
        bytes.extend_from_slice(&to_u32(ends.len()).to_le_bytes());
        for (record_end, values_end) in ends {
            bytes.extend_from_slice(&record_end.to_le_bytes());
            bytes.extend_from_slice(&values_end.to_le_bytes());
        }
        bytes.extend_from_slice(&records);
        let (bytes, long_keys) = (bytes.into(), long_keys.into());
        KeyPart { bytes, long_keys, omitted_bytes, bounds: OnceLock::new() }
    }
}
