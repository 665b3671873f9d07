//! Loads a store from a snapshot or an import, and writes its values to block files as they arrive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::{fmt, io};

use super::block::Block;
use super::checkpoint::{StoreMeta, finish_file};
use super::log::LogBlock;
use super::store::Store;
use crate::block_file::{BlockFileWriter, BlockFiles, NoWait, ReceivedFiles};

/// The loader keeps this many bytes of values in memory before it starts to write block files. So
/// loading a small store writes no file. The next checkpoint saves the kept values.
const KEPT_BYTES: u64 = 1 << 20;

/// Loads a store block by block. Only the keys and a few buffers stay in memory. Dropping the
/// loader removes the files that it has written.
#[derive(Default)]
pub(crate) struct Loader {
    store: Store,
    /// The file that is being written, and its blocks.
    open: Option<(BlockFileWriter, Vec<Arc<Block>>)>,
    files: ReceivedFiles,
}

impl fmt::Debug for Loader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loader").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Loader {
    /// A loader that writes values to block files in `dir`. Without `dir`, all values stay in
    /// memory.
    pub(crate) fn new(dir: Option<Arc<BlockFiles>>) -> Self {
        Self { files: ReceivedFiles { dir, numbers: BTreeSet::new() }, ..Self::default() }
    }

    /// The store with the blocks that were added so far. Their values cannot be read yet.
    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// Adds the next block to the store. `compact_revision` is the compact revision of the snapshot
    /// or import that is being loaded.
    ///
    /// # Errors
    /// When the block's values cannot be written to a file.
    pub(crate) fn add(&mut self, block: Block, compact_revision: i64) -> io::Result<()> {
        let dir = match &self.files.dir {
            Some(dir) if self.store.unsaved_bytes() >= KEPT_BYTES.min(dir.file_bytes()) => dir,
            _ => {
                // There is no directory, or the store is still small: keep the values in memory.
                self.store.load(&LogBlock::new(block), compact_revision);
                return Ok(());
            }
        };
        let (writer, blocks) = match &mut self.open {
            Some(open) => open,
            None => {
                let is_urgent = true;
                let writer = BlockFileWriter::create(dir, is_urgent)?;
                self.files.numbers.insert(writer.number());
                self.open.insert((writer, Vec::new()))
            }
        };
        let values = block.values(NoWait).expect("the values of a new block are in memory");
        let is_full = writer.add(block.keys().file_bytes(), &values)?;
        let entry = LogBlock::new(block.without_values());
        blocks.push(self.store.load_block(&entry, compact_revision));
        if is_full {
            self.finish_file()?;
        }
        Ok(())
    }

    /// Completes the last block file, and adds the leases of `meta` to the store. Returns the store
    /// and the files that were written.
    ///
    /// # Errors
    /// When the last file cannot be written.
    pub(crate) fn finish(mut self, meta: &StoreMeta) -> io::Result<(Store, ReceivedFiles)> {
        self.finish_file()?;
        self.store.finish_load(meta);
        Ok((self.store, self.files))
    }

    /// Completes the open file, if any, and tells the store where that file's blocks are on disk.
    fn finish_file(&mut self) -> io::Result<()> {
        let Some((writer, blocks)) = self.open.take() else { return Ok(()) };
        for (block, place) in finish_file(writer, blocks)? {
            self.store.log.saved(&block, &place);
        }
        Ok(())
    }
}
