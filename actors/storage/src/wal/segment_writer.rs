//! Writes records to the last segment of the log.

use std::path::PathBuf;

use super::WalError;
use super::record::{self, HEADER_BYTES, Kind, Position};
use super::segment::PAGE_BYTES;
use crate::disk::DiskFile;
use crate::pinned::NeededFile;

/// After each write, the buffer's capacity is reduced to at most this size.
const BUFFER_BYTES_MAX: usize = 4 << 20;

/// Offset of an unfinished record in the buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordStart(usize);

/// The position after the last valid record of a segment, where writing can resume.
pub(super) struct SegmentEnd {
    pub(super) path: PathBuf,
    pub(super) sequence: u64,
    /// Epoch of the last record: the number of times that the segment had been reopened when the
    /// record was written.
    pub(super) epoch: u32,
    /// File offset just after the last record.
    pub(super) offset: u64,
    /// Running checksum of the segment, computed from the checksum of each record.
    pub(super) chain: u32,
}

/// Collects records for one segment and writes them with one system call.
///
/// Only whole pages are written, so the kernel never has to read a page in order to change a part
/// of it. A partly filled last page is padded with zeros. Its records stay in the buffer, and the
/// next write writes that page again.
pub(super) struct SegmentWriter {
    file: Box<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) sequence: u64,
    /// Number of times that the segment was reopened. Each record's header stores this number.
    pub(super) epoch: u32,
    /// Usable size of the file in bytes: its size rounded down to whole pages.
    pub(super) capacity: u64,
    buffer: Vec<u8>,
    /// File offset of the buffer's first byte. Always a multiple of the page size.
    buffer_offset: u64,
    /// Number of bytes at the start of the buffer that are already written to the file.
    written: usize,
    /// Running checksum of the segment, computed from the checksum of each record.
    pub(super) chain: u32,
    /// The file is synced up to this offset.
    pub(super) synced: u64,
}

impl SegmentWriter {
    /// Creates a writer that starts at offset 0, and so overwrites any old content of `file`.
    /// `bytes` is the size of the file.
    pub(super) fn new(file: Box<dyn DiskFile>, path: PathBuf, sequence: u64, bytes: u64) -> Self {
        let capacity = bytes - bytes % PAGE_BYTES;
        Self {
            file,
            path,
            sequence,
            epoch: 0,
            capacity,
            buffer: Vec::new(),
            buffer_offset: 0,
            written: 0,
            chain: 0,
            synced: 0,
        }
    }

    /// Creates a writer that appends after the existing records of a segment. These records must
    /// already be synced.
    pub(super) fn resume(file: Box<dyn DiskFile>, end: SegmentEnd) -> Result<Self, WalError> {
        let SegmentEnd { path, sequence, epoch, offset, chain } = end;
        let bytes = file.len().map_err(|e| WalError::io("reading the size of", &path, e))?;
        let mut writer = Self::new(file, path, sequence, bytes);
        writer.epoch = epoch;
        // Load the partly filled last page into the buffer, because only whole pages are written.
        writer.buffer_offset = offset - offset % PAGE_BYTES;
        writer.buffer.resize((offset - writer.buffer_offset) as usize, 0);
        writer
            .file
            .read_at(&mut writer.buffer, writer.buffer_offset)
            .map_err(|e| WalError::io("reading", &writer.path, e))?;
        writer.written = writer.buffer.len();
        writer.chain = chain;
        writer.synced = offset;
        Ok(writer)
    }

    pub(super) fn as_needed(&self) -> NeededFile {
        NeededFile { path: self.path.clone(), inode: self.file.inode(), content: None }
    }

    /// File offset of the next record.
    pub(super) fn position(&self) -> u64 {
        self.buffer_offset + self.buffer.len() as u64
    }

    /// Free bytes in the segment.
    pub(super) fn free_bytes(&self) -> u64 {
        self.capacity.saturating_sub(self.position())
    }

    /// Number of bytes in the buffer that are not written to the file yet.
    pub(super) fn staged_bytes(&self) -> usize {
        self.buffer.len() - self.written
    }

    /// Whether there are records that are not synced.
    pub(super) fn is_dirty(&self) -> bool {
        self.synced < self.position()
    }

    /// Starts a record by reserving space for its header. The caller then appends the payload to
    /// the buffer that [`Self::payload`] returns.
    pub(super) fn begin_record(&mut self) -> RecordStart {
        let start = RecordStart(self.buffer.len());
        self.buffer.resize(start.0 + HEADER_BYTES, 0);
        start
    }

    /// Returns the write buffer, to which the caller appends the payload of the current record.
    pub(super) fn payload(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Size of the payload that has been appended to the unfinished record at `start`.
    pub(super) fn payload_bytes(&self, start: RecordStart) -> usize {
        self.buffer.len() - start.0 - HEADER_BYTES
    }

    /// Completes the current record: fills in its header, and pads the record to the alignment.
    pub(super) fn end_record(&mut self, start: RecordStart, kind: Kind) -> Result<(), WalError> {
        let position = Position {
            sequence: self.sequence,
            epoch: self.epoch,
            offset: self.buffer_offset + start.0 as u64,
            group_start: self.synced,
        };
        let crc = record::write_header(&mut self.buffer[start.0..], kind, position)?;
        self.chain = record::extend_chain(self.chain, crc);
        self.buffer.resize(record::align(self.buffer.len()), 0);
        Ok(())
    }

    /// Writes the buffer to the file, without syncing. Returns the number of record bytes that were
    /// written for the first time.
    pub(super) fn write(&mut self) -> Result<u64, WalError> {
        let staged = self.staged_bytes();
        if staged == 0 {
            return Ok(0);
        }
        let end = self.buffer.len();
        assert!(self.position() <= self.capacity, "a record exceeds its segment");
        self.buffer.resize(end.next_multiple_of(PAGE_BYTES as usize), 0);
        self.file
            .write_through(&self.buffer, self.buffer_offset)
            .map_err(|e| WalError::io("writing", &self.path, e))?;
        // Keep only the partly filled last page, which the next write continues.
        let last_page_start = end - end % PAGE_BYTES as usize;
        self.buffer.copy_within(last_page_start..end, 0);
        self.buffer.truncate(end - last_page_start);
        self.buffer.shrink_to(BUFFER_BYTES_MAX);
        self.buffer_offset += last_page_start as u64;
        self.written = self.buffer.len();
        Ok(staged as u64)
    }

    /// Makes all written records durable.
    pub(super) fn sync(&mut self) -> Result<(), WalError> {
        assert_eq!(self.staged_bytes(), 0, "a sync must cover all records in the buffer");
        self.file.sync_data().map_err(|e| WalError::io("syncing", &self.path, e))?;
        self.synced = self.position();
        Ok(())
    }
}
