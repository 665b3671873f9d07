//! Writes a block file.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::file::{BlockFiles, FileUse, Place, PlaceInFile};
use crate::direct_io::AlignedBuffer;
use crate::disk::DiskFile;
use crate::pacer::{PIECE_BYTES_MAX, PacedJob, Pacer};

/// A file that is being written.
pub(crate) struct BlockFileWriter {
    files: Arc<BlockFiles>,
    number: u64,
    _in_use: Arc<FileUse>,
    file: Box<dyn DiskFile>,
    /// Bytes that are not written yet.
    buffer: AlignedBuffer,
    /// Number of bytes written to the file so far.
    written: u64,
    /// CRC32C of the bytes written so far.
    crc: u32,
    /// For each added block, the file offset at which its values start.
    values_offsets: Vec<u64>,
    /// Total size of the added blocks without their values. `finish` writes these key parts at the
    /// end of the file.
    keys_bytes: u64,
    pace: PacedJob,
}

impl BlockFileWriter {
    /// Creates a file. With `is_urgent`, the writer is not paced.
    pub(crate) fn create(files: &Arc<BlockFiles>, is_urgent: bool) -> io::Result<Self> {
        let (number, _in_use) = files.take_number();
        let mut buffer = AlignedBuffer::default();
        buffer.reset(PIECE_BYTES_MAX);
        let pacer = if is_urgent { Pacer::default() } else { files.disk.pacer() };
        Ok(Self {
            number,
            _in_use,
            file: files.disk.create(&files.path(number))?,
            buffer,
            written: 0,
            crc: 0,
            values_offsets: Vec::new(),
            keys_bytes: 0,
            pace: pacer.begin_job(),
            files: Arc::clone(files),
        })
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Appends the values of one block. `keys_bytes` is the size of the rest of the block (its key
    /// part), which [`Self::finish`] writes later. Returns whether the file is now full.
    pub(crate) fn add(&mut self, keys_bytes: usize, values: &[u8]) -> io::Result<bool> {
        self.values_offsets.push(self.offset());
        self.keys_bytes += keys_bytes as u64;
        self.write(values)?;
        Ok(self.offset() + self.keys_bytes >= self.files.file_bytes())
    }

    /// Completes the file, syncs it, and reads it back to verify it. Returns the location of each
    /// block. The caller must sync the directory.
    ///
    /// `key_parts` yields each block without its values, in the order of the `add` calls.
    pub(crate) fn finish(
        mut self,
        key_parts: impl Iterator<Item = Bytes>,
    ) -> io::Result<Vec<Place>> {
        let mut places = Vec::with_capacity(self.values_offsets.len());
        let values_offsets = std::mem::take(&mut self.values_offsets);
        for (keys, values_offset) in key_parts.zip(values_offsets) {
            places.push(PlaceInFile {
                values_offset,
                keys_offset: self.offset(),
                keys_bytes: u32::try_from(keys.len()).map_err(io::Error::other)?,
                keys_crc: crc32c::crc32c(&keys),
            });
            self.write(&keys)?;
        }
        self.flush()?;
        self.file.sync_data()?;
        // Drop the file from the page cache, so that the verification below reads from the disk.
        self.file.forget_cache();
        let Self { files, number, crc, written, mut pace, .. } = self;
        let file = files.open(number)?;
        let crc_on_disk = crc_of(&*files.disk.open_to_read(&file.path)?, written, &mut pace)?;
        if file.bytes != written || crc_on_disk != crc {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it differs from what was written",
            ));
        }
        Ok(places.into_iter().map(|at| Place { file: Arc::clone(&file), at }).collect())
    }

    /// The position in the file of the next byte that is added.
    fn offset(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Appends `bytes` to the buffer, and writes the buffer to the file whenever it is full.
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = self.pace.piece_bytes() - self.buffer.len();
            let (fitting, rest) = bytes.split_at(bytes.len().min(room));
            self.buffer.extend_from_slice(fitting);
            bytes = rest;
            if fitting.len() == room {
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Writes the buffer to the file, and empties the buffer.
    fn flush(&mut self) -> io::Result<()> {
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        self.pace.run(|| self.file.write_through(&self.buffer, self.written))?;
        self.written += self.buffer.len() as u64;
        self.buffer.reset(PIECE_BYTES_MAX);
        Ok(())
    }
}

/// Computes the CRC32C of the first `length` bytes of a file.
fn crc_of(file: &dyn DiskFile, length: u64, pace: &mut PacedJob) -> io::Result<u32> {
    let mut offset = 0;
    let mut crc = 0;
    let mut buffer = vec![0; PIECE_BYTES_MAX];
    while offset < length {
        let remaining_bytes = usize::try_from(length - offset).unwrap_or(usize::MAX);
        let read_bytes = pace.piece_bytes().min(remaining_bytes);
        // The read-ahead of the kernel saves CPU time, but would enlarge a small piece.
        file.allow_read_ahead(read_bytes == PIECE_BYTES_MAX);
        pace.run(|| file.read_at(&mut buffer[..read_bytes], offset))?;
        crc = crc32c::crc32c_append(crc, &buffer[..read_bytes]);
        offset += read_bytes as u64;
    }
    Ok(crc)
}
