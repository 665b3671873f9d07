//! Scrubbing: frees the records that compactions superseded, in small steps.
//!
//! A compaction request only moves the compact revision. The work follows in the background:
//! 1. *Mark*: walk the records between the previous and the new compact revision once. Each of
//!    them superseded the key's previous record, which is marked dead. A deleted key is removed
//!    from the index, and the deletion's own record is marked dead, too. Deletions at the compact
//!    revision itself stay until the next compaction: a watch may start there and must see them.
//! 2. *Rewrite*: blocks of which at least half is dead are rewritten, together with small
//!    neighbours. Blocks for which the disk has no room stay as they are.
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
use crate::{InjectedFault, Revision, is_injected};

/// Most blocks that one step reads from disk. Writes wait during a step.
const READS_PER_STEP: usize = 16;

/// Limits the blocks that one step rewrites.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    /// The bytes that the disk has room for.
    pub(super) disk_bytes: u64,
    /// Rewritten blocks stay in memory until a checkpoint has saved them. With this many unsaved
    /// bytes, scrubbing waits for a checkpoint.
    pub(super) unsaved_bytes_max: u64,
}

/// The state of scrubbing.
#[derive(Debug)]
pub(super) struct Compaction {
    /// Where marking continues.
    cursor: Revision,
    /// Marking is complete up to this compact revision.
    marked: i64,
    /// Records marked dead since the start.
    dead_records_total: u64,
    /// Records of compacted deletions that are not marked dead yet, in order.
    tombstones: VecDeque<Revision>,
    /// Blocks to rewrite, by first revision.
    rewrites: BTreeSet<Revision>,
    /// Whether a rewrite was skipped since the last defragmentation or compaction began.
    has_lacked_room: bool,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            cursor: Revision::ZERO,
            marked: -1,
            dead_records_total: 0,
            tombstones: VecDeque::new(),
            rewrites: BTreeSet::new(),
            has_lacked_room: false,
        }
    }
}

/// Progress of scrubbing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubProgress {
    /// All records that a compaction to this revision has superseded are marked dead.
    pub marked: i64,
    /// Whether no work is left.
    pub done: bool,
    /// Whether the disk had no room to rewrite some blocks, since the last defragmentation or
    /// compaction began.
    pub has_lacked_room: bool,
}

impl Compaction {
    pub(super) fn dead_records_total(&self) -> u64 {
        self.dead_records_total
    }

    /// Whether records up to `compact_revision` remain to be marked.
    pub(super) fn must_mark(&self, compact_revision: i64) -> bool {
        self.marked < compact_revision
    }

    /// Whether records remain to be marked, or blocks to be rewritten.
    pub(super) fn has_work(&self, compact_revision: i64) -> bool {
        self.must_mark(compact_revision) || !self.rewrites.is_empty()
    }

    /// Schedules every block with dead records for a rewrite.
    pub(super) fn rewrite_all(&mut self, log: &RevisionLog) {
        let blocks = log.blocks_from(Revision::ZERO).filter(|entry| entry.dead.is_some());
        self.rewrites.extend(blocks.map(|entry| entry.block.first()));
        self.has_lacked_room = false;
    }

    /// Notes a block that was loaded with dead records.
    pub(super) fn add_loaded(&mut self, entry: &LogBlock) {
        if entry.is_mostly_dead() {
            self.rewrites.insert(entry.block.first());
        }
    }

    /// Notes that everything up to `compact_revision` is marked. Marking continues after that
    /// revision.
    pub(super) fn start_after(&mut self, compact_revision: i64) {
        self.marked = compact_revision;
        self.cursor = Revision::start_of(compact_revision + 1);
    }

    /// Runs one step. It processes about `records` records, and rewrites about as many bytes as
    /// `room` allows.
    pub(super) fn scrub(
        &mut self,
        log: &mut RevisionLog,
        index: &mut Index,
        shortcuts: &mut Shortcuts,
        compact_revision: i64,
        records: usize,
        room: Room,
    ) -> ScrubProgress {
        if self.must_mark(compact_revision) {
            self.mark(log, index, shortcuts, compact_revision, records);
        } else {
            self.rewrite(log, records, room);
        }
        let pending = self.has_work(compact_revision);
        ScrubProgress { marked: self.marked, done: !pending, has_lacked_room: self.has_lacked_room }
    }

