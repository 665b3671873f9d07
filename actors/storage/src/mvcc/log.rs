//! The revision log: all records that can still be read, in revision order.
//!
//! ```text
//!  sealed: chunk[0] ── block block block …     blocks of about 64 KiB
//!          chunk[1] ── block block …           a chunk is the unit of copying on write
//!  tail:   block(30 KiB) block(9 KiB) block(300 B)
//! ```
//! Each batch of changes appends one small block to the *tail*. Tail blocks of similar size are
//! merged, as in an LSM tree, so each record is copied only a few times. A block that has reached
//! its full size is *sealed*: it leaves the tail, and appends no longer affect it. Cloning the log
//! copies one pointer and the short tail.
//!
//! Only a sealed block can be written to disk, have its records marked dead, or be replaced.

use std::sync::Arc;

use super::block::{BLOCK_BYTES, Block, BlockBuilder};
use super::record::Record;
use crate::Revision;
use crate::block_file::{MayWait, NoWait, Place, WaitPolicy};
use crate::damage::Damage;

/// Maximum number of blocks in a *chunk*, the group of blocks that is copied on write. Changing a
/// block copies its chunk if a reader shares that chunk, so this limits the cost of a change.
const CHUNK_BLOCKS: usize = 128;

/// Number of similarly sized blocks that are merged at a time in the *tail* (the newest, small
/// blocks). A higher number makes the tail longer, and each clone of the log copies the tail. A
/// lower number makes merges copy each record more often.
const MERGED_BLOCKS: usize = 8;

/// Number of blocks that a scan prefetches into the page cache.
pub(super) const BLOCKS_AHEAD: usize = 16;

/// A block of the log, together with the set of its dead (compacted) records.
#[derive(Clone, Debug)]
pub struct LogBlock {
    /// The revision of the block's first record. It is duplicated here, so that a binary search
    /// over blocks does not have to dereference `block`.
    first: Revision,
    pub(crate) block: Arc<Block>,
    pub(crate) dead: Option<Arc<DeadRecords>>,
}

/// The *dead* records of a block: the records that a compaction has made unreadable.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct DeadRecords {
    /// A bitmap with one bit for each record of the block. The bit is set if the record is dead.
    slots: Vec<u64>,
    count: u32,
    bytes: u64,
}

impl DeadRecords {
    fn contains(&self, slot: usize) -> bool {
        let bit = 1u64 << (slot % 64);
        self.slots.get(slot / 64).is_some_and(|word| word & bit != 0)
    }

    /// Marks the record at `slot`, which takes `bytes` bytes, as dead. Returns false if it was dead
    /// already.
    fn add(&mut self, slot: usize, bytes: usize) -> bool {
        if self.contains(slot) {
            return false;
        }
        // `slots` is a bitmap of 64-bit words.
        let word = slot / 64;
        if word >= self.slots.len() {
            self.slots.resize(word + 1, 0);
        }
        self.slots[word] |= 1 << (slot % 64);
        self.count += 1;
        self.bytes += bytes as u64;
        true
    }
}

impl LogBlock {
    pub(crate) fn new(block: Block) -> Self {
        Self::with_dead(Arc::new(block), None)
    }

    pub(crate) fn with_dead(block: Arc<Block>, dead: Option<Arc<DeadRecords>>) -> Self {
        Self { first: block.first(), block, dead }
    }

    /// The slots of the records that are not dead.
    pub(crate) fn live_slots(&self) -> impl Iterator<Item = usize> {
        let is_live = |slot: &usize| !self.dead.as_ref().is_some_and(|dead| dead.contains(*slot));
        (0..self.block.len()).filter(is_live)
    }

    /// Size of the records that are not dead.
    pub(crate) fn live_bytes(&self) -> usize {
        self.block.bytes() - self.dead_bytes() as usize
    }

    fn dead_bytes(&self) -> u64 {
        self.dead.as_ref().map_or(0, |dead| dead.bytes)
    }

