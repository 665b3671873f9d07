//! Records: one change of one key, and its encoding in the revision log.

use bytes::Bytes;
use castd_bbolt::etcd::RecordKey;
use smallvec::SmallVec;

use super::index::Entry;
use super::pair::Pair;
use crate::Revision;
use crate::codec;

/// A put or a deletion of one key. Cloning a record copies no data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The revision of the change. `revision.main` is the key's mod revision.
    pub revision: Revision,
    /// The revision of the previous change of the same key; zero when there was none. Reads of old
    /// revisions follow these links backward.
    pub previous: Revision,
    /// The revision that created the key; 0 for a deletion.
    pub create_revision: i64,
    /// Number of puts since the key was created; 0 for a deletion.
    pub version: i64,
    /// The lease the key is attached to; 0 for none.
    pub lease: i64,
    /// The key.
    pub key: Bytes,
    /// The value; empty for a deletion.
    pub value: Bytes,
}

impl Record {
    /// Whether the record is a deletion.
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// The placeholder that a restore with `--bump-revision` writes at the new revision. etcd
    /// writes a database entry with an empty value, which it then reads as a put of the empty key.
    /// Clients cannot write or delete the empty key. So the placeholder is included in hashes, and
    /// survives compactions until another such restore replaces it.
    pub(crate) fn bump_pair(revision: i64) -> castd_proto::mvccpb::KeyValue {
        castd_proto::mvccpb::KeyValue {
            create_revision: revision,
            version: 1,
            ..Default::default()
        }
    }

    /// The record as clients see it. A deletion has a key and a mod revision only.
    pub fn into_key_value(self) -> castd_proto::mvccpb::KeyValue {
        castd_proto::mvccpb::KeyValue {
            key: self.key,
            create_revision: self.create_revision,
            mod_revision: self.revision.main,
            version: self.version,
            value: self.value,
            lease: self.lease,
        }
    }

    /// Returns the record as clients see it, without consuming the record.
    pub fn to_key_value(&self) -> castd_proto::mvccpb::KeyValue {
        self.clone().into_key_value()
    }
}

impl Record {
    /// The key of the record in etcd's database: its revision, and a mark if it is a deletion.
    pub(crate) fn database_key(&self) -> SmallVec<u8, 24> {
        let Revision { main, sub } = self.revision;
        RecordKey { revision: main, number: sub, is_tombstone: self.is_tombstone() }.encode()
    }

    /// Parses the key of a record in etcd's database. Returns the revision, and whether the record
    /// is a deletion.
    pub fn parse_database_key(key: &[u8]) -> Option<(Revision, bool)> {
        RecordKey::decode(key)
            .map(|key| (Revision::new(key.revision, key.number), key.is_tombstone))
    }

    /// Replaces the content of `out` by the value of the record in etcd's database.
    pub(crate) fn encode_database_value(&self, out: &mut Vec<u8>) {
        let pair = self.database_pair();
        out.clear();
        pair.encode_head(self.value.len(), out);
        out.extend_from_slice(&self.value);
        pair.encode_tail(out);
    }

    /// Size of the value of the record in etcd's database, if its own value has `value_bytes`.
    pub(crate) fn database_value_bytes(&self, value_bytes: usize) -> usize {
        self.database_pair().encoded_bytes(value_bytes)
    }

    fn database_pair(&self) -> Pair<'_> {
        // For a deletion, etcd stores only the key. A record with the empty key is the placeholder
        // from `--bump-revision` (see `bump_pair`), for which etcd stores an empty value.
        let is_bare = self.is_tombstone() || self.key.is_empty();
        let entry = if is_bare { Entry::default() } else { Fields::of(self).entry() };
        Pair { key: &self.key, entry, at: None }
    }
}

/// The fields that follow the revision in an encoded record. The value is not among them. The
/// previous revision and the create revision are stored as distances from the record's own
/// revision, because bincode encodes small numbers in one byte.
#[derive(bincode::Encode, bincode::BorrowDecode)]
struct RecordKeys<'a> {
    previous_distance: u64,
    previous_sub: u32,
    create_distance: u64,
    version: u64,
    lease: i64,
    key: &'a [u8],
}

