//! Scrubbing: the background work that frees compacted records, in small steps.
//!
//! A compaction request only moves the compact revision. The work follows in the background:
//! 1. *Mark*: walk the records between the previous and the new compact revision once. For each
//!    record, mark the previous record of the same key as *dead*: no read can reach it any more.
//!    If the record is a deletion (a *tombstone*), mark the tombstone dead too, and remove the key
//!    from the index unless the key was written again. Tombstones at the compact revision itself
//!    stay until the next compaction, because a watch may start there and must see them.
//! 2. *Rewrite*: each block that is at least half dead is replaced by a copy of its live records,
//!    merged with small neighbouring blocks. If the disk has no room for the copy, the block stays.
//!
//! The cost depends on the number of compacted revisions, not on the number of keys. Marking needs
//! no values, so it reads nothing from the disk.

use std::collections::{BTreeSet, VecDeque};

use super::block::{BLOCK_BYTES, BlockBuilder};
use super::index::Index;
use super::log::{LogBlock, RevisionLog};
use super::record::Record;
use super::shortcuts::Shortcuts;
use crate::block_file::MayWait;
use crate::damage::Damage;
use crate::{InjectedFault, Revision, is_injected};

/// Maximum number of blocks that one step of background compaction reads from disk. It is small,
/// because client writes wait until the step ends.
const READS_PER_STEP: usize = 16;

/// A block is *tiny* if this many such blocks fit into one full block.
const TINY_BLOCKS_MERGED: usize = 32;

/// The disk space and the memory that one step of background compaction may use for rewritten
/// blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    /// Free disk space that rewritten blocks may take.
    pub(super) disk_bytes: u64,
    /// Rewritten blocks stay in memory until a checkpoint has saved them. Once the log has this
    /// many unsaved bytes, rewriting pauses until the next checkpoint.
    pub(super) unsaved_bytes_max: u64,
}

/// The state of the background work that frees compacted records. That work first marks the records
/// as dead, and then rewrites their blocks without them.
#[derive(Debug)]
pub(super) struct Compaction {
    /// The revision at which the search for dead records continues.
    cursor: Revision,
    /// The highest compact revision for which all unreadable records are marked dead.
    marked: i64,
    /// Number of records marked dead since this store was created.
    dead_records_total: u64,
    /// The revisions of tombstones that wait to be marked dead, in ascending order.
    tombstones: VecDeque<Revision>,
    /// The blocks that wait for a rewrite, each identified by the revision of its first record.
    rewrites: BTreeSet<Revision>,
    /// Whether all of `rewrites` only merge tiny blocks, which no client has asked for.
    is_only_merging: bool,
    /// Whether a defragmentation also waits for the records that are not marked dead yet.
    rewrites_all_after_marking: bool,
    /// Whether a rewrite was skipped for lack of disk space. Reset when a defragmentation or a
    /// compaction begins.
    has_lacked_room: bool,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            cursor: Revision::ZERO,
            // The compact revision of a store that was never compacted.
            marked: -1,
            dead_records_total: 0,
            tombstones: VecDeque::new(),
            rewrites: BTreeSet::new(),
            is_only_merging: false,
            rewrites_all_after_marking: false,
            has_lacked_room: false,
        }
    }
}

/// Progress of *scrubbing*, the background work that frees compacted records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubProgress {
    /// The highest compact revision for which all unreadable records are marked dead.
    pub marked: i64,
    /// Whether no work is left.
    pub done: bool,
    /// Whether a rewrite was skipped for lack of disk space. Reset when a defragmentation or a
    /// compaction begins.
    pub has_lacked_room: bool,
}

impl Compaction {
    pub(super) fn dead_records_total(&self) -> u64 {
        self.dead_records_total
    }

    /// Whether the compaction to `compact_revision` still has records to mark as dead.
    pub(super) fn must_mark(&self, compact_revision: i64) -> bool {
        self.marked < compact_revision
    }

    /// Whether any records still have to be marked dead, or any blocks still have to be rewritten.
    pub(super) fn has_work(&self, compact_revision: i64) -> bool {
        self.must_mark(compact_revision) || !self.rewrites.is_empty()
    }

    /// Schedules every block with dead records for a rewrite.
    pub(super) fn rewrite_all(&mut self, log: &RevisionLog, compact_revision: i64) {
        self.rewrites_all_after_marking = self.must_mark(compact_revision);
        let blocks = log.blocks_from(Revision::ZERO).filter(|entry| entry.dead.is_some());
        self.rewrites.extend(blocks.map(|entry| entry.block.first()));
        self.is_only_merging = false;
        self.has_lacked_room = false;
    }

    /// Schedules a rewrite of a newly loaded block, if at least half of the block is dead.
    pub(super) fn add_loaded(&mut self, entry: &LogBlock) {
        if entry.is_mostly_dead() {
            self.rewrites.insert(entry.block.first());
        }
    }

