//! Translates a stream of gRPC messages to JSON while they arrive.
//!
//! A short message is translated in one step. A long message and its long fields are translated
//! field by field, so that memory use does not depend on the message's size. This relies on two
//! properties of castd's protobuf encoding: the elements of a repeated field are adjacent, and a
//! field that is not repeated occurs at most once.
//!
//! Some transports must send the length of a message's JSON before the JSON itself. A long message
//! is therefore translated twice: the first pass only *measures* the length, and discards the text.
//! Usually the whole message is in memory, and both passes read the same bytes. But a service may
//! read a message from the store in pieces. That service sends the message twice, and the first
//! copy (the *preview*) is used for measuring.

use std::collections::VecDeque;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::codec::{self, field_head};
use crate::services::{PREFIX_BYTES, PREVIEW_MARK};

/// Messages and fields up to this size are translated to JSON in one step. Longer `bytes` fields
/// are encoded in parts of this size. The size is a multiple of 3, so that base64 adds no padding
/// between the parts.
pub(super) const SHORT_BYTES: usize = 24 << 10;

/// The maximum size of what precedes a protobuf field's content: the key (up to 5 bytes), and the
/// length varint (up to 10 bytes).
const FIELD_HEAD_BYTES: usize = 15;

/// A piece of the JSON text of one response message. A short message consists of a single piece.
#[derive(Debug)]
pub(super) struct JsonPiece {
    pub(super) text: Vec<u8>,
    /// Whether the message begins with this piece.
    pub(super) is_first: bool,
    /// Whether the message ends with this piece.
    pub(super) is_last: bool,
    /// The length of the message's whole JSON text. Set only in the first piece, and only if the
    /// length is known.
    pub(super) total_bytes: Option<usize>,
}

impl JsonPiece {
    /// Creates a piece that contains the entire JSON text of a message.
    pub(super) fn whole(text: Vec<u8>) -> Self {
        Self { total_bytes: Some(text.len()), text, is_first: true, is_last: true }
    }

    /// Wraps the message's JSON text in `start` and `end`. Prepends `start` if this is the
    /// message's first piece, and appends `end` if this is its last piece.
    pub(super) fn enclosed(mut self, start: &str, end: &str) -> Self {
        if self.is_first {
            self.text.splice(..0, start.bytes());
        }
        if self.is_last {
            self.text.extend_from_slice(end.as_bytes());
        }
        self.total_bytes = self.total_bytes.map(|length| start.len() + length + end.len());
        self
    }
}

/// The result of [`Transcoder::next`].
#[derive(Debug)]
pub(super) enum Output {
    Piece(JsonPiece),
    /// There is no text to send yet, because the input was only measured to find a message's JSON
    /// length. Call `next` again.
    Measured,
    /// No text can be produced until more input is pushed.
    Incomplete,
}

/// The JSON text that one call of [`Transcoder::next`] produces.
#[derive(Default)]
struct Text {
    bytes: Vec<u8>,
    /// Length of the JSON text that was counted instead of being written to `bytes`. Nonzero only
    /// while a message's JSON length is being measured.
    counted_bytes: usize,
}

impl Text {
    fn len(&self) -> usize {
        self.bytes.len() + self.counted_bytes
    }
}

/// A long message or `bytes` field whose translation has begun, but is not finished.
struct OpenValue {
    /// The type of the value if it is a message; `None` if it is a `bytes` field.
    message: Option<MessageDescriptor>,
    /// Number of protobuf bytes of this value that are still to be translated. For a message, this
    /// excludes any field whose translation has already begun.
    left_bytes: usize,
    /// The field that is being translated, or was translated last. `None` before the first field.
    field: Option<FieldDescriptor>,
}

impl OpenValue {
    /// Starts a value of `left_bytes` protobuf bytes. Writes `{` to `text` for a message, or `"`
    /// for a `bytes` field.
    fn open(message: Option<MessageDescriptor>, left_bytes: usize, text: &mut Vec<u8>) -> Self {
        text.push(if message.is_some() { b'{' } else { b'"' });
        Self { message, left_bytes, field: None }
    }

