//! Finds the HTTP/2 frames in one direction of a connection, without copying their payloads.

/// Size of an HTTP/2 frame header, which holds the payload length, type, flags and stream id.
pub(super) const FRAME_HEAD_BYTES: usize = 9;

/// The type code of an HTTP/2 DATA frame. The codes of other frame types follow.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PING: u8 = 6;
const CONTINUATION: u8 = 9;

/// The flag that marks a PING frame as the reply to a ping.
pub(super) const ACK: u8 = 1;

/// The flag of the last frame of a header block.
const END_HEADERS: u8 = 4;

/// Finds frame headers in a byte stream that arrives in pieces of any size.
#[derive(Default)]
pub(super) struct FrameScanner {
    /// Collects the next frame header, which may be split across several calls of `scan`.
    head: [u8; FRAME_HEAD_BYTES],
    /// Number of bytes collected in `head` so far.
    head_bytes: usize,
    /// Number of payload bytes to skip before the next frame header begins.
    payload_bytes: usize,
}

impl FrameScanner {
    /// Scans the next `bytes` of the stream. Each time a frame header is complete, calls `found`
    /// with the frame's type and flags.
    pub(super) fn scan(&mut self, mut bytes: &[u8], mut found: impl FnMut(u8, u8)) {
        while bytes.len() > self.payload_bytes {
            // Skip the rest of the previous frame's payload.
            bytes = &bytes[self.payload_bytes..];
            self.payload_bytes = 0;
            // Collect as much of the next frame header as has arrived.
            let missing_head_bytes = FRAME_HEAD_BYTES - self.head_bytes;
            let (part, rest) = bytes.split_at(bytes.len().min(missing_head_bytes));
            let part_end = self.head_bytes + part.len();
            self.head[self.head_bytes..part_end].copy_from_slice(part);
            self.head_bytes = part_end;
            bytes = rest;
            if self.head_bytes == FRAME_HEAD_BYTES {
                // The first three bytes are the payload length, as a big-endian number.
                let [high, middle, low, kind, flags, ..] = self.head;
                self.head_bytes = 0;
                self.payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
                found(kind, flags);
            }
        }
        self.payload_bytes -= bytes.len();
    }

    /// Whether another frame may be inserted here. The frames of one header block count as one.
    pub(super) fn is_between_frames(&self) -> bool {
        let [_, _, _, kind, flags, ..] = self.head;
        let is_in_header_block = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
        self.head_bytes == 0 && self.payload_bytes == 0 && !is_in_header_block
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_in_pieces_of_any_size() {
        let data = [0, 1, 2, DATA, 0, 0, 0, 0, 1];
        let headers = [0, 0, 0, HEADERS, 4, 0, 0, 0, 3];
        let ping = [0, 0, 8, PING, ACK, 0, 0, 0, 0];
        let bytes = [&data[..], &[PING; 258], &headers, &ping, &[0; 8]].concat();
        for piece_bytes in 1..=bytes.len() {
            let mut scanner = FrameScanner::default();
            let mut found = Vec::new();
            for piece in bytes.chunks(piece_bytes) {
                scanner.scan(piece, |kind, flags| found.push((kind, flags)));
            }
            assert_eq!(found, [(DATA, 0), (HEADERS, 4), (PING, ACK)]);
            assert!(scanner.is_between_frames());
        }
    }
}
