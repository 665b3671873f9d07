//! Reads and edits encoded responses. Decoded, a list of short keys would take ten times its size.

use std::ops::Range;

use castd_client::Namespace;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

/// The numbers of `header` in any response, and of `revision` in that.
pub(super) const HEADER_REVISION: [u32; 2] = [1, 3];

/// A field of a message. Its ranges exceed the bytes if only the start of the message is known.
#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) tag: u32,
    pub(super) whole: Range<usize>,
    /// The bytes after the key and the length.
    value: Range<usize>,
}

impl Field {
    fn at(message: &[u8], start: usize) -> Option<Self> {
        let mut rest = message.get(start..)?;
        let (tag, wire_type) = decode_key(&mut rest).ok()?;
        let value_bytes = match wire_type {
            WireType::LengthDelimited => decode_varint(&mut rest).ok()? as u32 as usize,
            WireType::Varint => rest.iter().position(|byte| *byte < 0x80)? + 1,
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let value_start = message.len() - rest.len();
        let end = value_start + value_bytes;
        Some(Self { tag, whole: start..end, value: value_start..end })
    }
}

pub(super) fn fields(message: &[u8]) -> impl Iterator<Item = Field> {
    std::iter::successors(Field::at(message, 0), |last| Field::at(message, last.whole.end))
}

/// The first number at a path of field numbers. The start of the message is enough.
pub(super) fn number_at(mut message: &[u8], path: &[u32]) -> Option<i64> {
    for tag in path {
        let value = fields(message).find(|field| field.tag == *tag)?.value;
        message = &message[value.start..value.end.min(message.len())];
    }
    decode_varint(&mut message).ok().map(u64::cast_signed)
}

/// A message or field that has keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Key,
    KeyValue,
    Range,
    Put,
    DeleteRange,
    Txn,
    TxnOperation,
    TimeToLive,
    Watch,
    Event,
}

impl Shape {
    fn of_field(self, tag: u32) -> Option<Self> {
        match (self, tag) {
            (Self::KeyValue, 1) | (Self::TimeToLive, 5) => Some(Self::Key),
            (Self::Range | Self::Put, 2) | (Self::DeleteRange, 3) | (Self::Event, 2 | 3) => {
                Some(Self::KeyValue)
            }
            (Self::Txn, 3) => Some(Self::TxnOperation),
            (Self::TxnOperation, 1) => Some(Self::Range),
            (Self::TxnOperation, 2) => Some(Self::Put),
            (Self::TxnOperation, 3) => Some(Self::DeleteRange),
            (Self::TxnOperation, 4) => Some(Self::Txn),
            (Self::Watch, 11) => Some(Self::Event),
            _ => None,
        }
    }
}

/// The prefix of `--namespace`.
#[derive(Clone, Debug)]
pub(crate) struct Prefix {
    pub(super) namespace: Namespace,
    length: usize,
}

impl Prefix {
    pub(super) fn new(prefix: &str) -> Self {
        Self { namespace: prefix.into(), length: prefix.len() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Removes the prefix from the keys of a response. Leaves out the keys of a lease that lack it.
    pub(super) fn strip(&self, mut message: Vec<u8>, shape: Shape) -> Vec<u8> {
        if !self.is_empty() {
            let length = self.strip_in_place(&mut message, shape);
            message.truncate(length);
        }
        message
    }

    /// Returns the new length. No field grows, so writing never overtakes reading.
    fn strip_in_place(&self, message: &mut [u8], shape: Shape) -> usize {
        let mut read = 0;
        let mut written = 0;
        let mut head = Vec::new();
        while let Some(field) = Field::at(message, read)
            && field.whole.end <= message.len()
        {
            read = field.whole.end;
            let Range { start, end } = field.value;
            let new_value = match shape.of_field(field.tag) {
                Some(Shape::Key) if !self.namespace.contains(&message[start..end]) => continue,
                Some(Shape::Key) => Some(start + self.length..end),
                Some(shape) => {
                    Some(start..start + self.strip_in_place(&mut message[start..end], shape))
                }
                None => None,
            };
            if let Some(value) = &new_value {
                head.clear();
                encode_key(field.tag, WireType::LengthDelimited, &mut head);
                encode_varint(value.len() as u64, &mut head);
                message[written..written + head.len()].copy_from_slice(&head);
                written += head.len();
            }
            let kept = new_value.unwrap_or(field.whole);
            message.copy_within(kept.clone(), written);
            written += kept.len();
        }
        written
    }
}

#[cfg(test)]
mod tests {
    use castd_client::Rpc;
    use castd_proto::etcdserverpb::response_op::Response;
    use castd_proto::etcdserverpb::*;
    use castd_proto::mvccpb::KeyValue;
    use prost::Message;

    use super::*;

    fn txn(responses: impl IntoIterator<Item = Response>) -> TxnResponse {
        let responses = responses.into_iter().map(|it| ResponseOp { response: Some(it) }).collect();
        let header = ResponseHeader { cluster_id: u64::MAX, revision: 900, ..Default::default() };
        TxnResponse { header: Some(header), succeeded: true, responses }
    }

    /// Lengths around 128 and 16,384 need fewer bytes without the prefix.
    #[test]
    fn keys_of_any_length_lose_their_prefix_as_in_the_client() {
        let prefix = Prefix::new("app/");
        for length in (0..140).chain(16_360..16_390) {
            let key = format!("app/{}", "k".repeat(length)).into();
            let kvs = vec![KeyValue { key, value: "app/v".into(), ..Default::default() }; 2];
            let put = PutResponse { prev_kv: Some(kvs[0].clone()), header: None };
            let delete = DeleteRangeResponse { prev_kvs: kvs.clone(), ..Default::default() };
            let range = RangeResponse { kvs, count: 2, ..Default::default() };
            let inner = txn([Response::ResponsePut(put), Response::ResponseDeleteRange(delete)]);
            let mut response = txn([Response::ResponseTxn(inner), Response::ResponseRange(range)]);
            let stripped = prefix.strip(response.encode_to_vec(), Shape::Txn);
            TxnRequest::strip_namespace(&mut response, &prefix.namespace);
            assert_eq!(TxnResponse::decode(&stripped[..]).unwrap(), response);
        }
    }

    #[test]
    fn start_of_any_length_gives_the_revision_or_none() {
        let whole = txn([]).encode_to_vec();
        let revision = |length: usize| number_at(&whole[..length], &HEADER_REVISION);
        let mut revisions = Vec::from_iter((0..=whole.len()).map(revision));
        revisions.dedup();
        assert_eq!(revisions, [None, Some(900)]);
    }
}