    fn mark(
        &mut self,
        log: &mut RevisionLog,
        index: &mut Index,
        shortcuts: &mut Shortcuts,
        compact_revision: i64,
        records: usize,
    ) {
        let too_far = i64::from(is_injected(InjectedFault::CompactionOffByOne));
        let limit = Revision::end_of(compact_revision + too_far);
        if self.rewrites.is_empty() {
            self.has_lacked_room = false;
        }
        // Only sealed blocks have dead records.
        log.seal_tail();
        self.mark_tombstones(log, compact_revision);
        let batch: Vec<Record> = log
            .keys_from(self.cursor)
            .take_while(|record| record.revision <= limit)
            .take(records)
            .collect();
        for record in &batch {
            shortcuts.remove(record);
            if !record.is_tombstone() || !is_injected(InjectedFault::TombstoneFreedEarly) {
                self.mark_superseded(log, record.previous);
            }
            let at_limit = record.revision.main == compact_revision;
            if at_limit && is_injected(InjectedFault::CompactionDropsLive) {
                self.mark_superseded(log, record.revision);
            }
            if record.is_tombstone() {
                if index.get(&record.key).is_some_and(|entry| entry.revision == record.revision) {
                    index.remove(&record.key);
                }
                self.add_tombstone(record.revision);
            }
        }
        self.mark_tombstones(log, compact_revision);
        match batch.last() {
            Some(last) if batch.len() == records => {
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

    /// Queues a tombstone for marking. The record that it supersedes must be marked first.
    /// Tombstones are added in revision order.
    pub(super) fn add_tombstone(&mut self, revision: Revision) {
        self.tombstones.push_back(revision);
    }

    /// Marks the records of deletions before the compact revision dead.
    pub(super) fn mark_tombstones(&mut self, log: &mut RevisionLog, compact_revision: i64) {
        while let Some(&revision) = self.tombstones.front()
            && (revision.main < compact_revision || is_injected(InjectedFault::TombstoneCompacted))
        {
            self.tombstones.pop_front();
            self.mark_dead(log, revision, Record::is_tombstone);
        }
    }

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
            }
        }
    }

    /// Rewrites blocks, at least one, until about `records` records were processed.
    fn rewrite(&mut self, log: &mut RevisionLog, records: usize, room: Room) {
        let Room { disk_bytes: mut room_bytes, unsaved_bytes_max } = room;
        let mut processed = 0;
        while processed < records
            // On a full disk, do not wait: a checkpoint may never come, and rewriting adds no
            // unsaved bytes.
            && (log.unsaved_bytes() < unsaved_bytes_max || room_bytes == 0)
            && let Some(first) = self.rewrites.pop_first()
        {
            let run = self.blocks_to_merge(log, first);
            let live_bytes =
                |run: &[LogBlock]| -> u64 { run.iter().map(|it| it.live_bytes() as u64).sum() };
            // A block without live records needs no room, unless it is merged.
            let candidates = [&run[..], &run[..run.len().min(1)]];
            let Some(run) = candidates.into_iter().find(|run| room_bytes >= live_bytes(run)) else {
                self.has_lacked_room = true;
                processed += 1;
                continue;
            };
            room_bytes -= live_bytes(run);
            let cost = self.rewrite_run(log, first, run, records.div_ceil(READS_PER_STEP));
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
    }

    /// Replaces the blocks of `run`, which begins at `first`, by one block. Returns the number of
    /// records processed. A block that is read from disk counts as at least `read_cost` records.
    fn rewrite_run(
        &mut self,
        log: &mut RevisionLog,
        first: Revision,
        run: &[LogBlock],
        read_cost: usize,
    ) -> usize {
        let mut builder = BlockBuilder::default();
        let mut cost = 0;
        for entry in run {
            let is_read = entry.live_bytes() > 0 && entry.block.place().is_some();
            cost += entry.block.len().max(if is_read { read_cost } else { 0 });
            self.rewrites.remove(&entry.block.first());
            if entry.live_bytes() > 0 {
                let Ok(values) = entry.block.values(MayWait::writer());
                for slot in entry.live_slots() {
                    builder.copy(&entry.block, &values, slot..slot + 1);
                }
            }
        }
        let replaced = log.replace(first, run.len(), builder.finish());
        assert!(replaced || run.is_empty(), "blocks with dead records are sealed and do not move");
        cost
    }

    /// The block that begins at `first`, and the following blocks to merge with it. The live
    /// records of all these blocks fit into one block.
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
