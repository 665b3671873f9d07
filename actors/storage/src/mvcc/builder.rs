//! Builds a store from records such as those in etcd's database. In castd, each record links to the
//! previous change of its key. The input lacks these links, so the builder adds them.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::mvccpb::KeyValue;

use super::block::{BLOCK_BYTES, BlockBuilder};
use super::checkpoint::StoreMeta;
use super::loader::Loader;
use super::log::LogBlock;
use super::record::Record;
use super::store::Store;
use crate::Revision;
use crate::block_file::BlockFiles;

impl Store {
    /// Implements `--bump-revision` of a restore. Advances the revision by `amount`, writes the
    /// marker record [`Record::bump_pair`] at the new revision, and makes that revision the compact
    /// revision.
    pub(crate) fn bump_revision(&mut self, amount: i64) {
        // Like etcdutl, add `amount` to the revision of the last record. That revision can be lower
        // than the store's revision. If the sum would not advance the store, add `amount` to the
        // store's revision instead.
        let last_block = self.log.blocks_from(Revision::ZERO).last();
        let last_record_revision = last_block.map_or(0, |entry| entry.block.last().main);
        let from_last_record = last_record_revision.saturating_add(amount);
        let revision = if from_last_record > self.revision {
            from_last_record
        } else {
            self.revision.saturating_add(amount)
        };
        let mut block = BlockBuilder::default();
        // The marker record has the empty key. Link it to the marker of an earlier restore, if any.
        let previous = self.index.get(b"").map(|entry| entry.revision);
        let marker = to_record(Revision::new(revision, 0), previous, Record::bump_pair(revision));
        block.push(&marker);
        if let Some(block) = block.finish() {
            self.load(&LogBlock::new(block), self.compact_revision);
        }
        self.compact_revision = revision;
        self.intact_revision = revision;
    }

    /// Whether a restore has raised the revision, and nothing was written since. The empty key marks a bump.
    pub fn ends_with_bump(&self) -> bool {
        self.index.get(b"").is_some_and(|marker| marker.revision.main == self.revision)
    }
}

/// Converts `pair` into the record at `revision`. `previous` is the revision of the key's previous
/// change, if there was one.
fn to_record(revision: Revision, previous: Option<Revision>, pair: KeyValue) -> Record {
    let KeyValue { key, create_revision, version, value, lease, .. } = pair;
    let previous = previous.unwrap_or(Revision::ZERO);
    Record { revision, previous, create_revision, version, lease, key, value }
}

/// Builds a store. Records must come in the order of their revisions.
#[derive(Debug)]
pub struct StoreBuilder {
    loader: Loader,
    block: BlockBuilder,
    /// For each key in `block`, the revision of its newest change. The index does not have these
    /// changes yet.
    in_block: HashMap<Bytes, Revision>,
    compact_revision: i64,
    revision: i64,
}

impl StoreBuilder {
    /// Creates a builder. A record at or before `compact_revision` is kept only if it is still
    /// visible at that revision. If `files` is given, the values are written to these block files
    /// instead of staying in memory.
    pub fn new(compact_revision: i64, files: Option<Arc<BlockFiles>>) -> Self {
        let loader = Loader::new(files);
        let block = BlockBuilder::default();
        let in_block = HashMap::new();
        let revision = loader.store().revision();
        Self { loader, block, in_block, compact_revision, revision }
    }

    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Adds the change at `revision`. For a deletion, `pair` has only its key set.
    ///
    /// # Errors
    /// When records cannot be written.
    pub fn push(&mut self, revision: Revision, pair: KeyValue) -> io::Result<()> {
        // The key's previous change is in the current block, or else in the index.
        let previous_in_block = self.in_block.insert(pair.key.clone(), revision);
        let previous = previous_in_block.or_else(|| {
            let entry = self.loader.store().index.get(&pair.key)?;
            Some(entry.revision)
        });
        self.revision = self.revision.max(revision.main);
        self.block.push(&to_record(revision, previous, pair));
        if self.block.bytes() >= BLOCK_BYTES {
            self.end_block()?;
        }
        Ok(())
    }

    /// Finishes the store, and adds the leases of `meta` to it.
    ///
    /// # Errors
    /// When records cannot be written.
    pub fn finish(mut self, meta: &StoreMeta) -> io::Result<Store> {
        self.end_block()?;
        let (store, mut files) = self.loader.finish(meta)?;
        // Dropping `files` would remove the block files that it lists, but the store needs them.
        files.numbers.clear();
        Ok(store)
    }

    /// Hands the current block to the loader, and starts an empty block.
    fn end_block(&mut self) -> io::Result<()> {
        self.in_block.clear();
        let Some(block) = std::mem::take(&mut self.block).finish() else { return Ok(()) };
        self.loader.add(block, self.compact_revision)
    }
}
