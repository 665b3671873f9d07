//! Encodes and decodes the frames of etcd's peer protocol. The protocol sends raft messages on two
//! streams, `message` and `msgapp`. Numbers are big-endian.
//!
//! ```text
//!   message:  length u64 │ Message
//!   msgapp:   0                                                    heartbeat
//!             1 │ count u64 │ count × (length u64 │ Entry) │ commit u64    continues the last append
//!             2 │ length u64 │ Message
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};

/// Maximum size of a message, as in etcd.
pub const MESSAGE_BYTES_MAX: u64 = 512 << 20;
/// Maximum number of entries in a frame. etcd stays below this limit, because it sends only a
/// megabyte of entry data at a time.
const ENTRIES_MAX: u64 = 1 << 20;

// The first byte of a frame on the `msgapp` stream.
const HEARTBEAT: u8 = 0;
const CONTINUATION: u8 = 1;
const WHOLE: u8 = 2;

/// One of the two streams from a member to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamKind {
    /// Carries any message except snapshots.
    Message,
    /// Carries only `MsgAppend` messages, which replicate log entries.
    MsgApp,
}

impl StreamKind {
    /// The stream's name in its URL.
    pub fn name(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::MsgApp => "msgapp",
        }
    }

    /// Appends the frame of a message.
    pub fn encode(self, message: &Message, out: &mut BytesMut) {
        if self == Self::MsgApp {
            out.put_u8(WHOLE);
        }
        out.put_u64(message.encoded_len() as u64);
        message.encode_raw(out);
    }

    /// Appends a frame that only shows that the stream is alive.
    pub fn encode_heartbeat(self, out: &mut BytesMut) {
        let msg_type = MessageType::MsgHeartbeat.into();
        match self {
            Self::Message => self.encode(&Message { msg_type, ..Message::default() }, out),
            Self::MsgApp => out.put_u8(HEARTBEAT),
        }
    }
}

/// Why a stream cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The first byte of a frame is not a known frame type.
    #[error("a frame has the unknown type {0}")]
    UnknownType(u8),
    /// A frame announces too many bytes or entries.
    #[error("a frame is too large")]
    TooLarge,
    /// The stream begins with a continuation frame, which is valid only after another message.
    #[error("a frame continues an append that was not sent")]
    NothingToContinue,
    /// A message or an entry is invalid.
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
}

/// The part of a frame that the decoder expects next.
#[derive(Debug)]
enum Expect {
    /// The start of a frame.
    Frame,
    /// A whole message, preceded by its length.
    Message,
    /// The number of entries in a continuation frame.
    Count,
    /// The remaining entries of a continuation frame, and then its commit index.
    Entries {
        /// The message with the entries decoded so far.
        append: Box<Message>,
        /// Number of entries that are not decoded yet.
        missing: u64,
        /// Maximum total size of the entries that are not decoded yet.
        bytes_left: u64,
    },
}

/// Decodes a stream that arrives in pieces of any size. Allocates only for bytes that have arrived.
#[derive(Debug)]
pub struct FrameDecoder {
    kind: StreamKind,
    buffer: BytesMut,
    expect: Expect,
    /// The template for the message of the next continuation frame. Such a frame has only entries
    /// and a commit index. Sender, receiver, term and index come from the previous message.
    next_append: Option<Message>,
}

impl FrameDecoder {
    /// A decoder at the start of a stream.
    pub fn new(kind: StreamKind) -> Self {
        Self { kind, buffer: BytesMut::new(), expect: Expect::Frame, next_append: None }
    }

    /// Adds the next bytes of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the bytes that were pushed but not decoded yet.
    pub fn into_rest(self) -> Bytes {
        self.buffer.freeze()
    }

    /// Returns the next message, or `None` if more bytes are needed. Skips the heartbeat frames
    /// that only keep the stream alive.
    ///
    /// # Errors
    /// When the stream is invalid. The decoder must not be used after an error.
    pub fn next_message(&mut self) -> Result<Option<Message>, FrameError> {
        loop {
            match &mut self.expect {
                Expect::Frame if self.kind == StreamKind::Message => self.expect = Expect::Message,
                Expect::Frame => match self.buffer.try_get_u8() {
                    Err(_) => return Ok(None),
                    Ok(HEARTBEAT) => {}
                    Ok(CONTINUATION) => self.expect = Expect::Count,
                    Ok(WHOLE) => self.expect = Expect::Message,
                    Ok(other) => return Err(FrameError::UnknownType(other)),
                },
                Expect::Message => {
                    let Some(bytes) = take_sized(&mut self.buffer, MESSAGE_BYTES_MAX)? else {
                        return Ok(None);
                    };
                    let message = self.end_frame(Message::decode(bytes)?);
                    // A stream heartbeat has no sender and no receiver, unlike a raft heartbeat.
                    let is_heartbeat = message.from == 0 && message.to == 0;
                    if !is_heartbeat {
                        return Ok(Some(message));
                    }
                }
                Expect::Count => {
                    let Ok(missing) = self.buffer.try_get_u64() else { return Ok(None) };
                    if missing > ENTRIES_MAX {
                        return Err(FrameError::TooLarge);
                    }
                    let template = self.next_append.take().ok_or(FrameError::NothingToContinue)?;
                    let append = Box::new(template);
                    self.expect =
                        Expect::Entries { append, missing, bytes_left: MESSAGE_BYTES_MAX };
                }
                Expect::Entries { append, missing: 0, .. } => {
                    // All entries are decoded. The commit index ends the frame.
                    let Ok(commit) = self.buffer.try_get_u64() else { return Ok(None) };
                    let mut message: Message = std::mem::take(&mut **append);
                    message.commit = commit;
                    return Ok(Some(self.end_frame(message)));
                }
                Expect::Entries { append, missing, bytes_left } => {
                    let Some(bytes) = take_sized(&mut self.buffer, *bytes_left)? else {
                        return Ok(None);
                    };
                    *missing -= 1;
                    *bytes_left -= bytes.len() as u64;
                    append.entries.push(Entry::decode(bytes)?);
                }
            }
        }
    }

