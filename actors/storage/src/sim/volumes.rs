//! Checkpoints on a simulated disk. A checkpoint stores its records in *volumes*. On a real disk,
//! each volume is a sled database. Here it is a plain file: a sequence of byte strings (*pieces*),
//! each preceded by its length.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::SimDisk;
use crate::block_file::{BlockFiles, ValueCache};
use crate::checkpoint::dir::CheckpointDir;
use crate::checkpoint::plan::Limits;
use crate::checkpoint::volume::{
    Checksum, NewVolume, SEGMENT_BYTES_MIN, VolumeEntry, VolumeFiles, VolumeLayout, VolumeVisitor,
    Volumes, check_file, name_of, read_pieces,
};
use crate::checkpoint::volume_store::VolumeStore;
use crate::checkpoint::{CheckpointStore, StoreError};

/// Size limits for a checkpoint's files. They are small, so that even a few hundred keys need
/// several files.
const LIMITS: Limits = Limits { file_bytes: 16 << 10, rewrite_bytes: 64 << 10, files_max: 16 };

/// Size of the value cache. It holds only a few blocks, so that most reads go to the disk.
const VALUES_BYTES_MAX: u64 = 16 << 10;
const PAGE_CACHE_BYTES: u64 = 64 << 10;

/// Size of the `u32` length prefix that precedes each piece of data in a file.
const LENGTH_BYTES: usize = 4;

/// Opens the checkpoint in a directory of a simulated disk, as
/// [`SledStore::open`](crate::checkpoint::SledStore::open) does on a real one.
///
/// # Errors
/// As for [`SledStore::open`](crate::checkpoint::SledStore::open).
pub fn open_checkpoints(
    disk: &SimDisk,
    dir: &Path,
) -> Result<Box<dyn CheckpointStore>, StoreError> {
    let disk = Arc::new(disk.clone());
    let cache = Arc::new(
        ValueCache::without_metrics(VALUES_BYTES_MAX).with_page_cache_bytes(PAGE_CACHE_BYTES),
    );
    let checkpoint_dir = CheckpointDir::new(Arc::clone(&disk) as Arc<_>, dir);
    checkpoint_dir.create()?;
    let files = BlockFiles::new(disk, dir, cache, LIMITS.file_bytes)
        .map_err(StoreError::io("list", dir))?;
    let volumes = Box::new(PlainVolumes { dir: checkpoint_dir.clone() });
    let store = VolumeStore::open(checkpoint_dir, volumes, Arc::new(files), LIMITS)?;
    Ok(Box::new(store))
}

/// Stores each volume of a checkpoint as one plain file in `dir`, instead of as a sled database.
#[derive(Debug)]
struct PlainVolumes {
    dir: CheckpointDir,
}

impl Volumes for PlainVolumes {
    fn create(&self, number: u64, _: &VolumeLayout) -> Result<Box<dyn NewVolume>, StoreError> {
        let name = name_of(number);
        Ok(Box::new(NewFile { dir: self.dir.clone(), name, content: Vec::new() }))
    }

    fn read(&self, entry: &VolumeEntry, visitor: VolumeVisitor<'_>) -> Result<(), StoreError> {
        let name = name_of(entry.number);
        let path = self.dir.path(&name);
        let content = self.dir.read(&name)?;
        let missing = || StoreError::damaged(&path, None, "it is missing");
        let mut unread = Bytes::from(content.ok_or_else(missing)?);
        let expected_checksum = entry.db;
        check_file(&path, expected_checksum, checksum_of(&unread))?;
        // The pieces are requested in order, so their index is not needed.
        read_pieces(entry, &path, |_index| Ok(next_piece(&mut unread)), visitor)
    }

    fn remove(&self, number: u64) -> Result<(), StoreError> {
        self.dir.remove(&name_of(number))
    }

    fn remove_temporary(&self) -> Result<(), StoreError> {
        // There are no temporary files to remove: a volume stays in memory until it is complete.
        Ok(())
    }
}

fn checksum_of(content: &[u8]) -> Checksum {
    Checksum { length: content.len() as u64, crc: crc32c::crc32c(content) }
}

/// Removes the next length-prefixed piece from `rest`, and returns it without its length. Returns
/// `None` if `rest` has no complete piece.
fn next_piece(rest: &mut Bytes) -> Option<Bytes> {
    let prefix = *rest.first_chunk::<LENGTH_BYTES>()?;
    let length = u32::from_le_bytes(prefix) as usize;
    if rest.len() - LENGTH_BYTES < length {
        return None;
    }
    let _skipped_prefix = rest.split_to(LENGTH_BYTES);
    Some(rest.split_to(length))
}

/// A volume that is being written. Its content is in memory until it is complete.
struct NewFile {
    dir: CheckpointDir,
    name: String,
    content: Vec<u8>,
}

impl NewVolume for NewFile {
    fn put(&mut self, _index: u32, piece: Vec<u8>) -> Result<(), StoreError> {
        let length = u32::try_from(piece.len());
        let length = length.map_err(|_| StoreError::Caller("a piece is too long".to_owned()))?;
        self.content.extend_from_slice(&length.to_le_bytes());
        self.content.extend_from_slice(&piece);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<VolumeFiles, StoreError> {
        self.dir.write(&self.name, &self.content)?;
        // The manifest describes a sled database, with a configuration file and a segment size. A
        // plain file has neither, so use placeholders that the manifest accepts.
        let db = checksum_of(&self.content);
        let conf = checksum_of(&[]);
        Ok(VolumeFiles { segment_bytes: SEGMENT_BYTES_MIN, db, conf })
    }
}
