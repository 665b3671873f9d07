//! A *volume* is an immutable part of a checkpoint: it is written once, and then only read. A
//! volume holds a sequence of blocks, and each block is stored as one or more *pieces* of limited
//! size.
//!
//! This file defines and checks the content of volumes. [`Volumes`] decides how they are stored: as
//! sled databases, or as plain files on a simulated disk.

use std::fmt::Debug;
use std::path::Path;

use bytes::Bytes;

use super::StoreError;
use super::block::{self, Assembler, Block, PIECE_OVERHEAD_BYTES};
use crate::Revision;

const PREFIX: &str = "vol-";

/// Stores volumes, the write-once databases of checkpoints, in one directory of the file system.
pub(crate) trait Volumes: Debug + Send {
    /// Starts writing a volume.
    fn create(&self, number: u64, layout: &VolumeLayout) -> Result<Box<dyn NewVolume>, StoreError>;
    /// Passes the blocks of a volume to `f`, in order. Verifies the checksums of the volume's files
    /// first, and then the checksum of each stored value.
    fn read(&self, entry: &VolumeEntry, f: VolumeVisitor<'_>) -> Result<(), StoreError>;
    /// Removes a volume. The removal need not be durable, because startup removes all volumes that
    /// the manifest does not list.
    fn remove(&self, number: u64) -> Result<(), StoreError>;
    /// Removes temporary files that a crash has left.
    fn remove_temporary(&self) -> Result<(), StoreError>;
}

/// A callback that is called with each block of a volume.
pub(crate) type VolumeVisitor<'a> = &'a mut dyn FnMut(Block) -> Result<(), StoreError>;

/// A volume (a checkpoint's database) that is being written. Dropping it without calling `finish`
/// is allowed.
pub(crate) trait NewVolume {
    /// Stores the next piece of a block. `index` counts the pieces of the whole volume.
    fn put(&mut self, index: u32, piece: Vec<u8>) -> Result<(), StoreError>;
    /// Writes and syncs the volume's files. The caller must sync the parent directory.
    fn finish(self: Box<Self>) -> Result<VolumeFiles, StoreError>;
}

/// The properties of a finished volume's two files: sled's data file and its configuration file.
/// They are copied into the volume's [`VolumeEntry`].
pub(crate) struct VolumeFiles {
    pub(crate) segment_bytes: u32,
    pub(crate) db: Checksum,
    pub(crate) conf: Checksum,
}

/// Length and CRC32C of a file.
#[derive(Copy, Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(crate) struct Checksum {
    pub(crate) length: u64,
    pub(crate) crc: u32,
}

/// The manifest's description of one volume (a sled database of the checkpoint).
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(crate) struct VolumeEntry {
    /// The volume's number, from which its directory or file name is derived. Never reused.
    pub(crate) number: u64,
    /// The volume has every record with a revision in `from..=to`, except records that were already
    /// compacted when the volume was written.
    pub(crate) from: Revision,
    pub(crate) to: Revision,
    /// The store's compact revision when the volume was written. The volume omits each record that
    /// a newer change of the same key had replaced by that revision.
    pub(crate) compact_revision: i64,
    /// Number of pieces in the volume. Each block is stored as one or more pieces.
    pub(crate) pieces: u32,
    /// Size of all blocks in bytes.
    pub(crate) block_bytes: u64,
    /// The segment size with which sled created the database. sled needs the same size to open it.
    pub(crate) segment_bytes: u32,
    /// The checksum of sled's data file.
    pub(crate) db: Checksum,
    /// The checksum of sled's configuration file.
    pub(crate) conf: Checksum,
}

impl VolumeEntry {
    /// Checks that the segment size and the length of the configuration file are plausible.
    pub(super) fn check(&self) -> Result<(), String> {
        let segment = self.segment_bytes;
        let is_in_range = (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&segment);
        if !segment.is_power_of_two() || !is_in_range {
            return Err(format!("volume {:016x} has segments of {segment} bytes", self.number));
        }
        if self.conf.length > CONF_BYTES_MAX {
            return Err(format!(
                "volume {:016x} has a configuration that is too long",
                self.number
            ));
        }
        Ok(())
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.db.length + self.conf.length
    }
}

/// Name of a volume's directory or file.
pub(crate) fn name_of(number: u64) -> String {
    format!("{PREFIX}{number:016x}")
}

/// Parses the number from a volume's name. Returns `None` if `name` is not the name of a volume.
pub(super) fn number_of(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?;
    if digits.len() == 16 { u64::from_str_radix(digits, 16).ok() } else { None }
}

/// The revision range and the size of a volume that is about to be written. Writing takes two
/// passes over the blocks: the first computes this layout, and the second writes the blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VolumeLayout {
    pub(crate) from: Revision,
    pub(crate) to: Revision,
    pub(crate) pieces: u32,
    pub(crate) block_bytes: u64,
    pub(crate) piece_bytes_max: usize,
    /// The store's compact revision at the time when the volume is written.
    pub(crate) compact_revision: i64,
}

impl VolumeLayout {
    pub(super) fn new(from: Revision, compact_revision: i64) -> Self {
        Self { from, to: from, compact_revision, pieces: 0, block_bytes: 0, piece_bytes_max: 0 }
    }