    /// Size of the values that a checkpoint has to save. A checkpoint omits blocks without live
    /// records.
    fn unsaved_bytes(&self) -> u64 {
        if self.live_bytes() > 0 { self.block.unsaved_bytes() as u64 } else { 0 }
    }

    /// Whether at least half of the block is dead.
    pub(crate) fn is_mostly_dead(&self) -> bool {
        self.dead_bytes() * 2 >= self.block.bytes() as u64
    }
}

/// The size of the store, as etcd's `dbSize` and `dbSizeInUse`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DbSizes {
    /// Size of all records, including dead records that are not freed yet.
    pub total_bytes: u64,
    /// Size of the live records.
    pub in_use_bytes: u64,
}

type Chunk = Vec<LogBlock>;

/// The position of a block in [`RevisionLog::sealed`], which is a list of chunks (groups of
/// blocks).
#[derive(Clone, Copy, Debug)]
struct SealedPosition {
    /// Index of the chunk (group of blocks) that has the block.
    chunk: usize,
    /// Index of the block in its chunk.
    at: usize,
}

/// All records in revision order.
#[derive(Clone, Debug, Default)]
pub struct RevisionLog {
    sealed: Arc<Vec<Arc<Chunk>>>,
    tail: Vec<LogBlock>,
    bytes: u64,
    dead_bytes: u64,
    unsaved_bytes: u64,
    saved_bytes: u64,
    key_parts_bytes: u64,
}

impl RevisionLog {
    /// Size of all records in bytes, including dead records.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Size of the dead records in bytes.
    pub fn dead_bytes(&self) -> u64 {
        self.dead_bytes
    }

    /// Size of all records in bytes, with and without the dead records.
    pub fn sizes(&self) -> DbSizes {
        DbSizes { total_bytes: self.bytes, in_use_bytes: self.bytes - self.dead_bytes }
    }

    /// Size of the values that are not on disk yet.
    pub fn unsaved_bytes(&self) -> u64 {
        self.unsaved_bytes
    }

    /// Size of the values that are on disk.
    pub fn saved_bytes(&self) -> u64 {
        self.saved_bytes
    }

    /// Memory of the records, not counting their values and the allocations of their keys.
    pub(super) fn key_parts_bytes(&self) -> u64 {
        self.key_parts_bytes
    }

    /// The record at `revision`.
    ///
    /// # Errors
    /// When the record's value is damaged, or on the disk and `wait` does not permit a read.
    pub fn get<W: WaitPolicy>(
        &self,
        revision: Revision,
        wait: W,
    ) -> Result<Option<Record>, W::Error> {
        let Some((found, slot)) = self.find(revision) else { return Ok(None) };
        found.block.record(slot, wait).map(Some)
    }

    /// Reads a record for a watcher or a write. Both need one old value after the other, so the file
    /// may be prefetched. A store that exceeds the page cache is left out, because the prefetch would
    /// evict other values.
    pub(super) fn read_with_prefetch<W: WaitPolicy>(
        &self,
        block: &Block,
        slot: usize,
        wait: W,
    ) -> Result<Record, W::Error> {
        let read = || block.record(slot, wait);
        match (block.place(), wait.permission()) {
            (Some(place), Ok(wait)) if place.fits_page_cache(self.saved_bytes) => {
                place.read_and_prefetch(read, block.saved_bytes(), wait)
            }
            _ => read(),
        }
    }

    /// The record at `revision`, with an empty value. Never reads from the disk.
    pub fn get_keys(&self, revision: Revision) -> Option<Record> {
        self.find(revision).map(|(found, slot)| found.block.record_keys(slot))
    }

    /// The block that has the record at `revision`, and the record's slot in that block.
    pub fn find(&self, revision: Revision) -> Option<(&LogBlock, usize)> {
        let found = self.block_of(revision)?;
        found.block.find(revision).map(|slot| (found, slot))
    }

