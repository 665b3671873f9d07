//! Reads a file in large pieces, because cloud volumes limit the number of reads.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const WINDOW_BYTES: u64 = 1 << 20;

/// The piece of the file that was read last.
///
/// The pages of a tree may be anywhere in the file, so each piece is read as a whole only once. After that,
/// its pages usually come from the page cache.
#[derive(Default)]
pub(crate) struct Window {
    start: u64,
    bytes: Vec<u8>,
    /// The starts of the pieces that were read.
    seen: HashSet<u64>,
}

impl Window {
    /// Fills `buffer` from `offset` of a file that has at least `length` bytes.
    pub(crate) fn read(
        &mut self,
        file: &File,
        length: u64,
        buffer: &mut [u8],
        offset: u64,
    ) -> io::Result<()> {
        let start = offset - offset % WINDOW_BYTES;
        if self.seen.insert(start) {
            self.start = start;
            self.bytes.resize(WINDOW_BYTES.min(length.saturating_sub(start)) as usize, 0);
            file.read_exact_at(&mut self.bytes, start).inspect_err(|_| self.bytes.clear())?;
        }
        let at = (offset - start) as usize;
        match self.bytes.get(at..at + buffer.len()).filter(|_| start == self.start) {
            Some(bytes) => buffer.copy_from_slice(bytes),
            None => file.read_exact_at(buffer, offset)?,
        }
        Ok(())
    }
}
