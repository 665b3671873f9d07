//! Accepts clients whose `:authority` is invalid.
//!
//! Some versions of etcd's Go client send the endpoint as configured (`http://127.0.0.1:2379`) or a
//! list of endpoints (`#initially=[127.0.0.1:2379]`). gRPC does not use the value, and Go servers
//! accept any value. But h2 resets streams whose `:authority` is not valid in a URI, and neither h2
//! nor hyper has an option for that.
//!
//! So [`AuthorityFilter`] reads a connection before h2 does, and replaces an invalid value by a
//! valid value of the same length. Both sides of a connection keep recent header fields in a table,
//! and evict the oldest fields by size (HPACK, RFC 7541). With the same length the tables remain
//! equal, and nothing else has to be changed.
//!
//! If the first request of a connection has a valid `:authority`, the rest is not inspected. Empty
//! values are not replaced: there is no valid value of that length, and no client is known to send
//! them.

use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::uri::Authority;
use tokio::io::{AsyncRead, ReadBuf};

use super::frames::{FRAME_HEAD_BYTES, HEADERS};
use super::read_filter::ReadFilter;

/// The first bytes that an HTTP/2 client sends.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The largest payload that h2 accepts.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const READ_BYTES: usize = 16 << 10;

/// Flags for fields between the head and the header block.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// Characters by the length of their Huffman code in HPACK, from 0 to 13 bits. The code is
/// canonical, so the order defines it. Characters with longer codes occur in no URI.
const CHARACTERS: [&[u8]; 14] = [
    b"",
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];

/// Replaces invalid authorities in the input of a connection.
pub(super) struct AuthorityFilter {
    state: State,
    /// Bytes that were read from the socket, but not yet by h2.
    buffer: Vec<u8>,
    /// Length of the part of `buffer` that h2 may read: whole frames.
    checked: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Preface,
    FirstRequest,
    /// The first request had an invalid authority.
    Replacing,
    /// The rest of the connection is not inspected.
    Done,
}

impl AuthorityFilter {
    pub(super) fn new() -> Self {
        Self { state: State::Preface, buffer: Vec::new(), checked: 0 }
    }

    /// Checks the part of the buffer that is complete.
    fn check(&mut self) {
        if self.state == State::Preface {
            let length = PREFACE.len().min(self.buffer.len());
            if self.buffer[..length] != PREFACE[..length] {
                // HTTP/1.
                self.state = State::Done;
            } else if length < PREFACE.len() {
                return;
            } else {
                self.state = State::FirstRequest;
                self.checked = length;
            }
        }
        while self.state != State::Done {
            let rest = &self.buffer[self.checked..];
            let Some(&[high, middle, low, kind, ..]) = rest.first_chunk::<FRAME_HEAD_BYTES>()
            else {
                return;
            };
            let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
            if payload_bytes > PAYLOAD_BYTES_MAX {
                // h2 closes the connection.
                self.state = State::Done;
                break;
            }
            let Some(frame) = rest.get(..FRAME_HEAD_BYTES + payload_bytes) else { return };
            let mut frame_bytes = frame.len();
            if kind == HEADERS {
                if let Some(replaced) = replace_authority(frame) {
                    self.state = State::Replacing;
                    let end = self.checked + frame_bytes;
                    frame_bytes = replaced.len();
                    self.buffer.splice(self.checked..end, replaced);
                } else if self.state == State::FirstRequest {
                    self.state = State::Done;
                }
            }
            self.checked += frame_bytes;
        }
        self.checked = self.buffer.len();
    }
}

impl ReadFilter for AuthorityFilter {
    fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        socket: &mut S,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.checked == 0 {
            // On the stack, so that a connection that waits for its first request has no buffer.
            let mut space = [MaybeUninit::uninit(); READ_BYTES];
            let mut input = ReadBuf::uninit(&mut space);
            ready!(Pin::new(&mut *socket).poll_read(context, &mut input))?;
            self.buffer.extend_from_slice(input.filled());
            if input.filled().is_empty() {
                // The client has closed the connection, possibly within a frame.
                self.checked = self.buffer.len();
                break;
            }
            self.check();
        }
        let length = self.checked.min(buffer.remaining());
        buffer.put_slice(&self.buffer[..length]);
        self.buffer.drain(..length);
        self.checked -= length;
        Poll::Ready(Ok(()))
    }

    fn is_done(&self) -> bool {
        self.state == State::Done && self.buffer.is_empty()
    }
}

