//! Splits a response body into HTTP/2 DATA frames at the same boundaries as grpc-go.
//!
//! Each message starts in a new frame, and all frames of a message except the last have the full
//! size. This matters because some clients that use no gRPC library, such as eetcd and etcdex, read
//! only one message from each frame.

use bytes::{Buf, Bytes};

use crate::services::PREFIX_BYTES;

/// The payload size of a full HTTP/2 DATA frame. A longer message spans several frames.
const FRAME_BYTES: usize = 16 << 10;

/// Regroups the bytes of a response body into HTTP/2 DATA frames, so that each gRPC message starts
/// a new frame. The body is pushed in pieces of any size.
#[derive(Debug, Default)]
pub(super) struct MessageFrames {
    /// Collects the bytes of the next frame if they arrive in more than one `push`.
    joined: Vec<u8>,
    /// The bytes from the latest `push` that are not consumed yet.
    piece: Bytes,
    /// Number of bytes of the current message that are not returned yet, including its prefix.
    message_bytes: usize,
}

impl MessageFrames {
    /// Adds the next bytes of the body. May be called only when [`Self::pop`] has returned `None`.
    pub(super) fn push(&mut self, piece: Bytes) {
        debug_assert!(self.piece.is_empty(), "the previous piece would be lost");
        self.piece = piece;
    }

    /// Removes and returns the payload of the next frame; `None` if more bytes are needed. May
    /// return several consecutive frames of one message in a single buffer, because the h2 crate
    /// splits that buffer into frames anyway.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        if self.message_bytes == 0 {
            // A new message begins. Its length follows the one-byte compression flag.
            let mut length_field = &self.peek(PREFIX_BYTES)?[1..];
            self.message_bytes = PREFIX_BYTES + length_field.get_u32() as usize;
        }
        let first_frame_bytes = self.message_bytes.min(FRAME_BYTES);
        // Wait for a complete frame. If the frame spans pieces, `peek` collects it in `joined`.
        self.peek(first_frame_bytes)?;
        let frames = if !self.joined.is_empty() {
            Bytes::from(std::mem::take(&mut self.joined))
        } else if self.piece.len() >= self.message_bytes {
            self.piece.split_to(self.message_bytes)
        } else {
            let full_frames = self.piece.len() / FRAME_BYTES;
            self.piece.split_to(full_frames * FRAME_BYTES)
        };
        self.message_bytes -= frames.len();
        Some(frames)
    }

    /// Returns the next `length` bytes without consuming them; `None` if fewer bytes have arrived.
    /// The bytes are copied (into `joined`) only if they arrive in more than one `push`.
    fn peek(&mut self, length: usize) -> Option<&[u8]> {
        if self.joined.is_empty() && self.piece.len() >= length {
            return Some(&self.piece[..length]);
        }
        if self.piece.is_empty() {
            return self.joined.get(..length);
        }
        let missing_bytes = length.saturating_sub(self.joined.len());
        self.joined.reserve_exact(missing_bytes);
        let moved_bytes = missing_bytes.min(self.piece.len());
        self.joined.extend_from_slice(&self.piece.split_to(moved_bytes));
        self.joined.get(..length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::grpc_message_header;

    fn message(length: usize) -> Vec<u8> {
        let mut message = grpc_message_header(length as u64).unwrap();
        message.extend((0..length).map(|at| (at % 251) as u8));
        message
    }

    #[test]
    fn frames_do_not_depend_on_the_size_of_pieces() {
        let full = FRAME_BYTES - PREFIX_BYTES;
        let messages = [0, 1, 300, full - 1, full, full + 1, 0, 3 * FRAME_BYTES, 7].map(message);
        let expected: Vec<&[u8]> = messages.iter().flat_map(|it| it.chunks(FRAME_BYTES)).collect();
        let body = messages.concat();
        for piece_bytes in [1, 3, 5, 6, 1000, FRAME_BYTES, FRAME_BYTES + 1, 40_000, body.len()] {
            let mut frames = MessageFrames::default();
            let mut popped = Vec::new();
            for piece in body.chunks(piece_bytes) {
                frames.push(Bytes::copy_from_slice(piece));
                popped.extend(std::iter::from_fn(|| frames.pop()));
            }
            let sent: Vec<&[u8]> = popped.iter().flat_map(|it| it.chunks(FRAME_BYTES)).collect();
            assert!(sent == expected, "pieces of {piece_bytes} bytes");
        }
    }

    #[test]
    fn whole_messages_are_neither_copied_nor_kept() {
        let piece = Bytes::from([message(10), message(2 * FRAME_BYTES)].concat());
        let mut frames = MessageFrames::default();
        frames.push(piece.clone());
        assert_eq!(frames.pop().unwrap().as_ptr(), piece.as_ptr());
        assert_eq!(frames.pop().unwrap().as_ptr(), piece[15..].as_ptr());
        assert_eq!(frames.pop(), None);
        assert!(piece.is_unique() && frames.joined.capacity() == 0);
    }
}