/// Bytes of the revision at the start of an encoded record: 8 for `main` and 4 for `sub`,
/// big-endian.
const REVISION_LEN: usize = 12;

/// Minimum size of an encoded record, not counting the bytes of its key and value. Each of the six
/// fields of [`RecordKeys`] takes at least one byte.
pub(super) const FIELDS_BYTES_MIN: usize = REVISION_LEN + 6;

/// Bytes of the checksum after each value.
pub(super) const CHECKSUM_LEN: usize = 4;

/// The numeric fields of a record, as they are stored. The previous revision and the create
/// revision are stored relative to the record's own revision; see [`distance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fields {
    pub(super) revision: Revision,
    pub(super) previous_distance: u64,
    pub(super) previous_sub: u32,
    pub(super) create_distance: u64,
    pub(super) version: u64,
    pub(super) lease: i64,
}

impl Fields {
    /// Extracts the numeric fields of `record`.
    pub(super) fn of(record: &Record) -> Self {
        Self {
            revision: record.revision,
            previous_distance: distance(record.revision.main, record.previous.main),
            previous_sub: record.previous.sub,
            create_distance: distance(record.revision.main, record.create_revision),
            version: record.version.unsigned_abs(),
            lease: record.lease,
        }
    }

    /// The revision of the key's previous change; zero when there was none.
    pub(super) fn previous(&self) -> Revision {
        let main = revision_at_distance(self.revision.main, self.previous_distance);
        Revision::new(main, self.previous_sub)
    }

    /// The record as the index describes it.
    pub(super) fn entry(&self) -> Entry {
        Entry {
            revision: self.revision,
            create_revision: revision_at_distance(self.revision.main, self.create_distance),
            version: self.version.cast_signed(),
            lease: self.lease,
        }
    }

    /// Builds a record from these fields and `key`, with an empty value.
    pub(super) fn into_record(self, key: Bytes) -> Record {
        let Entry { revision, create_revision, version, lease } = self.entry();
        let previous = self.previous();
        Record { revision, previous, create_revision, version, lease, key, value: Bytes::new() }
    }

    /// Appends the record without its value to `out`.
    pub(super) fn encode(&self, key: &[u8], out: &mut Vec<u8>) {
        let Self { revision, previous_distance, previous_sub, create_distance, version, lease } =
            *self;
        out.extend_from_slice(&revision.main.to_be_bytes());
        out.extend_from_slice(&revision.sub.to_be_bytes());
        let part =
            RecordKeys { previous_distance, previous_sub, create_distance, version, lease, key };
        codec::append(&part, out);
    }

    /// The number of bytes that [`Self::encode`] appends.
    pub(super) fn encoded_bytes(&self, key: &[u8]) -> usize {
        let Self { previous_distance, previous_sub, create_distance, version, lease, .. } = *self;
        // bincode uses zigzag encoding for signed numbers, which moves the sign to the lowest bit.
        let lease = ((lease << 1) ^ (lease >> 63)).cast_unsigned();
        let numbers = [
            previous_distance,
            previous_sub.into(),
            create_distance,
            version,
            lease,
            key.len() as u64,
        ];
        // The sizes of bincode's variable-length integers.
        let number_bytes = |number: u64| match number {
            0..=250 => 1,
            251..=0xffff => 3,
            0x1_0000..=0xffff_ffff => 5,
            _ => 9,
        };
        REVISION_LEN + numbers.into_iter().map(number_bytes).sum::<usize>() + key.len()
    }

