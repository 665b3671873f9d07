//! Finds the HTTP/2 frames in one direction of a connection, without copying their payloads.

/// The length, type, flags and stream of a frame.
pub(super) const FRAME_HEAD_BYTES: usize = 9;

/// Types of frames.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PING: u8 = 6;

/// The flag of a PING frame that answers a ping.
pub(super) const ACK: u8 = 1;

/// The position in a sequence of frames.
#[derive(Default)]
pub(super) struct FrameScanner {
    head: [u8; FRAME_HEAD_BYTES],
    /// Number of bytes in `head`.
    head_bytes: usize,
    /// Number of bytes until the current payload ends.
    payload_bytes: usize,
}

impl FrameScanner {
    /// Calls `found` with the type and the flags of each frame whose head ends in `bytes`.
    pub(super) fn scan(&mut self, mut bytes: &[u8], mut found: impl FnMut(u8, u8)) {
        while bytes.len() > self.payload_bytes {
            bytes = &bytes[self.payload_bytes..];
            self.payload_bytes = 0;
            let (part, rest) = bytes.split_at(bytes.len().min(FRAME_HEAD_BYTES - self.head_bytes));
            self.head[self.head_bytes..][..part.len()].copy_from_slice(part);
            self.head_bytes += part.len();
            bytes = rest;
            if self.head_bytes == FRAME_HEAD_BYTES {
                let [high, middle, low, kind, flags, ..] = self.head;
                self.head_bytes = 0;
                self.payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
                found(kind, flags);
            }
        }
        self.payload_bytes -= bytes.len();
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.head_bytes == 0 && self.payload_bytes == 0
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