    /// Extends the layout by one block of `block_bytes`, whose last revision is `last`.
    pub(super) fn add(&mut self, last: Revision, block_bytes: usize) {
        self.to = last;
        self.pieces += block::piece_count(block_bytes) as u32;
        self.block_bytes += block_bytes as u64;
        let piece_bytes = block_bytes.min(block::PIECE_BYTES_MAX) + PIECE_OVERHEAD_BYTES;
        self.piece_bytes_max = self.piece_bytes_max.max(piece_bytes);
    }
}

pub(crate) const SEGMENT_BYTES_MIN: u32 = 16 * 1024;
pub(crate) const SEGMENT_BYTES_MAX: u32 = 2 * 1024 * 1024;
pub(super) const CONF_BYTES_MAX: u64 = 4096;

/// Writes the blocks of one volume.
pub(super) struct VolumeWriter {
    number: u64,
    layout: VolumeLayout,
    /// Number of pieces written.
    pieces: u32,
    volume: Box<dyn NewVolume>,
}

impl VolumeWriter {
    pub(super) fn create(
        volumes: &dyn Volumes,
        number: u64,
        layout: VolumeLayout,
    ) -> Result<Self, StoreError> {
        let volume = volumes.create(number, &layout)?;
        Ok(Self { number, layout, pieces: 0, volume })
    }

    /// Splits a block into pieces, and appends them to the volume. The block has the revisions
    /// `first..=last`.
    pub(super) fn add(
        &mut self,
        first: Revision,
        last: Revision,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        let encoded = block::encode(self.number, self.pieces, first, last, bytes);
        let new_pieces = encoded.map_err(StoreError::Caller)?;
        for piece in new_pieces {
            self.volume.put(self.pieces, piece)?;
            self.pieces += 1;
        }
        Ok(())
    }

    /// Writes and syncs the volume's files, and returns its entry for the manifest. The caller must
    /// sync the parent directory.
    pub(super) fn finish(self) -> Result<VolumeEntry, StoreError> {
        let Self { number, layout, pieces, volume } = self;
        if pieces != layout.pieces {
            return Err(piece_count_error(&layout, pieces));
        }
        let VolumeFiles { segment_bytes, db, conf } = volume.finish()?;
        Ok(VolumeEntry {
            number,
            from: layout.from,
            to: layout.to,
            compact_revision: layout.compact_revision,
            pieces,
            block_bytes: layout.block_bytes,
            segment_bytes,
            db,
            conf,
        })
    }
}

/// Builds the error for a volume whose number of pieces differs from its `layout`. This means that
/// the blocks changed between computing the layout and writing them.
pub(super) fn piece_count_error(layout: &VolumeLayout, pieces: u32) -> StoreError {
    StoreError::Caller(format!(
        "the view of {}..={} changed while it was written: {} pieces, then {pieces}",
        layout.from, layout.to, layout.pieces
    ))
}

/// Returns an error if the file at `path` is damaged, that is, if its actual checksum (`found`)
/// differs from the checksum in the manifest (`expected`).
pub(crate) fn check_file(
    path: &Path,
    expected: Checksum,
    found: Checksum,
) -> Result<(), StoreError> {
    if expected == found {
        return Ok(());
    }
    let reason = format!(
        "expected {} bytes with CRC {:08x}, found {} bytes with CRC {:08x}",
        expected.length, expected.crc, found.length, found.crc
    );
    Err(StoreError::damaged(path, None, reason))
}

/// Reassembles the blocks of a volume from the pieces in which they are stored, and passes the
/// blocks to `f` in order. `piece_at` returns the piece with the given index, or `None` if that
/// piece is missing. `path` is used only in error messages.
pub(crate) fn read_pieces(
    entry: &VolumeEntry,
    path: &Path,
    mut piece_at: impl FnMut(u32) -> Result<Option<Bytes>, StoreError>,
    f: VolumeVisitor<'_>,
) -> Result<(), StoreError> {
    let mut assembler = Assembler::new(entry.number);
    let mut previous_last = None;
    let mut block_bytes = 0u64;
    for index in 0..entry.pieces {
        let damaged = |reason: String| StoreError::damaged(path, Some(index), reason);
        let piece = piece_at(index)?.ok_or_else(|| damaged("it is missing".to_owned()))?;
        let Some(block) = assembler.push(&piece).map_err(damaged)? else { continue };
        let in_range = entry.from <= block.first && block.last <= entry.to;
        let overlaps_previous = previous_last.is_some_and(|last| block.first <= last);
        if !in_range || overlaps_previous {
            return Err(damaged(format!("unexpected range {}..={}", block.first, block.last)));
        }
        previous_last = Some(block.last);
        block_bytes += block.bytes.len() as u64;
        f(block)?;
    }
    assembler.finish().map_err(|reason| StoreError::damaged(path, None, reason))?;
    if block_bytes != entry.block_bytes {
        let reason = format!("it has {block_bytes} bytes of blocks, not {}", entry.block_bytes);
        return Err(StoreError::damaged(path, None, reason));
    }
    Ok(())
}