    /// Writes the JSON that precedes a value of `field`. If the value continues the current list,
    /// writes only a comma. Otherwise ends the previous field, and writes the new field's name.
    fn begin_field(&mut self, field: &FieldDescriptor, text: &mut Vec<u8>) {
        if let Some(previous) = self.field.replace(field.clone()) {
            if previous == *field {
                text.push(b',');
                return;
            }
            text.extend_from_slice(if previous.is_list() { b"]," } else { b"," });
        }
        text.push(b'"');
        text.extend_from_slice(field.name().as_bytes());
        text.extend_from_slice(b"\":");
        if field.is_list() {
            text.push(b'[');
        }
    }

    /// Writes the value's closing brace or quote, after closing a list that is still open.
    fn close(&self, text: &mut Vec<u8>) {
        if self.field.as_ref().is_some_and(FieldDescriptor::is_list) {
            text.push(b']');
        }
        text.push(if self.message.is_some() { b'}' } else { b'"' });
    }
}

/// Received bytes that are not translated yet.
#[derive(Clone, Default)]
struct Input {
    /// The next bytes to translate. Bytes are copied only when a value spans several buffers.
    front: Bytes,
    /// The buffers that follow `front`.
    rest: VecDeque<Bytes>,
}

impl Input {
    fn len(&self) -> usize {
        self.front.len() + self.rest.iter().map(Bytes::len).sum::<usize>()
    }

    /// Returns the next `length` bytes without consuming them, and joins buffers if necessary.
    /// `None` if fewer bytes have arrived.
    fn peek(&mut self, length: usize) -> Option<&[u8]> {
        while self.front.len() < length {
            let mut next = self.rest.pop_front()?;
            if self.front.is_empty() {
                self.front = next;
                continue;
            }
            let missing_bytes = length - self.front.len();
            let addition = next.split_to(missing_bytes.min(next.len()));
            self.front = [&self.front[..], &addition[..]].concat().into();
            if !next.is_empty() {
                self.rest.push_front(next);
            }
        }
        self.front.get(..length)
    }

    /// Removes and returns the next `length` bytes; `None` if fewer bytes have arrived.
    fn take(&mut self, length: usize) -> Option<Bytes> {
        // `peek` gathers the bytes in `front`.
        self.peek(length)?;
        Some(self.front.split_to(length))
    }
}

/// Translates the response messages of one gRPC call from protobuf to JSON, piece by piece.
pub(super) struct Transcoder {
    descriptor: MessageDescriptor,
    input: Input,
    /// A stack of the nested messages and `bytes` fields that are partly translated, outermost
    /// first.
    open: Vec<OpenValue>,
    /// Whether the total length of each message's JSON must be known before any of it is returned;
    /// see [`JsonPiece::total_bytes`].
    needs_lengths: bool,
    /// Whether the input is translated only to find the length of its JSON, and the text is
    /// discarded.
    is_measuring: bool,
    /// Number of JSON bytes that were produced or measured so far for the current message.
    text_bytes: usize,
    /// The measured JSON lengths of the current and the following messages, in order.
    lengths: VecDeque<usize>,
}

impl Transcoder {
    pub(super) fn new(descriptor: MessageDescriptor, needs_lengths: bool) -> Self {
        Self {
            descriptor,
            input: Input::default(),
            open: Vec::new(),
            needs_lengths,
            is_measuring: false,
            text_bytes: 0,
            lengths: VecDeque::new(),
        }
    }

    /// Adds bytes of the gRPC response body to the input.
    pub(super) fn push(&mut self, bytes: Bytes) {
        self.input.rest.push_back(bytes);
    }

    /// Whether some pieces of the current message have been returned, but not yet its last piece.
    pub(super) fn is_inside_message(&self) -> bool {
        !self.open.is_empty() && !self.is_measuring
    }