    /// Decodes what [`Self::encode`] appended. Also returns the key.
    ///
    /// # Errors
    /// When `bytes` is not exactly one encoded record without its value.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), codec::CodecError> {
        let revision = revision_of(bytes).ok_or(codec::CodecError::Truncated)?;
        let RecordKeys { previous_distance, previous_sub, create_distance, version, lease, key } =
            codec::read_borrowed(&bytes[REVISION_LEN..])?;
        // `Record::version` is an `i64`, so reject larger numbers.
        i64::try_from(version).map_err(|_| codec::CodecError::OutOfRange)?;
        Ok((
            Self { revision, previous_distance, previous_sub, create_distance, version, lease },
            key,
        ))
    }
}

/// Appends the value of the record at `revision` to `out`, with its checksum. The checksum also
/// covers the revision, so that an intact value in the wrong place is detected.
pub(super) fn encode_value(revision: Revision, value: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(value);
    out.extend_from_slice(&checksum(revision, value).to_le_bytes());
}

/// Verifies bytes that [`encode_value`] has appended, and returns the value; `None` when they are
/// damaged.
pub(super) fn checked_value(revision: Revision, bytes: &[u8]) -> Option<&[u8]> {
    let (value, stored_checksum) = bytes.split_last_chunk::<CHECKSUM_LEN>()?;
    let is_intact = u32::from_le_bytes(*stored_checksum) == checksum(revision, value);
    is_intact.then_some(value)
}

/// The CRC-32C of `value`, seeded with a hash of the record's revision.
fn checksum(revision: Revision, value: &[u8]) -> u32 {
    // The constant only serves to mix the bits.
    let seed = (revision.main as u32).wrapping_mul(0x9e37_79b9) ^ revision.sub;
    crc32c::crc32c_append(seed, value)
}

/// The revision of an encoded record; `None` when the bytes are too short.
fn revision_of(bytes: &[u8]) -> Option<Revision> {
    let main = bytes.get(..8)?.try_into().ok()?;
    let sub = bytes.get(8..REVISION_LEN)?.try_into().ok()?;
    Some(Revision::new(i64::from_be_bytes(main), u32::from_be_bytes(sub)))
}

/// The key of the encoded record at the start of `bytes`; `None` when `bytes` is too short. Any
/// bytes after the key are ignored.
fn key_of(bytes: &[u8]) -> Option<&[u8]> {
    let mut rest = bytes.get(REVISION_LEN..)?;
    for _ in 0..NUMBERS_BEFORE_KEY {
        let skipped_len = number_len(*rest.first()?);
        rest = rest.get(skipped_len..)?;
    }
    // The key is prefixed with its length.
    let prefix_len = number_len(*rest.first()?);
    let (prefix, rest) = rest.split_at_checked(prefix_len)?;
    let key_len = match prefix {
        [len] => usize::from(*len),
        // A width marker, followed by the length in little-endian order.
        [_, digits @ ..] => {
            digits.iter().rev().fold(0, |len, byte| (len << 8) | usize::from(*byte))
        }
        [] => return None,
    };
    rest.get(..key_len)
}

/// Number of fields of [`RecordKeys`] before the key.
const NUMBERS_BEFORE_KEY: usize = 5;

/// The size of a bincode integer whose first byte is `first`. A number up to 250 takes just that
/// byte. A higher first byte is a marker that says whether 2, 4, 8 or 16 bytes follow.
fn number_len(first: u8) -> usize {
    match first {
        0..=250 => 1,
        251 => 3,
        252 => 5,
        253 => 9,
        254.. => 17,
    }
}

/// Completes an encoded record by appending the length and the bytes of its `value`. `out` must end
/// with the record's other fields, as [`Fields::encode`] writes them. Snapshots contain records in
/// this form.
pub(super) fn join(value: &[u8], out: &mut Vec<u8>) {
    codec::append(&value, out);
}

/// Splits a record that [`join`] has completed into two parts: the encoded fields with the key, and
/// the value.
pub(super) fn split(bytes: &[u8]) -> Result<(&[u8], &[u8]), codec::CodecError> {
    let key = key_of(bytes).ok_or(codec::CodecError::Truncated)?;
    // `key` is a slice of `bytes`, so the difference of the addresses is the offset at which the
    // key ends.
    let key_end = key.as_ptr_range().end as usize - bytes.as_ptr() as usize;
    let (fields_and_key, value) = bytes.split_at(key_end);
    Ok((fields_and_key, codec::read_borrowed(value)?))
}