    /// Schedules a rewrite for each series of [`TINY_BLOCKS_MERGED`] tiny blocks, which merges them.
    pub(super) fn merge_tiny_blocks(&mut self, log: &RevisionLog) {
        self.is_only_merging |= self.rewrites.is_empty();
        let mut series = Vec::new();
        for entry in log.sealed_blocks() {
            if entry.block.bytes() < BLOCK_BYTES / TINY_BLOCKS_MERGED {
                series.push(entry.block.first());
            } else {
                series.clear();
            }
            if series.len() == TINY_BLOCKS_MERGED {
                self.rewrites.extend(series.drain(..));
            }
        }
    }

    /// Notes that all dead records up to `compact_revision` are marked. The next search for dead
    /// records starts after that revision.
    pub(super) fn start_after(&mut self, compact_revision: i64) {
        self.marked = compact_revision;
        self.cursor = Revision::start_of(compact_revision + 1);
    }

    /// Runs one step of background compaction, which processes about `records_max` records. The
    /// step marks dead records. If all of them are marked, it rewrites blocks instead, within the
    /// limits of `room`.
    pub(super) fn scrub(
        &mut self,
        log: &mut RevisionLog,
        index: &mut Index,
        shortcuts: &mut Shortcuts,
        compact_revision: i64,
        records_max: usize,
        room: Room,
    ) -> Result<ScrubProgress, Damage> {
        if self.must_mark(compact_revision) {
            self.mark(log, index, shortcuts, compact_revision, records_max);
            if self.rewrites_all_after_marking && !self.must_mark(compact_revision) {
                self.rewrite_all(log, compact_revision);
            }
        } else {
            self.rewrite(log, records_max, room)?;
        }
        let done = !self.has_work(compact_revision);
        Ok(ScrubProgress { marked: self.marked, done, has_lacked_room: self.has_lacked_room })
    }

    /// Visits the next `records_max` records at or before the compact revision. For each of them,
    /// marks the previous record of the same key as dead.
    fn mark(
        &mut self,
        log: &mut RevisionLog,
        index: &mut Index,
        shortcuts: &mut Shortcuts,
        compact_revision: i64,
        records_max: usize,
    ) {
        // The `is_injected` checks in this function add deliberate bugs for tests.
        let injected_offset = i64::from(is_injected(InjectedFault::CompactionOffByOne));
        let limit = Revision::end_of(compact_revision + injected_offset);
        // If earlier compactions have no rewrites left, their lack of disk space no longer matters.
        if self.rewrites.is_empty() {
            self.has_lacked_room = false;
        }
        // Records can be marked dead only in sealed blocks, so seal the newest blocks first.
        log.seal_tail();
        self.mark_tombstones(log, compact_revision);
        let batch: Vec<Record> = log
            .keys_from(self.cursor)
            .take_while(|record| record.revision <= limit)
            .take(records_max)
            .collect();
        for record in &batch {
            shortcuts.remove(record);
            let injected_skip =
                record.is_tombstone() && is_injected(InjectedFault::TombstoneFreedEarly);
            if !injected_skip {
                self.mark_superseded(log, record.previous);
            }
            let is_at_compact_revision = record.revision.main == compact_revision;
            if is_at_compact_revision && is_injected(InjectedFault::CompactionDropsLive) {
                self.mark_superseded(log, record.revision);
            }
            if record.is_tombstone() {
                let is_newest_change =
                    index.get(&record.key).is_some_and(|entry| entry.revision == record.revision);
                if is_newest_change {
                    index.remove(&record.key);
                }
                self.add_tombstone(record.revision);
            }
        }
        self.mark_tombstones(log, compact_revision);
        match batch.last() {
            // The batch is full, so more records may follow.
            Some(last) if batch.len() == records_max => {
                self.cursor = Revision::new(last.revision.main, last.revision.sub + 1);
            }
            _ => self.start_after(compact_revision),
        }
    }

    /// Marks the record at `revision` dead, unless it is freed already or is a tombstone.
    /// [`Compaction::mark_tombstones`] handles tombstones.
    pub(super) fn mark_superseded(&mut self, log: &mut RevisionLog, revision: Revision) {
        self.mark_dead(log, revision, |record| !record.is_tombstone());
    }

    /// Queues a tombstone for [`Compaction::mark_tombstones`]. The caller must first mark the
    /// record that the tombstone supersedes, and must add tombstones in revision order.
    pub(super) fn add_tombstone(&mut self, revision: Revision) {
        self.tombstones.push_back(revision);
    }

    /// Marks the queued tombstones as dead, if their revision is below `compact_revision`.
    pub(super) fn mark_tombstones(&mut self, log: &mut RevisionLog, compact_revision: i64) {
        while let Some(&revision) = self.tombstones.front()
            && (revision.main < compact_revision || is_injected(InjectedFault::TombstoneCompacted))
        {
            self.tombstones.pop_front();
            self.mark_dead(log, revision, Record::is_tombstone);
        }
    }

