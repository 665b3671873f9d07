//! Accepts clients whose `:authority` is invalid.
//!
//! Some versions of etcd's Go client fill the `:authority` header with the endpoint exactly as it
//! was configured (`http://127.0.0.1:2379`), or with a list of endpoints
//! (`#initially=[127.0.0.1:2379]`). gRPC does not use the value, and Go servers accept any value.
//! But h2 resets a stream whose `:authority` is not a valid URI authority, and neither h2 nor hyper
//! has an option to turn that check off.
//!
//! So [`AuthorityFilter`] reads a connection before h2 does, and replaces an invalid value by a
//! valid value of the same length. The length matters because client and server each keep a table
//! of recent header fields, and evict the oldest fields by size (HPACK, RFC 7541). If the length is
//! unchanged, both sides evict the same fields, so later references to the table stay correct.
//!
//! If the first request of a connection has a valid `:authority`, the rest of the connection is not
//! inspected. An empty `:authority` is not replaced, because no valid value has length 0. No client
//! is known to send an empty value.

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

/// The largest frame payload that h2 accepts.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const READ_BYTES: usize = 16 << 10;

/// `PADDED` and `PRIORITY` are flags of a HEADERS frame. Each flag means that an optional field
/// precedes the header block: the padding length, or the priority of the stream.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// Size of the length field at the start of a frame.
const LENGTH_BYTES: usize = 3;
/// The position of the flags in a frame, after the length and the type.
const FLAGS_OFFSET: usize = 4;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// HPACK's Huffman code. Entry `n` lists the characters whose code is `n` bits long, in the order
/// of their codes. That is enough for decoding, because the code is canonical: codes of the same
/// length are consecutive numbers. Characters with codes above 13 bits are left out, because they
/// occur in no URI.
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
    /// Bytes that this filter has read from the socket, but has not passed to h2 yet.
    buffer: Vec<u8>,
    /// Number of bytes at the start of `buffer` that have been inspected, and that h2 may read. An
    /// incomplete frame is held back until the rest of it arrives.
    checked: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Waiting for the HTTP/2 preface.
    Preface,
    /// Waiting for the first HEADERS frame.
    FirstRequest,
    /// The first request had an invalid authority, so all later requests are inspected too.
    Replacing,
    /// The rest of the connection is not inspected.
    Done,
}

impl AuthorityFilter {
    pub(super) fn new() -> Self {
        Self { state: State::Preface, buffer: Vec::new(), checked: 0 }
    }