/// Encodes the revision `earlier` relative to `main`, as `main - earlier + 1`. If there is no
/// earlier revision (`earlier` is 0), the result is 0.
fn distance(main: i64, earlier: i64) -> u64 {
    if earlier == 0 { 0 } else { main.abs_diff(earlier) + 1 }
}

/// Reverses [`distance`]: returns the earlier revision, or 0 if there is none.
fn revision_at_distance(main: i64, distance: u64) -> i64 {
    if distance == 0 { 0 } else { main.wrapping_sub_unsigned(distance - 1) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_width(range: std::ops::Range<i64>) -> impl Strategy<Value = i64> {
        (range, 0..64).prop_map(|(number, shift)| number >> shift)
    }

    fn record() -> impl Strategy<Value = Record> {
        (
            (2i64..1 << 60, any::<u32>()),
            (any::<bool>(), 0i64..1000, any::<u32>()),
            (0i64..1000, any_width(0..i64::MAX), any_width(i64::MIN..i64::MAX)),
            prop_oneof![
                prop::collection::vec(any::<u8>(), 0..40),
                prop::collection::vec(any::<u8>(), 240..700),
            ],
            prop::collection::vec(any::<u8>(), 0..300),
        )
            .prop_map(
                |((main, sub), (has_previous, age, previous_sub), rest, key, value)| {
                    let (create_age, version, lease) = rest;
                    Record {
                        revision: Revision::new(main, sub),
                        previous: if has_previous {
                            Revision::new((main - age).max(1), previous_sub)
                        } else {
                            Revision::ZERO
                        },
                        create_revision: (main - create_age).max(1),
                        version,
                        lease,
                        key: key.into(),
                        value: value.into(),
                    }
                },
            )
    }

    proptest! {
        #[test]
        fn record_survives_encoding(record in record()) {
            let mut keys = Vec::new();
            let mut value = Vec::new();
            let mut whole = Vec::new();
            Fields::of(&record).encode(&record.key, &mut keys);
            prop_assert_eq!(Fields::of(&record).encoded_bytes(&record.key), keys.len());
            encode_value(record.revision, &record.value, &mut value);
            whole.extend_from_slice(&keys);
            join(&record.value, &mut whole);
            prop_assert_eq!(split(&whole).unwrap(), (&keys[..], record.value.as_ref()));
            prop_assert_eq!(checked_value(record.revision, &value), Some(record.value.as_ref()));
            prop_assert_eq!(checked_value(record.revision.successor(), &value), None);
            let keys = Bytes::from(keys);
            prop_assert_eq!(revision_of(&keys), Some(record.revision));
            prop_assert_eq!(key_of(&keys), Some(record.key.as_ref()));
            let (fields, key) = Fields::decode(&keys).unwrap();
            let expected = Record { value: Bytes::new(), ..record };
            prop_assert_eq!(fields.into_record(keys.slice_ref(key)), expected);
        }

        #[test]
        fn decoding_random_bytes_never_panics(
            bytes in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let bytes = Bytes::from(bytes);
            let key = key_of(&bytes);
            let _ = split(&bytes);
            if let Ok((_, decoded)) = Fields::decode(&bytes) {
                prop_assert_eq!(key, Some(decoded));
            }
        }
    }

    #[test]
    fn small_record_has_little_overhead() {
        let record = Record {
            revision: Revision::new(1_000_000, 0),
            previous: Revision::new(999_000, 0),
            create_revision: 1_000_000,
            version: 1,
            lease: 0,
            key: Bytes::from_static(b"12345678"),
            value: Bytes::from(vec![7; 256]),
        };
        let mut out = Vec::new();
        Fields::of(&record).encode(&record.key, &mut out);
        encode_value(record.revision, &record.value, &mut out);
        assert!(out.len() <= 8 + 256 + 28, "{} bytes", out.len());
    }
}
