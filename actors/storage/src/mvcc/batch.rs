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
use crate::block_file::{BlockError, BlockFiles};

/// A batch is written to a block file once its records hold more than this many *derived* bytes:
/// bytes that were copied from the store, and not from a raft entry.
const DERIVED_BYTES_MAX: u64 = 16 << 20;

impl Store {
    /// Sets the store's block files. A batch that takes too much memory writes its records there.
    pub fn set_block_files(&mut self, files: Option<Arc<BlockFiles>>) {
        self.batch.files = files;
    }

    /// Memory limit for the values that no checkpoint has saved to disk yet.
    pub(super) fn unsaved_bytes_max(&self) -> u64 {
        self.batch.files.as_ref().map_or(u64::MAX, |files| files.unsaved_bytes_max())
    }

    /// Replaces this store by `other`, but keeps this store's [`BlockFiles`].
    pub fn replace(&mut self, mut other: Self) {
        other.batch.files = self.batch.files.take();
        *self = other;
    }

    /// Ends a batch: moves its records into the revision log, and returns them.
    ///
    /// Returns an empty vector if the batch was so large that some of its records were moved out
    /// earlier. The caller must then read the records from a [`View`](super::View) of the store.
    pub fn finish_batch(&mut self) -> Vec<Record> {
        let records = self.move_pending_to_log();
        let has_spilled = std::mem::take(&mut self.batch.has_spilled);
        if has_spilled { Vec::new() } else { records }
    }

    /// Adds a record to the current batch. `derived_bytes` is the number of the record's bytes that
    /// were copied from the store, and not from the raft entry.
    pub(super) fn push_record(
        &mut self,
        derived_bytes: usize,
        mut record: Record,
    ) -> Result<(), BlockError> {
        debug_assert_eq!(record.revision.main, self.revision + 1, "revisions have no gaps");
        debug_assert!(record.previous < record.revision, "the history of a key is in order");
        debug_assert!(
            self.batch.pending.last().is_none_or(|last| last.revision < record.revision),
            "the revision log is in order"
        );
        // Reuse the index's allocation of the key, to save memory.
        if let Some(shared) = self.index.shared_key(&record.key) {
            record.key = shared.to_bytes();
        }
        if let Some(changed) = &mut self.batch.changed_keys {
            changed.add(&record.key, record.is_tombstone());
        }
        self.shortcuts.add(&record);
        self.batch.pending.push(record);
        self.batch.derived_bytes += derived_bytes;
        let limit_bytes = DERIVED_BYTES_MAX.min(self.unsaved_bytes_max());
        if self.batch.derived_bytes as u64 > limit_bytes {
            self.spill()?;
        }
        Ok(())
    }

    /// Frees memory in the middle of a large batch. Moves the pending records into the revision
    /// log. If the store has block files, also writes these records to disk.
    fn spill(&mut self) -> Result<(), BlockError> {
        self.batch.has_spilled = true;
        let first_revision = self.move_pending_to_log()[0].revision;
        let Some(files) = &self.batch.files else { return Ok(()) };
        self.log.seal_tail();
        let is_urgent = true;
        match SavedBlocks::write(files, self.log.blocks_from(first_revision), is_urgent) {
            Ok(saved) => self.blocks_saved(&saved),
            // The records stay in memory.
            Err(BlockError::Write { dir, source })
                if files.disk().is_caused_by_loss(&dir, &source) => {}
            Err(error) => return Err(error),
        }
        Ok(())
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
