//! Writes that bypass the page cache.
//!
//! The WAL and new block files must reach the disk immediately, so caching their writes gains
//! nothing. It only costs CPU time: for each 4 KiB, the kernel would allocate a page, copy the data
//! into it, and free it again.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_setfl};

/// Addresses, offsets and lengths of direct writes are multiples of this.
const ALIGN_BYTES: usize = 4096;

/// Maximum number of bytes that one system call writes.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// If a large direct write takes longer than this, the disk counts as slow. All later writes to the
/// file then go through the page cache.
///
/// On a slow disk, the number of disk requests matters more than CPU time. Direct writes need more
/// requests than cached writes, because the buffer's pages are scattered in physical memory. They
/// need about one request for every 128 pages.
const SLOW_WRITE: Duration = Duration::from_millis(20);
/// Only direct writes above this size are checked against [`SLOW_WRITE`].
const LARGE_WRITE_BYTES: usize = 128 * ALIGN_BYTES;

/// A buffer whose first byte is aligned for direct writes.
#[derive(Default)]
pub(crate) struct AlignedBuffer {
    /// Padding, and then the content. The vector must not grow beyond its capacity: a reallocation
    /// would break the alignment.
    bytes: Vec<u8>,
    padding_bytes: usize,
}

impl AlignedBuffer {
    /// Empties the buffer, and makes room for `capacity` bytes.
    pub(crate) fn reset(&mut self, capacity: usize) {
        self.bytes.clear();
        self.bytes.reserve_exact(ALIGN_BYTES + capacity);
        // Pad from the start of the allocation to the next aligned address.
        let address = self.bytes.as_ptr().addr();
        self.padding_bytes = address.next_multiple_of(ALIGN_BYTES) - address;
        self.bytes.resize(self.padding_bytes, 0);
    }

    /// Appends `bytes`. They must fit into the capacity given to [`Self::reset`], because a
    /// reallocation would move the buffer to an unaligned address.
    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        debug_assert!(self.bytes.len() + bytes.len() <= self.bytes.capacity(), "it would move");
        self.bytes.extend_from_slice(bytes);
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.padding_bytes..]
    }
}

/// The state of direct writes to one file.
#[derive(Default)]
pub(crate) struct DirectWriter {
    /// Holds an aligned copy of the data to write, if the caller's data is not aligned.
    buffer: AlignedBuffer,
    /// Whether direct writes are disabled for this file, because the kernel refused a direct write
    /// or because a direct write was slow.
    is_off: bool,
}

impl DirectWriter {
    /// Writes `bytes` with `O_DIRECT`. Returns false if the range is not aligned, or direct writes
    /// are off for the file. The caller then writes all of `bytes` through the page cache.
    pub(crate) fn write(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<bool> {
        let is_aligned =
            bytes.len().is_multiple_of(ALIGN_BYTES) && offset.is_multiple_of(ALIGN_BYTES as u64);
        if !is_aligned || self.is_off {
            return Ok(false);
        }
        if fcntl_setfl(file, OFlags::DIRECT).is_err() {
            self.is_off = true;
            return Ok(false);
        }
        let started = Instant::now();
        let written = self.write_in_parts(file, bytes, offset);
        // Turn `O_DIRECT` off again, so that reads and other writes of this file need not be
        // aligned.
        fcntl_setfl(file, OFlags::empty())?;
        // The kernel refuses the write if the disk's blocks are larger than `ALIGN_BYTES`.
        let is_refused =
            written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput);
        let is_slow = bytes.len() > LARGE_WRITE_BYTES && started.elapsed() > SLOW_WRITE;
        self.is_off = is_refused || is_slow;
        if is_refused {
            return Ok(false);
        }
        written?;
        Ok(true)
    }

    fn write_in_parts(&mut self, file: &File, bytes: &[u8], mut offset: u64) -> io::Result<()> {
        for part in bytes.chunks(WRITE_BYTES_MAX) {
            file.write_all_at(self.aligned(part), offset)?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// Returns `bytes` if their address is aligned, and otherwise an aligned copy.
    fn aligned<'a>(&'a mut self, bytes: &'a [u8]) -> &'a [u8] {
        if bytes.as_ptr().addr().is_multiple_of(ALIGN_BYTES) {
            return bytes;
        }
        self.buffer.reset(bytes.len());
        self.buffer.extend_from_slice(bytes);
        &self.buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, RealDisk};

    #[test]
    fn copy_is_aligned_and_equal() {
        let mut writer = DirectWriter::default();
        let bytes = Vec::from_iter(0..=255).repeat(64);
        for start in 0..3 {
            let aligned = writer.aligned(&bytes[start..]);
            assert!(aligned.as_ptr().addr().is_multiple_of(ALIGN_BYTES));
            assert_eq!(aligned, &bytes[start..]);
        }
    }

    #[test]
    fn write_returns_false_if_file_refuses_direct_io() {
        let file = File::options().write(true).open("/dev/null").unwrap();
        assert!(!DirectWriter::default().write(&file, &[0; ALIGN_BYTES], 0).unwrap());
    }

    #[test]
    fn file_has_the_last_bytes_written_at_any_alignment() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::default();
        let mut file = disk.create(&dir.path().join("file")).unwrap();
        let mut expected = Vec::new();
        let lengths = [1, ALIGN_BYTES - 1, ALIGN_BYTES, WRITE_BYTES_MAX + ALIGN_BYTES, ALIGN_BYTES];
        let ranges = lengths.into_iter().flat_map(|length| [0, 1, 4096].map(|at| (at, length)));
        for (number, (offset, length)) in ranges.enumerate() {
            let bytes = Vec::from_iter((0..length).map(|at| (at % 251 + number) as u8));
            file.write_through(&bytes, offset as u64).unwrap();
            expected.resize(expected.len().max(offset + length), 0);
            expected[offset..][..length].copy_from_slice(&bytes);
            let mut found = vec![0; file.len().unwrap() as usize];
            file.read_at(&mut found, 0).unwrap();
            assert!(found == expected, "{length} bytes at {offset}");
        }
    }
}