    /// The last block that starts at or before `revision`. No other block can contain that
    /// revision.
    fn block_of(&self, revision: Revision) -> Option<&LogBlock> {
        let starts_at_or_before = |entry: &LogBlock| entry.first <= revision;
        if let Some(first) = self.tail.first()
            && starts_at_or_before(first)
        {
            let next_block = self.tail.partition_point(starts_at_or_before);
            return Some(&self.tail[next_block - 1]);
        }
        let SealedPosition { chunk, at } = self.position_of(revision)?;
        Some(&self.sealed[chunk][at])
    }

    /// The position of the only sealed block that can contain `revision`.
    fn position_of(&self, revision: Revision) -> Option<SealedPosition> {
        // Find the last chunk, and in it the last block, that starts at or before `revision`.
        let next_chunk = self.sealed.partition_point(|chunk| chunk_first(chunk) <= revision);
        let chunk = next_chunk.checked_sub(1)?;
        let next_block = self.sealed[chunk].partition_point(|entry| entry.first <= revision);
        let at = next_block.checked_sub(1)?;
        Some(SealedPosition { chunk, at })
    }

    /// The blocks that may contain revisions from `from` on, in order.
    pub fn blocks_from(&self, from: Revision) -> impl Iterator<Item = &LogBlock> + Clone {
        // Skip the chunks, and then the blocks, that end before `from`.
        let older_chunks = self.sealed.partition_point(|chunk| chunk_last(chunk) < from);
        let chunks = &self.sealed[older_chunks..];
        let count_older = |blocks: &[LogBlock]| blocks.partition_point(|b| b.block.last() < from);
        let older_blocks = chunks.first().map_or(0, |chunk| count_older(chunk));
        let sealed = chunks.iter().flat_map(|chunk| chunk.iter()).skip(older_blocks);
        let older_in_tail = count_older(&self.tail);
        sealed.chain(&self.tail[older_in_tail..])
    }

    /// The sealed blocks, in order.
    pub(super) fn sealed_blocks(&self) -> impl Iterator<Item = &LogBlock> {
        self.sealed.iter().flat_map(|chunk| chunk.iter())
    }

    /// Iterates over the blocks that may contain revisions from `from` on. Prefetches the values of
    /// the next [`BLOCKS_AHEAD`] blocks as it advances.
    pub(super) fn scan_from(&self, from: Revision) -> impl Iterator<Item = &LogBlock> {
        let mut blocks = self.blocks_from(from).enumerate();
        let mut ahead = self.blocks_from(from);
        let mut prefetched = 0;
        std::iter::from_fn(move || {
            let (at, entry) = blocks.next()?;
            while prefetched < at + BLOCKS_AHEAD
                && let Some(next) = ahead.next()
            {
                next.block.read_ahead();
                prefetched += 1;
            }
            Some(entry)
        })
    }

    /// Iterates over the records at or after revision `from`, in order. Their values are left
    /// empty.
    pub fn keys_from(&self, from: Revision) -> impl Iterator<Item = Record> {
        self.blocks_from(from).flat_map(move |LogBlock { block, .. }| {
            (block.lower_bound(from)..block.len()).map(|slot| block.record_keys(slot))
        })
    }

    /// The records from revision `from` on, in order. A damaged block gives an error for each of its
    /// records.
    pub fn records_from(
        &self,
        from: Revision,
        wait: MayWait,
    ) -> impl Iterator<Item = Result<Record, Damage>> {
        self.scan_from(from).flat_map(move |LogBlock { block, .. }| {
            let values = block.values(wait);
            (block.lower_bound(from)..block.len()).map(move |slot| match &values {
                Ok(values) => Ok(block.record_in(slot, values)),
                Err(damage) => Err(damage.clone()),
            })
        })
    }

    /// Appends a block. Its revisions must be above all revisions in the log.
    pub fn push(&mut self, block: Block) {
        let entry = LogBlock::new(block);
        // Seal a full block at once. Merging it with the tail would copy its values needlessly.
        if entry.block.bytes() >= BLOCK_BYTES {
            self.push_sealed(entry);
            return;
        }
        self.add_to_counters(&entry);
        self.tail.push(entry);
        self.merge_tail();
        while self.tail.first().is_some_and(|entry| entry.block.bytes() >= BLOCK_BYTES) {
            let entry = self.tail.remove(0);
            self.seal(entry);
        }
    }