    /// Translates the next part of the input to JSON. While a message's JSON length is being
    /// measured, only counts the text instead of returning it.
    ///
    /// # Errors
    /// `Internal` when a message does not match its descriptor or its measured length.
    pub(super) fn next(&mut self) -> Result<Output, Status> {
        let is_first = self.open.is_empty();
        let mut text = Text::default();
        if is_first && !self.begin_message(&mut text)? {
            return Ok(Output::Incomplete);
        }
        // Translate until the piece is large enough, the message ends, or the input runs out.
        while text.len() < SHORT_BYTES && self.step(&mut text)? {}
        if text.len() == 0 {
            return Ok(Output::Incomplete);
        }
        let is_last = self.open.is_empty();
        if is_first {
            self.text_bytes = 0;
        }
        self.text_bytes += text.len();
        if self.is_measuring {
            if is_last {
                self.lengths.push_back(self.text_bytes);
            }
            return Ok(Output::Measured);
        }
        // The measured length may already have been sent to the client, so the text must match it.
        let measured_bytes =
            if is_last { self.lengths.pop_front() } else { self.lengths.front().copied() };
        if let Some(expected_bytes) = measured_bytes {
            let is_consistent = if is_last {
                self.text_bytes == expected_bytes
            } else {
                self.text_bytes < expected_bytes
            };
            if !is_consistent {
                return Err(Status::internal(
                    "castd: a response does not have its measured length",
                ));
            }
        }
        // Only the first piece carries the total length.
        let total_bytes = if !is_first {
            None
        } else if is_last {
            Some(self.text_bytes)
        } else {
            measured_bytes
        };
        Ok(Output::Piece(JsonPiece { text: text.bytes, is_first, is_last, total_bytes }))
    }

    /// Starts the next message. A short message is translated completely. For a long message, only
    /// the opening brace is written, and `step` translates the fields. Returns false if more input
    /// is needed.
    fn begin_message(&mut self, text: &mut Text) -> Result<bool, Status> {
        // A preview is an extra copy of a message, which is sent only to measure its JSON length.
        // `PREVIEW_MARK` appears before and after the preview, so each mark toggles measuring.
        while self.input.peek(PREFIX_BYTES) == Some(&PREVIEW_MARK) {
            self.input.take(PREFIX_BYTES);
            self.is_measuring = !self.is_measuring;
        }
        let Some(prefix) = self.input.peek(PREFIX_BYTES) else { return Ok(false) };
        // The message's length follows the one-byte compression flag.
        let mut length_field = &prefix[1..];
        let length = length_field.get_u32() as usize;
        if length <= SHORT_BYTES {
            let Some(frame) = self.input.take(PREFIX_BYTES + length) else { return Ok(false) };
            text.bytes = codec::write(frame.slice(PREFIX_BYTES..), self.descriptor.clone())?;
            return Ok(true);
        }
        // Without a preview, wait for the whole message, and measure it before translating it.
        let must_measure = self.needs_lengths && !self.is_measuring && self.lengths.is_empty();
        if must_measure {
            if self.input.len() < PREFIX_BYTES + length {
                return Ok(false);
            }
            self.lengths = self.measure_next_message()?;
        }
        self.input.take(PREFIX_BYTES);
        let message = OpenValue::open(Some(self.descriptor.clone()), length, &mut text.bytes);
        self.open.push(message);
        Ok(true)
    }

    /// Measures the JSON length of the next message, without consuming the input. The whole message
    /// must have arrived. Returns a queue that contains only this length.
    fn measure_next_message(&self) -> Result<VecDeque<usize>, Status> {
        let input = self.input.clone();
        let needs_lengths = false;
        let mut measurer = Self::new(self.descriptor.clone(), needs_lengths);
        measurer.input = input;
        measurer.is_measuring = true;
        while measurer.lengths.is_empty() {
            if let Output::Incomplete = measurer.next()? {
                return Err(invalid());
            }
        }
        Ok(measurer.lengths)
    }

