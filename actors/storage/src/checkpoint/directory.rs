//! The block directory of a checkpoint: a list of where each block of the store is on disk. It is
//! not a file system directory. It is stored in a volume (a small sled database), together with the
//! state that is not in blocks.

use std::sync::Arc;

use bytes::Bytes;

use super::StoreError;
use super::volume::{VolumeEntry, VolumeLayout, VolumeWriter, Volumes};
use crate::Revision;
use crate::block_file::{Place, PlaceInFile};
use crate::codec;
use crate::mvcc::{DeadRecords, LogBlock};

/// Number of [`BlockEntry`] items that are encoded together as one value in the checkpoint's sled
/// database.
const BLOCKS_PER_VALUE: usize = 1024;

/// Lists where each block of a checkpoint is on disk, in revision order. Also holds the state that
/// is not in blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Directory {
    /// The encoded state that is not in blocks, such as leases and members.
    pub(super) meta: Bytes,
    pub(super) blocks: Vec<BlockEntry>,
}

/// Where one block is on disk, and which of its records were compacted.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(super) struct BlockEntry {
    /// The number of the block file that contains the block.
    pub(super) file: u64,
    pub(super) at: PlaceInFile,
    dead: Option<DeadRecords>,
}

impl BlockEntry {
    pub(super) fn new(block: &LogBlock, place: &Place) -> Self {
        let dead = block.dead.as_deref().cloned();
        Self { file: place.file.number, at: place.at, dead }
    }

    /// Returns the block's records that a compaction has made obsolete, if there are any.
    pub(super) fn dead(self) -> Option<Arc<DeadRecords>> {
        self.dead.map(Arc::new)
    }
}

impl Directory {
    /// Writes this directory as a new volume (a small sled database) with the given `number`.
    /// `last` is the last revision of the checkpointed state. The volume's first value is `meta`,
    /// and the other values hold the block entries.
    pub(super) fn write(
        &self,
        volumes: &dyn Volumes,
        number: u64,
        last: Revision,
        compact_revision: i64,
    ) -> Result<VolumeEntry, StoreError> {
        let encoded_blocks = self.blocks.chunks(BLOCKS_PER_VALUE).map(|blocks| {
            let mut value = Vec::new();
            codec::append(&blocks, &mut value);
            Bytes::from(value)
        });
        let values: Vec<Bytes> = [self.meta.clone()].into_iter().chain(encoded_blocks).collect();
        // The first pass computes the size of the volume, and the second pass writes the values.
        let mut layout = VolumeLayout::new(Revision::MIN, compact_revision);
        for (revision, value) in placeholder_revisions().zip(&values) {
            layout.add(revision, value.len());
        }
        // End the volume's revision range at the real last revision, not at a placeholder.
        layout.to = last;
        let mut writer = VolumeWriter::create(volumes, number, layout)?;
        for (revision, value) in placeholder_revisions().zip(&values) {
            writer.add(revision, revision, value)?;
        }
        writer.finish()
    }

    /// Reads a directory back from the volume that `entry` describes. The volume's first value is
    /// `meta`, and the other values hold the block entries.
    pub(super) fn read(volumes: &dyn Volumes, entry: &VolumeEntry) -> Result<Self, StoreError> {
        let mut directory = Self::default();
        let mut is_first = true;
        volumes.read(entry, &mut |value| {
            if is_first {
                is_first = false;
                directory.meta = value.bytes;
                return Ok(());
            }
            let blocks: Vec<BlockEntry> = codec::read(&value.bytes).map_err(|error| {
                StoreError::Caller(format!("the directory of blocks is invalid: {error}"))
            })?;
            directory.blocks.extend(blocks);
            Ok(())
        })?;
        Ok(directory)
    }
}

/// Returns an increasing sequence of dummy revisions. Each value in a volume must be labeled with a
/// higher revision than the previous value, because the format was designed for blocks of records.
/// The values of a [`Directory`] have no real revisions, so they use these.
fn placeholder_revisions() -> impl Iterator<Item = Revision> {
    (0..).map(|number| Revision { main: i64::MIN, sub: number })
}
