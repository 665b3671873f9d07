//! Finds the damaged values of a store, and reads the other values.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::log::LogBlock;
use super::record::Record;
use super::view::View;
use crate::Revision;
use crate::block_file::MayWait;
use crate::damage::Damage;

/// The damage in the values of a store.
#[derive(Clone, Debug, Default)]
pub struct DamagedValues {
    /// The block files with damage.
    pub files: BTreeSet<PathBuf>,
    /// The first revision of each block that cannot be read in one piece.
    blocks: BTreeSet<Revision>,
    /// The records whose value is lost.
    lost: BTreeSet<Revision>,
}

impl View {
    /// Reads all values that are on disk, which blocks the thread.
    pub fn find_damaged_values(&self) -> DamagedValues {
        let mut damaged = DamagedValues::default();
        for LogBlock { block, .. } in self.log.scan_from(Revision::ZERO) {
            for slot in block.damaged_slots() {
                damaged.files.extend(block.place().map(|place| place.file.path.clone()));
                damaged.blocks.insert(block.first());
                // If the value is empty, only its checksum is damaged, and nothing is lost.
                if block.value_bytes(slot) > 0 {
                    damaged.lost.insert(block.revision(slot));
                }
            }
        }
        damaged
    }

    /// The records that a client could read if their values were not lost.
    pub fn lost_records(&self, damaged: &DamagedValues) -> impl Iterator<Item = Record> {
        let records = damaged.lost.iter().filter_map(|revision| self.log.get_keys(*revision));
        records.filter(|record| self.survives_compaction(record))
    }

    /// This view, compacted at its revision.
    #[must_use]
    pub fn without_history(self) -> Self {
        Self { compact_revision: self.revision, is_scrubbed: false, ..self }
    }

    /// The records of [`Self::readable_records`], each with the size of its value instead of the value.
    pub(crate) fn readable_sizes(
        &self,
        damaged: &DamagedValues,
    ) -> impl Iterator<Item = (Record, usize)> {
        self.log.blocks_from(Revision::ZERO).flat_map(move |LogBlock { block, .. }| {
            let slots =
                (0..block.len()).filter(|slot| !damaged.lost.contains(&block.revision(*slot)));
            slots.map(|slot| (block.record_keys(slot), block.value_bytes(slot)))
        })
    }

    /// All records whose values are not lost, in revision order. Damage that is not in `damaged`
    /// gives an error.
    pub(crate) fn readable_records(
        &self,
        damaged: &DamagedValues,
        wait: MayWait,
    ) -> impl Iterator<Item = Result<Record, Damage>> {
        self.log.scan_from(Revision::ZERO).flat_map(move |LogBlock { block, .. }| {
            let is_intact = !damaged.blocks.contains(&block.first());
            let values = is_intact.then(|| block.values(wait));
            (0..block.len()).filter_map(move |slot| match &values {
                Some(Ok(values)) => Some(Ok(block.record_in(slot, values))),
                Some(Err(damage)) => Some(Err(damage.clone())),
                None if damaged.lost.contains(&block.revision(slot)) => None,
                None => Some(block.record(slot, wait)),
            })
        })
    }
}