    /// Translates the next part of the innermost unfinished message or `bytes` field. Returns false
    /// if nothing is unfinished, or if more input is needed.
    fn step(&mut self, text: &mut Text) -> Result<bool, Status> {
        let Some(value) = self.open.last_mut() else { return Ok(false) };
        if value.left_bytes == 0 {
            value.close(&mut text.bytes);
            self.open.pop();
            return Ok(true);
        }
        // A value without a message type is a `bytes` field: encode its next part as base64.
        let Some(message) = value.message.clone() else {
            let Some(bytes) = self.input.take(value.left_bytes.min(SHORT_BYTES)) else {
                return Ok(false);
            };
            value.left_bytes -= bytes.len();
            if self.is_measuring {
                text.counted_bytes += codec::base64_bytes(bytes.len());
            } else {
                text.bytes.extend_from_slice(BASE64_STANDARD.encode(bytes).as_bytes());
            }
            return Ok(true);
        };
        // The value is a message: read the key and the length of its next field.
        let Some(head) = self.input.peek(value.left_bytes.min(FIELD_HEAD_BYTES)) else {
            return Ok(false);
        };
        let codec::FieldHead { number, head_bytes, content_bytes, .. } =
            field_head(head).ok_or_else(invalid)?;
        let field = message.get_field(number).ok_or_else(invalid)?;
        let kind = field.kind();
        let is_long = content_bytes > SHORT_BYTES && matches!(kind, Kind::Message(_) | Kind::Bytes);
        // A short field is consumed at once. Of a long field, only the key and the length are
        // consumed now, and later steps translate its content.
        let taken_bytes = if is_long { head_bytes } else { head_bytes + content_bytes };
        let Some(encoded) = self.input.take(taken_bytes) else { return Ok(false) };
        value.left_bytes =
            value.left_bytes.checked_sub(head_bytes + content_bytes).ok_or_else(invalid)?;
        value.begin_field(&field, &mut text.bytes);
        if is_long {
            let message = kind.as_message().cloned();
            self.open.push(OpenValue::open(message, content_bytes, &mut text.bytes));
        } else if self.is_measuring
            && let Some(inner) = kind.as_message()
            && let Some(length) = codec::text_bytes(&encoded[head_bytes..], inner)
        {
            // Computing the length of the JSON is much faster than writing the JSON.
            text.counted_bytes += length;
        } else {
            // Translate the field as if it were a whole message, which gives `{"name":value}` or
            // `{"name":[value]}`. Then cut out the value.
            let object = codec::write(encoded, message)?;
            let bracket_bytes = usize::from(field.is_list());
            // The value follows `{"`, the field's name, `":`, and `[` for a list.
            let start = r#"{"":"#.len() + field.name().len() + bracket_bytes;
            let end = object.len() - "}".len() - bracket_bytes;
            text.bytes.extend_from_slice(object.get(start..end).ok_or_else(invalid)?);
        }
        Ok(true)
    }
}

fn invalid() -> Status {
    Status::internal("castd: a response does not match its descriptor")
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
    use crate::services::grpc_message_header;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn pieces_equal_the_whole_json(
            ranges in prop::collection::vec(prop::collection::vec(
                prop::sample::select(vec![0, 1, 9000, SHORT_BYTES, SHORT_BYTES + 1, 70_001]), 0..4), 0..4),
            buffer_bytes in prop::sample::select(vec![97, 16 << 10, usize::MAX]),
            (needs_lengths, has_preview) in prop::sample::select(vec![(false, false), (true, false), (true, true)]),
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
            let body = [grpc_message_header(message.len() as u64).unwrap(), message.clone()].concat().repeat(2);
            let preview = [&PREVIEW_MARK[..], &body, &PREVIEW_MARK].concat();
            let body = if has_preview { [preview, body].concat() } else { body };
            let descriptor = Route::find("/v3/kv/txn").unwrap().method.output();
            let whole = codec::write(message.into(), descriptor.clone()).unwrap();
            let mut transcoder = Transcoder::new(descriptor, needs_lengths);
            let mut text = Vec::new();
            for buffer in body.chunks(buffer_bytes) {
                transcoder.push(Bytes::copy_from_slice(buffer));
                loop {
                    match transcoder.next().unwrap() {
                        Output::Piece(piece) => {
                            if piece.is_first && needs_lengths {
                                prop_assert_eq!(piece.total_bytes, Some(whole.len()));
                            }
                            text.extend(piece.text);
                        }
                        Output::Measured => {}
                        Output::Incomplete => break,
                    }
                }
            }
            prop_assert!(text == whole.repeat(2));
        }
    }
}