    /// Merges the *tail* (the newest, small blocks) into one block, and *seals* that block: later
    /// appends no longer affect it.
    pub fn seal_tail(&mut self) {
        if !self.tail.is_empty() {
            self.merge_tail_from(0);
        }
        if let Some(merged) = self.tail.pop() {
            self.seal(merged);
        }
    }

    /// Appends `entry` as a *sealed* block, which later appends do not affect. Seals all earlier
    /// blocks first.
    pub fn push_sealed(&mut self, entry: LogBlock) {
        self.seal_tail();
        self.add_to_counters(&entry);
        self.seal(entry);
    }

    /// Marks the record at `revision` as dead, and returns the record's block. Does nothing and
    /// returns `None` if the record is not in a sealed block, is dead already, or is rejected by
    /// `should_mark`. `should_mark` gets the record without its value.
    pub fn mark_dead(
        &mut self,
        revision: Revision,
        should_mark: impl FnOnce(&Record) -> bool,
    ) -> Option<&LogBlock> {
        let SealedPosition { chunk, at } = self.position_of(revision)?;
        let block = &self.sealed[chunk][at].block;
        let slot = block.find(revision)?;
        if !should_mark(&block.record_keys(slot)) {
            return None;
        }
        let bytes = block.record_bytes(slot);
        let chunks = Arc::make_mut(&mut self.sealed);
        let blocks = Arc::make_mut(&mut chunks[chunk]);
        let entry = &mut blocks[at];
        // Recount the block's unsaved bytes. They drop to 0 if this was its last live record.
        self.unsaved_bytes -= entry.unsaved_bytes();
        let dead = entry.dead.get_or_insert_default();
        let is_new = Arc::make_mut(dead).add(slot, bytes);
        self.unsaved_bytes += entry.unsaved_bytes();
        if !is_new {
            return None;
        }
        self.dead_bytes += bytes as u64;
        Some(entry)
    }

    /// Replaces `count` consecutive sealed blocks by `replacement`, or removes them if it is
    /// `None`. The first block must begin at revision `first`, and all blocks must be in one chunk.
    /// Otherwise returns false and changes nothing.
    pub fn replace(&mut self, first: Revision, count: usize, replacement: Option<Block>) -> bool {
        let Some(SealedPosition { chunk, at: start }) = self.position_of(first) else {
            return false;
        };
        let blocks = &self.sealed[chunk];
        if blocks[start].block.first() != first || start + count > blocks.len() {
            return false;
        }
        for old in &blocks[start..start + count] {
            self.bytes -= old.block.bytes() as u64;
            self.dead_bytes -= old.dead_bytes();
            self.unsaved_bytes -= old.unsaved_bytes();
            self.saved_bytes -= old.block.saved_bytes() as u64;
            self.key_parts_bytes -= old.block.memory_bytes() as u64;
        }
        let new = replacement.map(LogBlock::new);
        if let Some(new) = &new {
            self.add_to_counters(new);
        }
        let chunks = Arc::make_mut(&mut self.sealed);
        let blocks = Arc::make_mut(&mut chunks[chunk]);
        blocks.splice(start..start + count, new);
        if blocks.is_empty() {
            chunks.remove(chunk);
        }
        true
    }

    /// Notes that `block` was written to `place` on disk. Does nothing if the log has replaced the
    /// block in the meantime.
    pub fn saved(&mut self, block: &Arc<Block>, place: &Place) {
        if let Some(SealedPosition { chunk, at }) = self.position_of(block.first())
            && Arc::ptr_eq(&self.sealed[chunk][at].block, block)
        {
            let chunks = Arc::make_mut(&mut self.sealed);
            let blocks = Arc::make_mut(&mut chunks[chunk]);
            let entry = &mut blocks[at];
            self.unsaved_bytes -= entry.unsaved_bytes();
            self.saved_bytes -= block.saved_bytes() as u64;
            entry.block = Arc::new(block.saved_at(place.clone()));
            self.saved_bytes += entry.block.saved_bytes() as u64;
        }
    }

