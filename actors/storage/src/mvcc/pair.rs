//! A key-value pair that borrows its key, and its encoding as a protobuf `KeyValue`.
//!
//! The index has everything but the value of each current pair. So a list selects, measures and
//! encodes its pairs without copying a key or decoding a record.

use bytes::Bytes;
use castd_proto::etcdserverpb::RangeRequest;
use castd_proto::etcdserverpb::range_request::SortTarget;
use castd_proto::mvccpb::KeyValue;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::block::Slot;
use super::index::Entry;

// The field numbers of `KeyValue`.
const KEY: u32 = 1;
const CREATE_REVISION: u32 = 2;
const MOD_REVISION: u32 = 3;
const VERSION: u32 = 4;
const VALUE: u32 = 5;
const LEASE: u32 = 6;

/// A key-value pair without its value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pair<'a> {
    pub(super) key: &'a [u8],
    pub(super) entry: Entry,
    /// The record's place in the log, if it has been looked up.
    pub(super) at: Option<Slot<'a>>,
}

impl<'a> From<Slot<'a>> for Pair<'a> {
    fn from((block, slot): Slot<'a>) -> Self {
        Self {
            key: block.key(slot),
            entry: block.keys().fields(slot).entry(),
            at: Some((block, slot)),
        }
    }
}

impl Pair<'_> {
    /// Whether the pair passes the request's filters on the mod revision and the create revision.
    pub(super) fn passes_filters(&self, request: &RangeRequest) -> bool {
        // A bound of 0 means that the filter is not set.
        let is_at_most = |bound: i64, value: i64| bound == 0 || value <= bound;
        let is_at_least = |bound: i64, value: i64| bound == 0 || value >= bound;
        let Entry { revision, create_revision, .. } = self.entry;
        is_at_most(request.max_mod_revision, revision.main)
            && is_at_least(request.min_mod_revision, revision.main)
            && is_at_most(request.max_create_revision, create_revision)
            && is_at_least(request.min_create_revision, create_revision)
    }

    /// The number by which `target` sorts the pair; 0 for the key and the value.
    pub(super) fn sort_number(&self, target: SortTarget) -> i64 {
        match target {
            SortTarget::Version => self.entry.version,
            SortTarget::Create => self.entry.create_revision,
            SortTarget::Mod => self.entry.revision.main,
            SortTarget::Key | SortTarget::Value => 0,
        }
    }

    pub(super) fn with_value(self, value: Bytes) -> KeyValue {
        let Entry { revision, create_revision, version, lease } = self.entry;
        let key = Bytes::copy_from_slice(self.key);
        KeyValue { key, create_revision, mod_revision: revision.main, version, value, lease }
    }

    /// Size of the encoded `KeyValue`, if its value is `value_bytes` long.
    pub(super) fn encoded_bytes(&self, value_bytes: usize) -> usize {
        let Entry { revision, create_revision, version, lease } = self.entry;
        let mut bytes = 0;
        for length in [self.key.len(), value_bytes] {
            if length != 0 {
                bytes += field_bytes(length);
            }
        }
        for number in [create_revision, revision.main, version, lease] {
            if number != 0 {
                bytes += 1 + encoded_len_varint(number.cast_unsigned());
            }
        }
        bytes
    }

    /// Appends the encoded fields that precede a value of `value_bytes`, with the value's length.
    pub(super) fn encode_head(&self, value_bytes: usize, out: &mut Vec<u8>) {
        if !self.key.is_empty() {
            begin_field(KEY, self.key.len(), out);
            out.extend_from_slice(self.key);
        }
        encode_number(CREATE_REVISION, self.entry.create_revision, out);
        encode_number(MOD_REVISION, self.entry.revision.main, out);
        encode_number(VERSION, self.entry.version, out);
        if value_bytes != 0 {
            begin_field(VALUE, value_bytes, out);
        }
    }

    /// Appends the encoded fields that follow the value.
    pub(super) fn encode_tail(&self, out: &mut Vec<u8>) {
        encode_number(LEASE, self.entry.lease, out);
    }
}

/// Encoded size of a length-delimited protobuf field: tag, length and content. The field number
/// must be below 16, so that the tag takes one byte.
pub(super) fn field_bytes(content_bytes: usize) -> usize {
    1 + encoded_len_varint(content_bytes as u64) + content_bytes
}

/// Appends the tag and the length of a length-delimited protobuf field.
pub(super) fn begin_field(number: u32, content_bytes: usize, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(content_bytes as u64, out);
}

/// Protobuf omits a zero.
fn encode_number(field: u32, number: i64, out: &mut Vec<u8>) {
    if number != 0 {
        prost::encoding::int64::encode(field, &number, out);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::Revision;

    proptest! {
        #[test]
        fn encoding_equals_prosts(
            lengths in prop::array::uniform2(prop::sample::select(vec![0, 1, 127, 128, 16_384])),
            numbers in prop::array::uniform4(prop_oneof![-1..130_i64, Just(0), any::<i64>()]),
        ) {
            let [key, value] = lengths.map(|length| vec![7; length]);
            let [main, create_revision, version, lease] = numbers;
            let entry = Entry { revision: Revision::new(main, 3), create_revision, version, lease };
            let pair = Pair { key: &key, entry, at: None };
            let mut encoded = Vec::new();
            pair.encode_head(value.len(), &mut encoded);
            encoded.extend_from_slice(&value);
            pair.encode_tail(&mut encoded);
            prop_assert_eq!(pair.encoded_bytes(value.len()), encoded.len());
            prop_assert_eq!(encoded, pair.with_value(value.into()).encode_to_vec());
        }
    }
}