    /// Inspects the complete frames in `buffer` that have not been checked yet, replaces invalid
    /// authorities in them, and advances `checked`.
    fn check(&mut self) {
        if self.state == State::Preface {
            let length = PREFACE.len().min(self.buffer.len());
            if self.buffer[..length] != PREFACE[..length] {
                // The client does not speak HTTP/2, so there is nothing to replace.
                self.state = State::Done;
            } else if length < PREFACE.len() {
                // Wait for the rest of the preface.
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
                // h2 will close the connection when it sees this oversized frame.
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
                    // The first request needs no replacement, so stop inspecting.
                    self.state = State::Done;
                }
            }
            self.checked += frame_bytes;
        }
        // Inspection has ended, so h2 may read the whole buffer.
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
        // Read until some inspected bytes are ready for h2.
        while self.checked == 0 {
            // Read into the stack first, so that an idle connection that has not sent its first
            // request needs no heap buffer.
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

/// Returns a copy of a HEADERS frame in which the invalid `:authority` is replaced by a valid
/// placeholder. Returns `None` if the frame has no invalid `:authority`.
fn replace_authority(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame[FLAGS_OFFSET];
    let padding_length_bytes = if flags & PADDED != 0 { 1 } else { 0 };
    let priority_bytes = if flags & PRIORITY != 0 { 5 } else { 0 };
    let block = frame.get(FRAME_HEAD_BYTES + padding_length_bytes + priority_bytes..)?;
    let (value_range, authority) = find_authority(block)?;
    if authority.is_empty() || Authority::try_from(&authority[..]).is_ok() {
        return None;
    }
    let block_start = frame.len() - block.len();
    let before = &frame[..block_start + value_range.start];
    let after = &frame[block_start + value_range.end..];
    let new_value = placeholder(authority.len());
    let mut replaced = [before, new_value.as_slice(), after].concat();
    let payload_bytes = (replaced.len() - FRAME_HEAD_BYTES) as u32;
    // Update the frame's length field. It has 24 bits, so the highest byte of the `u32` is left
    // out.
    replaced[..LENGTH_BYTES].copy_from_slice(&payload_bytes.to_be_bytes()[1..]);
    Some(replaced)
}

/// Finds the `:authority` field in an HPACK header block. Returns the byte range of its encoded
/// value within `block`, and the decoded value. Returns `None` if the block has no such field, or
/// an earlier field cannot be decoded.
fn find_authority(block: &[u8]) -> Option<(Range<usize>, Vec<u8>)> {
    let mut rest = block;
    loop {
        // The high bits of the first byte give the kind of entry (RFC 7541, section 6). The
        // remaining `index_bits` bits begin an integer, which is usually a table index.
        let (index_bits, has_value) = match rest.first()? {
            // An indexed field, whose name and value both come from a table.
            0x80.. => (7, false),
            // A literal field that is also added to the dynamic table.
            0x40.. => (6, true),
            // An update of the dynamic table's size.
            0x20.. => (5, false),
            // A literal field that is not added to the table.
            _ => (4, true),
        };
        let name_index = read_integer(&mut rest, index_bits)?;
        if !has_value {
            continue;
        }
        let is_authority = match name_index {
            // Index 0 means that the name follows as a string.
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

/// Reads an HPACK integer (RFC 7541, section 5.1), and advances `rest` past it. The integer begins
/// in the lowest `bits` bits of the first byte. If all these bits are set, it continues in the
/// following bytes, with 7 bits in each.
fn read_integer(rest: &mut &[u8], bits: u32) -> Option<usize> {
    let prefix_max = (1 << bits) - 1;
    let mut value = usize::from(*rest.split_off_first()?) & prefix_max;
    if value < prefix_max {
        return Some(value);
    }
    // Read at most four more bytes. An integer that needs more is too large for any valid frame.
    for shift in [0, 7, 14, 21] {
        let byte = *rest.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Reads and decodes an HPACK string (RFC 7541, section 5.2), and advances `rest` past it.
fn read_string(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let is_huffman_coded = rest.first()? & 0x80 != 0;
    let length = read_integer(rest, 7)?;
    let text = rest.split_off(..length)?;
    if is_huffman_coded { decode_huffman(text) } else { Some(text.to_vec()) }
}

/// Decodes a Huffman-coded string, ignoring the padding bits at its end. Returns `None` if the
/// string has a character that is not in [`CHARACTERS`].
fn decode_huffman(coded: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    // `code` holds the bits read since the last decoded character, and `length` is their number.
    // `first_code` is the lowest Huffman code that has `length` bits.
    let mut code = 0_usize;
    let mut length = 0_usize;
    let mut first_code = 0_usize;
    for &byte in coded {
        for shift in (0..8).rev() {
            let bit: u8 = (byte >> shift) & 1;
            code = (code << 1) | usize::from(bit);
            length += 1;
            first_code <<= 1;
            // The characters whose codes have `length` bits. Their codes count up from
            // `first_code`.
            let characters = CHARACTERS.get(length)?;
            if let Some(character) = characters.get(code - first_code) {
                text.push(*character);
                code = 0;
                length = 0;
                first_code = 0;
            } else {
                first_code += characters.len();
            }
        }
    }
    Some(text)
}

/// Returns a valid authority of `length` characters (`xxx...`), encoded as an HPACK string.
fn placeholder(length: usize) -> Vec<u8> {
    // The string begins with its length. The first byte holds the length, or 0x7f if the length is
    // at least 0x7f. In that case, `length - 0x7f` follows in groups of 7 bits, lowest group first.
    // A set high bit means that another group follows.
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