    /// Returns the sealed block that begins at `first`, and the blocks that follow it in the same
    /// chunk (group of blocks). Returns an empty slice if no sealed block begins at `first`.
    pub fn sealed_from(&self, first: Revision) -> &[LogBlock] {
        let Some(SealedPosition { chunk, at }) = self.position_of(first) else { return &[] };
        let blocks = &self.sealed[chunk][at..];
        if blocks[0].block.first() == first { blocks } else { &[] }
    }

    /// Adds a block to the byte counters.
    fn add_to_counters(&mut self, entry: &LogBlock) {
        self.bytes += entry.block.bytes() as u64;
        self.dead_bytes += entry.dead_bytes();
        self.unsaved_bytes += entry.unsaved_bytes();
        self.saved_bytes += entry.block.saved_bytes() as u64;
        self.key_parts_bytes += entry.block.memory_bytes() as u64;
    }

    /// Merges the newest [`MERGED_BLOCKS`] blocks into one, and repeats this as long as the newest
    /// blocks are of similar size. *Similar* means that the oldest of them is not larger than the
    /// others together.
    fn merge_tail(&mut self) {
        while let Some(start) = self.tail.len().checked_sub(MERGED_BLOCKS) {
            let newer_bytes: usize = self.tail[start + 1..].iter().map(|b| b.block.bytes()).sum();
            if self.tail[start].block.bytes() > newer_bytes {
                return;
            }
            self.merge_tail_from(start);
        }
        // If the whole tail is enough for a full block, merge it, so that the caller can seal it.
        let tail_bytes: usize = self.tail.iter().map(|entry| entry.block.bytes()).sum();
        if tail_bytes >= BLOCK_BYTES {
            self.merge_tail_from(0);
        }
    }

    /// Merges the tail blocks from index `start` on into one block. `start` must be a valid index.
    fn merge_tail_from(&mut self, start: usize) {
        let merged = merge(&self.tail[start..]);
        self.key_parts_bytes += merged.block.memory_bytes() as u64;
        for old in self.tail.drain(start..) {
            self.key_parts_bytes -= old.block.memory_bytes() as u64;
        }
        self.tail.push(merged);
    }

    /// Appends `entry` to the last chunk of sealed blocks, or to a new chunk if the last one is
    /// full.
    fn seal(&mut self, entry: LogBlock) {
        let chunks = Arc::make_mut(&mut self.sealed);
        match chunks.last_mut() {
            Some(chunk) if chunk.len() < CHUNK_BLOCKS => Arc::make_mut(chunk).push(entry),
            _ => {
                let mut chunk = Vec::with_capacity(CHUNK_BLOCKS);
                chunk.push(entry);
                chunks.push(Arc::new(chunk));
            }
        }
    }
}

/// Merges the given tail blocks into one block. `tail` must not be empty.
fn merge(tail: &[LogBlock]) -> LogBlock {
    if let [only] = tail {
        return only.clone();
    }
    let blocks = tail.iter().map(|entry| &*entry.block);
    let mut builder = BlockBuilder::with_capacity_of(&blocks);
    for block in blocks {
        let values = block.values(NoWait).expect("the values of the tail are in memory");
        builder.copy(block, &values, 0..block.len());
    }
    LogBlock::new(builder.finish().expect("the tail has records"))
}

/// The revision of the first record in `chunk`. `Revision::MAX` is never returned, because the log
/// has no empty chunks.
fn chunk_first(chunk: &Chunk) -> Revision {
    chunk.first().map_or(Revision::MAX, |entry| entry.first)
}