/// Replaces the authority in a HEADERS frame. `None` if the frame has no invalid authority.
fn replace_authority(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame[4];
    let padding_length_bytes = if flags & PADDED != 0 { 1 } else { 0 };
    let priority_bytes = if flags & PRIORITY != 0 { 5 } else { 0 };
    let block = frame.get(FRAME_HEAD_BYTES + padding_length_bytes + priority_bytes..)?;
    let (value, authority) = find_authority(block)?;
    if authority.is_empty() || Authority::try_from(&authority[..]).is_ok() {
        return None;
    }
    let start = frame.len() - block.len();
    let before = &frame[..start + value.start];
    let after = &frame[start + value.end..];
    let mut replaced = [before, &placeholder(authority.len())[..], after].concat();
    let payload_bytes = (replaced.len() - FRAME_HEAD_BYTES) as u32;
    replaced[..3].copy_from_slice(&payload_bytes.to_be_bytes()[1..]);
    Some(replaced)
}

/// Finds the `:authority` in a header block. Returns the position of the encoded value, and the
/// value. `None` if there is none, or a field before it is invalid.
fn find_authority(block: &[u8]) -> Option<(Range<usize>, Vec<u8>)> {
    let mut rest = block;
    loop {
        let (index_bits, has_value) = match rest.first()? {
            // A field from a table.
            0x80.. => (7, false),
            // A field that is added to the table.
            0x40.. => (6, true),
            // A new size of the table.
            0x20.. => (5, false),
            // Any other field.
            _ => (4, true),
        };
        let name_index = read_integer(&mut rest, index_bits)?;
        if !has_value {
            continue;
        }
        let is_authority = match name_index {
            0 => read_string(&mut rest)? == b":authority",
            index => index == AUTHORITY_INDEX,
        };
        let start = block.len() - rest.len();
        let value = read_string(&mut rest)?;
        if is_authority {
            return Some((start..block.len() - rest.len(), value));
        }
    }
}

/// Reads an integer that begins in the last `bits` bits of the first byte.
fn read_integer(rest: &mut &[u8], bits: u32) -> Option<usize> {
    let max = (1 << bits) - 1;
    let mut value = usize::from(*rest.split_off_first()?) & max;
    if value < max {
        return Some(value);
    }
    // Larger integers than this are invalid in a frame.
    for shift in [0, 7, 14, 21] {
        let byte = *rest.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn read_string(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let is_huffman_coded = rest.first()? & 0x80 != 0;
    let length = read_integer(rest, 7)?;
    let text = rest.split_off(..length)?;
    if is_huffman_coded { decode_huffman(text) } else { Some(text.to_vec()) }
}

/// Decodes a string, without its padding. `None` if it has a character that is not in
/// [`CHARACTERS`].
fn decode_huffman(coded: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    // `code` has the bits since the last character, and `length` counts them. `first` is the first
    // Huffman code of that length.
    let mut code = 0_usize;
    let mut length = 0_usize;
    let mut first = 0_usize;
    for byte in coded {
        for shift in (0..8).rev() {
            code = code << 1 | usize::from(byte >> shift & 1);
            length += 1;
            first <<= 1;
            let characters = CHARACTERS.get(length)?;
            if let Some(character) = characters.get(code - first) {
                text.push(*character);
                code = 0;
                length = 0;
                first = 0;
            } else {
                first += characters.len();
            }
        }
    }
    Some(text)
}

/// Encodes a valid authority with this number of characters.
fn placeholder(length: usize) -> Vec<u8> {
    let mut encoded = vec![length.min(0x7f) as u8];
    if let Some(mut rest) = length.checked_sub(0x7f) {
        while rest >= 0x80 {
            encoded.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        encoded.push(rest as u8);
    }
    encoded.resize(encoded.len() + length, b'x');
    encoded
}

#[cfg(test)]
#[path = "authority_tests.rs"]
mod tests;