    /// Marks the record at `revision` as dead if `should_mark` accepts it. Schedules the record's
    /// block for a rewrite once at least half of the block is dead.
    fn mark_dead(
        &mut self,
        log: &mut RevisionLog,
        revision: Revision,
        should_mark: impl FnOnce(&Record) -> bool,
    ) {
        if let Some(entry) = log.mark_dead(revision, should_mark) {
            self.dead_records_total += 1;
            if entry.is_mostly_dead() {
                self.rewrites.insert(entry.block.first());
                self.is_only_merging = false;
            }
        }
    }

    /// Rewrites the scheduled blocks without their dead records, until about `records_max` records
    /// are processed. Stops early if too many bytes wait for a checkpoint. Skips blocks for which
    /// the disk has no room.
    fn rewrite(
        &mut self,
        log: &mut RevisionLog,
        records_max: usize,
        room: Room,
    ) -> Result<(), Damage> {
        let Room { disk_bytes: mut room_bytes, unsaved_bytes_max } = room;
        let mut processed = 0;
        while processed < records_max {
            // On a full disk, do not wait for a checkpoint, because it may never come. Only blocks
            // that need no room are processed then, and they add no unsaved bytes.
            let must_wait_for_checkpoint =
                log.unsaved_bytes() >= unsaved_bytes_max && room_bytes > 0;
            if must_wait_for_checkpoint {
                break;
            }
            let Some(first) = self.rewrites.pop_first() else { break };
            let run = self.blocks_to_merge(log, first);
            // If the disk has no room for all these blocks, try the first block alone. That block
            // needs no room at all if it is unsaved, or has no live records.
            let first_block_only = &run[..run.len().min(1)];
            let candidates = [&run[..], first_block_only];
            let Some(run) = candidates.into_iter().find(|run| room_bytes >= rewrite_bytes(run))
            else {
                self.has_lacked_room = true;
                processed += 1;
                continue;
            };
            room_bytes -= rewrite_bytes(run);
            // With this cost, `READS_PER_STEP` disk reads use up the whole step.
            let read_cost = records_max.div_ceil(READS_PER_STEP);
            let cost = match self.rewrite_run(log, first, run, read_cost) {
                Err(damage) if self.is_only_merging => {
                    tracing::warn!(error = %damage.range(), "a value is damaged: this member ends when a read, a compaction or a large checkpoint needs it");
                    read_cost
                }
                result => result?,
            };
            processed += cost.max(1);
        }
        // Prefetch the blocks that the next step rewrites.
        for first in self.rewrites.iter().take(READS_PER_STEP) {
            if let Some(entry) = log.sealed_from(*first).first()
                && entry.live_bytes() > 0
            {
                entry.block.read_ahead();
            }
        }
        Ok(())
    }

    /// Replaces the consecutive blocks in `run` by one block with their live records. `first` is
    /// the revision of their first record. Returns the cost of this work: each record costs 1, but
    /// a block that must be read from disk costs at least `read_cost`.
    fn rewrite_run(
        &mut self,
        log: &mut RevisionLog,
        first: Revision,
        run: &[LogBlock],
        read_cost: usize,
    ) -> Result<usize, Damage> {
        let mut builder = BlockBuilder::default();
        let mut cost = 0;
        for entry in run {
            let is_read_from_disk = entry.live_bytes() > 0 && entry.block.place().is_some();
            let cost_min = if is_read_from_disk { read_cost } else { 0 };
            cost += entry.block.len().max(cost_min);
            self.rewrites.remove(&entry.block.first());
            if entry.live_bytes() > 0 {
                let values = entry.block.values(MayWait::writer())?;
                for slot in entry.live_slots() {
                    builder.copy(&entry.block, &values, slot..slot + 1);
                }
            }
        }
        let replaced = log.replace(first, run.len(), builder.finish());
        assert!(replaced || run.is_empty(), "blocks with dead records are sealed and do not move");
        Ok(cost)
    }

    /// Returns the block that begins at `first`, followed by the next blocks that are worth merging
    /// with it: small blocks, and blocks that wait for a rewrite anyway. Stops before their live
    /// records would exceed the size of one block.
    fn blocks_to_merge(&self, log: &RevisionLog, first: Revision) -> Vec<LogBlock> {
        let [block, rest @ ..] = log.sealed_from(first) else { return Vec::new() };
        let mut run = vec![block.clone()];
        let mut live_bytes = block.live_bytes();
        for next in rest {
            live_bytes += next.live_bytes();
            let is_worth_merging =
                next.block.bytes() < BLOCK_BYTES / 4 || self.rewrites.contains(&next.block.first());
            if live_bytes > BLOCK_BYTES || !is_worth_merging {
                break;
            }
            run.push(next.clone());
        }
        run
    }
}

/// The additional disk space that a rewrite of `blocks` needs. A block that is not on disk yet needs
/// none: the next checkpoint writes the rewritten block in place of the larger original.
fn rewrite_bytes(blocks: &[LogBlock]) -> u64 {
    let saved = blocks.iter().filter(|entry| entry.block.place().is_some());
    saved.map(|entry| entry.live_bytes() as u64).sum()
}
