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

/// Number of [`BlockEntry`] items that are encoded together as one value of the volume.
const BLOCKS_PER_VALUE: usize = 1024;

/// The blocks of a checkpoint, in revision order, and the rest of its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Directory {
    /// The encoded state that is not in blocks, such as leases and members.
    pub(super) meta: Bytes,
    pub(super) blocks: Vec<BlockEntry>,
}

/// The directory's entry for one block.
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

    /// The block's records that a compaction has superseded, if any.
    pub(super) fn dead(self) -> Option<Arc<DeadRecords>> {
        self.dead.map(Arc::new)
    }
}

impl Directory {
    /// Writes this directory as a new volume with the given `number`. `last` is the last revision
    /// of the checkpointed state. The volume's first value is `meta`, and the other values hold the
    /// block entries.
    pub(super) fn write(
        &self,
        volumes: &dyn Volumes,
        number: u64,
        last: Revision,
        compact_revision: i64,
    ) -> Result<VolumeEntry, StoreError> {
        let chunks = self.blocks.chunks(BLOCKS_PER_VALUE).map(|blocks| {
            let mut value = Vec::new();
            codec::append(&blocks, &mut value);
            Bytes::from(value)
        });
        let values: Vec<Bytes> = [self.meta.clone()].into_iter().chain(chunks).collect();
        let mut layout = VolumeLayout::new(Revision::MIN, compact_revision);
        for (position, value) in placeholder_revisions().zip(&values) {
            layout.add(position, value.len());
        }
        layout.to = last;
        let mut writer = VolumeWriter::create(volumes, number, layout)?;
        for (position, value) in placeholder_revisions().zip(&values) {
            writer.add(position, position, value)?;
        }
        writer.finish()
    }

    /// Reads what [`Self::write`] has written.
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

/// Returns increasing dummy revisions. The volume format was designed for blocks of records, so it
/// requires increasing revisions for its values. The values of a directory have no real revisions.
fn placeholder_revisions() -> impl Iterator<Item = Revision> {
    (0..).map(|number| Revision { main: i64::MIN, sub: number })
}
