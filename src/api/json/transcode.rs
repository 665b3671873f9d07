//! Translates a stream of gRPC messages to JSON while they arrive.
//!
//! A short message is translated at once. A long one is translated field by field, and so are its long
//! fields, so that the memory does not depend on its size. This relies on how the member encodes: the
//! elements of a repeated field follow each other, and no other field occurs twice.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::codec;
use crate::services::PREFIX_BYTES;

/// Messages and fields up to this size are translated at once. A multiple of 3, for base64.
const SHORT_BYTES: usize = 24 << 10;

/// The longest key and length of a field.
const FIELD_HEAD_BYTES: usize = 15;

/// Consecutive JSON text of one message.
#[derive(Debug)]
pub(super) struct JsonPiece {
    pub(super) text: Vec<u8>,
    /// Whether the message begins with this piece.
    pub(super) is_first: bool,
    /// Whether the message ends with this piece.
    pub(super) is_last: bool,
}

/// A long value whose beginning is translated.
struct OpenValue {
    /// `None` for bytes.
    message: Option<MessageDescriptor>,
    /// Size of the fields that have not begun yet.
    left_bytes: usize,
    /// The field that began last.
    field: Option<FieldDescriptor>,
}

impl OpenValue {
    fn open(message: Option<MessageDescriptor>, left_bytes: usize, text: &mut Vec<u8>) -> Self {
        text.push(if message.is_some() { b'{' } else { b'"' });
        Self { message, left_bytes, field: None }
    }

    /// Writes what stands between the last value and a value of `field`.
    fn begin_field(&mut self, field: &FieldDescriptor, text: &mut Vec<u8>) {
        if let Some(last) = self.field.replace(field.clone()) {
            if last == *field {
                return text.push(b',');
            }
            text.extend_from_slice(if last.is_list() { b"]," } else { b"," });
        }
        text.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
        text.extend(field.is_list().then_some(b'['));
    }

    fn close(&self, text: &mut Vec<u8>) {
        text.extend(self.field.as_ref().filter(|field| field.is_list()).map(|_| b']'));
        text.push(if self.message.is_some() { b'}' } else { b'"' });
    }
}

/// Received bytes that are not translated yet.
#[derive(Default)]
struct Input {
    /// The next bytes. They are copied only where a value spans two buffers.
    front: Bytes,
    rest: Bytes,
}

impl Input {
    fn peek(&mut self, length: usize) -> Option<&[u8]> {
        if self.front.is_empty() {
            self.front = std::mem::take(&mut self.rest);
        }
        let missing = length.saturating_sub(self.front.len()).min(self.rest.len());
        if missing > 0 {
            self.front = [&self.front[..], &self.rest.split_to(missing)].concat().into();
        }
        self.front.get(..length)
    }

    fn take(&mut self, length: usize) -> Option<Bytes> {
        self.peek(length)?;
        Some(self.front.split_to(length))
    }
}

/// Translates the responses of one call.
pub(super) struct Transcoder {
    descriptor: MessageDescriptor,
    input: Input,
    /// The long values around the current position, the message first.
    open: Vec<OpenValue>,
}

impl Transcoder {
    pub(super) fn new(descriptor: MessageDescriptor) -> Self {
        Self { descriptor, input: Input::default(), open: Vec::new() }
    }

    /// Adds bytes of the response body, after [`Self::next`] has returned `None`.
    pub(super) fn push(&mut self, bytes: Bytes) {
        assert!(self.input.rest.is_empty(), "the bytes before are translated first");
        self.input.rest = bytes;
    }

    /// Whether a message has begun and not ended.
    pub(super) fn is_inside_message(&self) -> bool {
        !self.open.is_empty()
    }

    /// The next piece; `None` if more bytes are needed.
    ///
    /// # Errors
    /// `Internal` when a message does not match its descriptor.
    pub(super) fn next(&mut self) -> Result<Option<JsonPiece>, Status> {
        let (is_first, mut text) = (self.open.is_empty(), Vec::new());
        if is_first {
            let Some(prefix) = self.input.peek(PREFIX_BYTES) else { return Ok(None) };
            let length = (&prefix[1..]).get_u32() as usize;
            if length <= SHORT_BYTES {
                let Some(frame) = self.input.take(PREFIX_BYTES + length) else { return Ok(None) };
                text = codec::write(frame.slice(PREFIX_BYTES..), self.descriptor.clone())?;
            } else {
                self.input.take(PREFIX_BYTES);
                self.open.push(OpenValue::open(Some(self.descriptor.clone()), length, &mut text));
            }
        }
        while text.len() < SHORT_BYTES && self.step(&mut text)? {}
        Ok((!text.is_empty()).then_some(JsonPiece {
            text,
            is_first,
            is_last: self.open.is_empty(),
        }))
    }

