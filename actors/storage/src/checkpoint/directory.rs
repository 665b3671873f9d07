//! The directory of a checkpoint: where each block of the store is on disk. It is kept in a sled
//! volume, together with the rest of the state.

use std::sync::Arc;

use bytes::Bytes;

use super::StoreError;
use super::volume::{VolumeEntry, VolumeLayout, VolumeWriter, Volumes};
use crate::Revision;
use crate::block_file::{Place, PlaceInFile};
use crate::codec;
use crate::mvcc::{DeadRecords, LogBlock};

/// Number of block entries in one value of the volume.
const BLOCKS_PER_VALUE: usize = 1024;

/// The blocks of a checkpoint, in revision order, and the rest of its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Directory {
    pub(super) meta: Bytes,
    pub(super) blocks: Vec<BlockEntry>,
}

/// The directory's entry for one block.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(super) struct BlockEntry {
    /// Number of its file.
    pub(super) file: u64,
    pub(super) at: PlaceInFile,
    dead: Option<DeadRecords>,
}

impl BlockEntry {
    pub(super) fn new(block: &LogBlock, place: &Place) -> Self {
        let dead = block.dead.as_deref().cloned();
        Self { file: place.file.number, at: place.at, dead }
    }

    /// The dead records of the block.
    pub(super) fn dead(self) -> Option<Arc<DeadRecords>> {
        self.dead.map(Arc::new)
    }
}

impl Directory {
    /// Writes the directory of a state up to `last` as volume `number`.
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
        for (position, value) in positions().zip(&values) {
            layout.add(position, value.len());
        }
        layout.to = last;
        let mut writer = VolumeWriter::create(volumes, number, layout)?;
        for (position, value) in positions().zip(&values) {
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

/// Placeholder revisions for the values of the volume. The volume format only requires that they
/// increase.
fn positions() -> impl Iterator<Item = Revision> {
    (0..).map(|number| Revision { main: i64::MIN, sub: number })
}