fn chunk_last(chunk: &Chunk) -> Revision {
    chunk.last().map_or(Revision::ZERO, |entry| entry.block.last())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn put(main: i64, value_len: usize) -> Record {
        Record {
            revision: Revision::new(main, 0),
            previous: Revision::ZERO,
            create_revision: main,
            version: 1,
            lease: 0,
            key: Bytes::from_static(b"k"),
            value: Bytes::from(vec![b'v'; value_len]),
        }
    }

    fn push(log: &mut RevisionLog, records: &[Record]) {
        let mut builder = BlockBuilder::default();
        for record in records {
            builder.push(record);
        }
        log.push(builder.finish().unwrap());
    }

    fn filled(records: i64) -> RevisionLog {
        let mut log = RevisionLog::default();
        for main in 2..2 + records {
            push(&mut log, &[put(main, 1000)]);
        }
        log
    }

    #[test]
    fn small_appends_are_merged_into_large_blocks() {
        let log = filled(1000);
        assert!(log.tail.len() < 24, "{} tail blocks", log.tail.len());
        let blocks: usize = log.sealed.iter().map(|chunk| chunk.len()).sum();
        assert!((8..=20).contains(&blocks), "{blocks} sealed blocks for 1 MB");
        for main in 2..1002 {
            assert_eq!(log.get_keys(Revision::new(main, 0)).unwrap().revision.main, main);
        }
        assert!(
            log.get_keys(Revision::new(1002, 0)).is_none()
                && log.get_keys(Revision::ZERO).is_none()
        );
    }

    #[test]
    fn dead_records_are_counted_until_their_block_is_replaced() {
        let mut log = filled(200);
        assert!(log.mark_dead(Revision::new(201, 0), |_| true).is_none(), "it is in the tail");
        log.seal_tail();
        let view = log.clone();
        assert!(log.mark_dead(Revision::new(2, 0), |_| false).is_none());
        assert!(!log.mark_dead(Revision::new(2, 0), |_| true).unwrap().is_mostly_dead());
        assert!(log.mark_dead(Revision::new(2, 0), |_| true).is_none(), "it was dead already");
        let first = log.blocks_from(Revision::ZERO).next().unwrap();
        assert_eq!(first.live_slots().next(), Some(1));
        assert_eq!(first.live_bytes() as u64 + log.dead_bytes(), first.block.bytes() as u64);
        assert_eq!(view.dead_bytes(), 0);
        assert!(log.replace(Revision::new(2, 0), 1, None));
        assert_eq!(log.dead_bytes(), 0);
    }

    #[test]
    fn cloned_log_does_not_change() {
        let mut log = filled(100);
        let view = log.clone();
        push(&mut log, &[put(102, 10)]);
        log.seal_tail();
        assert_eq!(view.keys_from(Revision::ZERO).count(), 100);
        assert_eq!(log.keys_from(Revision::ZERO).count(), 101);
    }

    #[test]
    fn records_can_be_read_from_any_revision() {
        let log = filled(300);
        for from in [0, 2, 77, 301, 302] {
            let mains: Vec<i64> =
                log.keys_from(Revision::start_of(from)).map(|r| r.revision.main).collect();
            assert_eq!(mains, (from.max(2)..302).collect::<Vec<_>>());
        }
    }

    #[test]
    fn sealed_blocks_can_be_replaced_and_removed() {
        let mut log = filled(500);
        log.seal_tail();
        let before = log.bytes();
        let first = Arc::clone(&log.blocks_from(Revision::ZERO).next().unwrap().block);
        let mut builder = BlockBuilder::default();
        builder.copy(&first, &first.values(NoWait).unwrap(), 0..1);
        assert!(log.replace(first.first(), 1, builder.finish()));
        assert_eq!(log.keys_from(Revision::ZERO).count(), 500 - first.len() + 1);
        assert!(log.bytes() < before);
        assert!(log.replace(first.first(), 1, None));
        assert!(!log.replace(first.first(), 1, None), "the block was removed");
        let rest: Vec<Revision> =
            log.blocks_from(Revision::ZERO).map(|entry| entry.first).collect();
        for first in rest {
            assert!(log.replace(first, 1, None));
        }
        assert_eq!((log.bytes(), log.keys_from(Revision::ZERO).count()), (0, 0));
    }
}