    /// Translates the next part of the innermost open value. Returns whether there was one.
    fn step(&mut self, text: &mut Vec<u8>) -> Result<bool, Status> {
        let Some(value) = self.open.last_mut() else { return Ok(false) };
        if value.left_bytes == 0 {
            value.close(text);
            self.open.pop();
            return Ok(true);
        }
        let Some(message) = value.message.clone() else {
            let Some(bytes) = self.input.take(value.left_bytes.min(SHORT_BYTES)) else {
                return Ok(false);
            };
            value.left_bytes -= bytes.len();
            text.extend_from_slice(BASE64_STANDARD.encode(bytes).as_bytes());
            return Ok(true);
        };
        let Some(head) = self.input.peek(value.left_bytes.min(FIELD_HEAD_BYTES)) else {
            return Ok(false);
        };
        let invalid = || Status::internal("castd: a response does not match its descriptor");
        let (number, head_bytes, content_bytes) = field_head(head).ok_or_else(invalid)?;
        let field = message.get_field(number).ok_or_else(invalid)?;
        let is_long =
            content_bytes > SHORT_BYTES && matches!(field.kind(), Kind::Message(_) | Kind::Bytes);
        let Some(encoded) = self.input.take(head_bytes + if is_long { 0 } else { content_bytes })
        else {
            return Ok(false);
        };
        value.left_bytes =
            value.left_bytes.checked_sub(head_bytes + content_bytes).ok_or_else(invalid)?;
        value.begin_field(&field, text);
        if is_long {
            self.open.push(OpenValue::open(
                field.kind().as_message().cloned(),
                content_bytes,
                text,
            ));
        } else {
            // As a message of its own, the field is `{"name":value}` or `{"name":[value]}`.
            let (object, bracket) = (codec::write(encoded, message)?, usize::from(field.is_list()));
            let inner = r#"{"":"#.len() + field.name().len() + bracket..object.len() - 1 - bracket;
            text.extend_from_slice(object.get(inner).ok_or_else(invalid)?);
        }
        Ok(true)
    }
}

/// The number of the field that `head` begins with, the size of its key and its length or number, and
/// the size of the content after them.
fn field_head(head: &[u8]) -> Option<(u32, usize, usize)> {
    let mut rest = head;
    let content_bytes = |wire_type: WireType, number: u64| match wire_type {
        WireType::Varint => Some(0),
        WireType::LengthDelimited => usize::try_from(number).ok(),
        _ => None,
    };
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    let content_bytes = content_bytes(wire_type, decode_varint(&mut rest).ok()?)?;
    Some((number, head.len() - rest.len(), content_bytes))
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::response_op::Response;
    use castd_proto::etcdserverpb::{RangeResponse, ResponseOp, TxnResponse};
    use castd_proto::mvccpb::KeyValue;
    use proptest::prelude::*;
    use prost::Message;

    use super::super::routes::Route;
    use super::*;
    use crate::services::prefix;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn pieces_equal_the_whole_json(
            ranges in prop::collection::vec(prop::collection::vec(
                prop::sample::select(vec![0, 1, 9000, SHORT_BYTES, SHORT_BYTES + 1, 70_001]), 0..4), 0..4),
            buffer_bytes in prop::sample::select(vec![97, 16 << 10, usize::MAX]),
        ) {
            let pair = |size| KeyValue { value: vec![7; size].into(), lease: -1, ..Default::default() };
            let result = |sizes: Vec<usize>| {
                let kvs = sizes.into_iter().map(pair).collect();
                let range = RangeResponse { kvs, count: 3, ..Default::default() };
                ResponseOp { response: Some(Response::ResponseRange(range)) }
            };
            let responses = ranges.into_iter().map(result).collect();
            let header = Some(Default::default());
            let message = TxnResponse { header, succeeded: true, responses }.encode_to_vec();
            let body = [prefix(message.len() as u64).unwrap(), message.clone()].concat().repeat(2);
            let descriptor = Route::find("/v3/kv/txn").unwrap().method.output();
            let (mut transcoder, mut text) = (Transcoder::new(descriptor.clone()), Vec::new());
            for buffer in body.chunks(buffer_bytes) {
                transcoder.push(Bytes::copy_from_slice(buffer));
                while let Some(piece) = transcoder.next().unwrap() {
                    text.extend(piece.text);
                }
            }
            prop_assert!(text == codec::write(message.into(), descriptor).unwrap().repeat(2));
        }
    }
}
