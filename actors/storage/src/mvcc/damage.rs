//! Finds the damaged values of a store, and reads the other values.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::log::LogBlock;
use super::record::Record;
use super::view::View;
use crate::block_file::MayWait;
use crate::cluster::ClusterState;
use crate::{LogIndex, Revision, Term};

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

    /// This view at a later log entry, without the writes in between.
    #[must_use]
    pub fn with_same_keys(&self, index: LogIndex, term: Term, cluster: Arc<ClusterState>) -> Self {
        Self { applied_index: index, applied_term: term, cluster, ..self.clone() }
    }

    /// All records whose values are not lost, in revision order.
    pub(crate) fn readable_records(
        &self,
        damaged: &DamagedValues,
        wait: MayWait,
    ) -> impl Iterator<Item = Record> {
        self.log.scan_from(Revision::ZERO).flat_map(move |LogBlock { block, .. }| {
            let is_intact = !damaged.blocks.contains(&block.first());
            let values = is_intact.then(|| block.values(wait));
            (0..block.len()).filter_map(move |slot| match &values {
                Some(Ok(values)) => Some(block.record_in(slot, values)),
                _ if damaged.lost.contains(&block.revision(slot)) => None,
                _ => block.record(slot, wait).ok(),
            })
        })
    }
}
