//! Collects the records that a batch of raft entries writes, and limits their memory.
//!
//! Raft limits the size of a batch's entries, but a small entry can write much more: a put with
//! `ignore_value` copies a value, and a range deletion writes a record for each key. Bytes that do
//! not come from the entry itself are called *derived*. When they exceed a limit, the batch
//! *spills*: its records are written to a block file, even in the middle of a transaction. The next
//! checkpoint includes that file. After a crash before that checkpoint, startup removes the file
//! and replays the raft log.

use std::sync::Arc;

use super::block::BlockBuilder;
use super::checkpoint::SavedBlocks;
use super::record::Record;
use super::store::Store;
use crate::block_file::BlockFiles;

/// A batch is written to a block file once its records hold more than this many *derived* bytes:
/// bytes that were copied from the store, and not from a raft entry.
const DERIVED_BYTES_MAX: u64 = 16 << 20;

impl Store {
    /// Sets the block files to which a batch's records are written if they take too much memory.
    pub fn set_block_files(&mut self, files: Option<Arc<BlockFiles>>) {
        self.batch.files = files;
    }

    /// The maximum total size of the values that are kept in memory until a checkpoint saves them.
    pub(super) fn unsaved_bytes_max(&self) -> u64 {
        self.batch.files.as_ref().map_or(u64::MAX, |files| files.unsaved_bytes_max())
    }

    /// Replaces the state by the state of `other`. This store keeps its own [`BlockFiles`].
    pub fn replace(&mut self, mut other: Self) {
        other.batch.files = self.batch.files.take();
        *self = other;
    }

    /// Ends a batch: moves its records into the revision log and returns them. If the batch was so
    /// large that a part of it was already written out, returns no records. The caller must then
    /// read them from a view.
    pub fn finish_batch(&mut self) -> Vec<Record> {
        let records = self.move_pending_to_log();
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

    /// Frees the memory of the batch's records so far: moves them into the revision log, and writes
    /// their blocks to a block file if the store has block files.
    fn spill(&mut self) {
        self.batch.has_spilled = true;
        let first = self.move_pending_to_log()[0].revision;
        let Some(files) = &self.batch.files else { return };
        self.log.seal_tail();
        let is_urgent = true;
        match SavedBlocks::write(files, self.log.blocks_from(first), is_urgent) {
            Ok(saved) => self.blocks_saved(&saved),
            Err(error) => files.fail_write(&error),
        }
    }

    /// Appends the batch's pending records to the revision log as blocks, and returns the records.
    fn move_pending_to_log(&mut self) -> Vec<Record> {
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