    /// Prepares the decoder for the frame after `message`, and returns `message` unchanged.
    fn end_frame(&mut self, message: Message) -> Message {
        let Message { from, to, term, .. } = message;
        // A continuation frame would append its entries after the last entry of `message`.
        let index = message.entries.last().map_or(message.index, |entry| entry.index);
        let msg_type = MessageType::MsgAppend.into();
        self.next_append =
            Some(Message { msg_type, from, to, term, log_term: term, index, ..Message::default() });
        self.expect = Expect::Frame;
        message
    }
}

/// Removes a length-prefixed field from the front of `buffer`, and returns the field's content.
/// Returns `None`, and removes nothing, if the field has not arrived completely.
fn take_sized(buffer: &mut BytesMut, bytes_max: u64) -> Result<Option<Bytes>, FrameError> {
    let Some((length, rest)) = buffer.split_first_chunk() else { return Ok(None) };
    let length = u64::from_be_bytes(*length);
    if length > bytes_max {
        return Err(FrameError::TooLarge);
    }
    if (rest.len() as u64) < length {
        return Ok(None);
    }
    buffer.advance(size_of::<u64>());
    Ok(Some(buffer.split_to(length as usize).freeze()))
}

/// Fuzz target: checks that decoding a stream in pieces gives the same result as decoding it at
/// once. The first byte of `data` selects the size of the pieces.
pub fn fuzz_frames(data: &[u8]) {
    let Some((&piece_bytes, stream)) = data.split_first() else { return };
    for kind in [StreamKind::Message, StreamKind::MsgApp] {
        let in_pieces = decode_all(kind, stream, usize::from(piece_bytes) + 1);
        assert_eq!(in_pieces, decode_all(kind, stream, usize::MAX));
    }
}

/// Decodes all messages in `stream`, feeding the decoder `piece_bytes` bytes at a time.
fn decode_all(
    kind: StreamKind,
    stream: &[u8],
    piece_bytes: usize,
) -> Result<Vec<Message>, FrameError> {
    let mut decoder = FrameDecoder::new(kind);
    let mut messages = Vec::new();
    for piece in stream.chunks(piece_bytes) {
        decoder.push(piece);
        while let Some(message) = decoder.next_message()? {
            messages.push(message);
        }
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(index: u64, log_term: u64, count: u64) -> Message {
        let entry = |index| Entry { index, term: 5, data: "data".into(), ..Entry::default() };
        let entries = (index + 1..=index + count).map(entry).collect();
        let msg_type = MessageType::MsgAppend.into();
        Message {
            msg_type,
            from: 1,
            to: 2,
            term: 5,
            log_term,
            index,
            entries,
            commit: index,
            ..Message::default()
        }
    }

    #[test]
    fn continuation_follows_the_last_entry_in_pieces_of_any_size() {
        let appends = [append(7, 4, 2), append(9, 5, 0), append(9, 5, 3), append(12, 5, 1)];
        let mut stream = BytesMut::new();
        StreamKind::MsgApp.encode(&appends[0], &mut stream);
        for append in &appends[1..] {
            StreamKind::MsgApp.encode_heartbeat(&mut stream);
            stream.put_u8(CONTINUATION);
            stream.put_u64(append.entries.len() as u64);
            for entry in &append.entries {
                stream.put_u64(entry.encoded_len() as u64);
                entry.encode_raw(&mut stream);
            }
            stream.put_u64(append.commit);
        }
        for piece_bytes in 1..=stream.len() {
            assert_eq!(decode_all(StreamKind::MsgApp, &stream, piece_bytes).unwrap(), appends);
        }
    }

    #[test]
    fn invalid_frame_is_refused_before_its_content_arrives() {
        for (first, number, expected) in [
            (WHOLE, MESSAGE_BYTES_MAX, Ok(Vec::new())),
            (WHOLE, MESSAGE_BYTES_MAX + 1, Err(FrameError::TooLarge)),
            (CONTINUATION, ENTRIES_MAX + 1, Err(FrameError::TooLarge)),
            (CONTINUATION, 1, Err(FrameError::NothingToContinue)),
            (3, 0, Err(FrameError::UnknownType(3))),
        ] {
            let stream = [&[first][..], &number.to_be_bytes()].concat();
            assert_eq!(decode_all(StreamKind::MsgApp, &stream, 1), expected);
        }
    }
}
