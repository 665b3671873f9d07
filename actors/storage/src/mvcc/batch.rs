//! The records of the batch that is being applied, in bounded memory.
//!
//! Raft limits the bytes of a batch's entries, but a small entry can write much more: a put with
//! `ignore_value` copies a value, and a deletion writes a record for each key. When such *derived*
//! bytes reach a limit, the records *spill* into a block file, even in the middle of a transaction.
//! The next checkpoint lists that file. After a crash, startup removes the file and replays the
//! raft log.

use std::sync::Arc;

use super::block::BlockBuilder;
use super::checkpoint::SavedBlocks;
use super::record::Record;
use super::store::Store;
use crate::block_file::BlockFiles;

/// Most derived bytes of a batch in memory.
const DERIVED_BYTES_MAX: u64 = 16 << 20;

impl Store {
    /// Sets the files into which large batches spill.
    pub fn set_block_files(&mut self, files: Option<Arc<BlockFiles>>) {
        self.batch.files = files;
    }

    /// The limit of the values that wait in memory for a checkpoint.
    pub(super) fn unsaved_bytes_max(&self) -> u64 {
        self.batch.files.as_ref().map_or(u64::MAX, |files| files.unsaved_bytes_max())
    }

    /// Replaces the state by the state of `other`. This store keeps its own [`BlockFiles`].
    pub fn replace(&mut self, mut other: Self) {
        other.batch.files = self.batch.files.take();
        *self = other;
    }

    /// Ends a batch: moves its records into the revision log and returns them. If the batch has
    /// spilled, returns no records, and the caller must read them from a view.
    pub fn finish_batch(&mut self) -> Vec<Record> {
        let records = self.log_pending();
        let has_spilled = std::mem::take(&mut self.batch.has_spilled);
        if has_spilled { Vec::new() } else { records }
    }

    /// Adds a record. `derived_bytes` is the part of its memory that was not in the raft entry.
    pub(super) fn push_record(&mut self, derived_bytes: usize, mut record: Record) {
        debug_assert_eq!(record.revision.main, self.revision + 1, "revisions have no gaps");
        debug_assert!(record.previous < record.revision, "the history of a key is in order");
        debug_assert!(
            self.batch.pending.last().is_none_or(|last| last.revision < record.revision),
            "the revision log is in order"
        );
        if let Some(shared) = self.index.shared_key(&record.key) {
            record.key = shared.to_bytes();
        }
        self.shortcuts.add(&record);
        self.batch.pending.push(record);
        self.batch.derived_bytes += derived_bytes;
        if self.batch.derived_bytes as u64 > DERIVED_BYTES_MAX.min(self.unsaved_bytes_max()) {
            self.spill();
        }
    }

    fn spill(&mut self) {
        self.batch.has_spilled = true;
        let first = self.log_pending()[0].revision;
        let Some(files) = &self.batch.files else { return };
        self.log.seal_tail();
        match SavedBlocks::write(files, self.log.blocks_from(first), true) {
            Ok(saved) => self.blocks_saved(&saved),
            Err(error) => files.fail_write(&error),
        }
    }

    fn log_pending(&mut self) -> Vec<Record> {
        let records = std::mem::take(&mut self.batch.pending);
        self.batch.derived_bytes = 0;
        let mut rest = records.as_slice();
        while let Some(block) =
            BlockBuilder::take_block(&mut rest, |key, previous| self.shared_key(key, previous))
        {
            self.log.push(block);
        }
        records
    }
}
