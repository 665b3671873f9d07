//! The log: checks raft's rules for entries, rolls to new segments and releases old ones.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};

use super::WalError;
use super::record::{
    self, ENTRY_HEADER_BYTES_MAX, FORMAT_VERSION, HEADER_BYTES, Identity, Kind, Metadata,
    SnapshotMarker,
};
use super::segment::{self, PAGE_BYTES};
use super::segment_pool::SegmentAllocator;
use super::segment_writer::{RecordStart, SegmentWriter};
use crate::LogIndex;
use crate::disk::Disk;

/// An entries record is closed when its payload has this size.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The next segment is prepared once this many bytes of the current segment are written: early
/// enough to be ready in time, but not on a member that hardly ever writes.
const PREPARE_AFTER_BYTES: u64 = 1 << 20;
/// Space reserved for a hard state at the end of a group.
const HARD_STATE_BYTES_MAX: u64 = 64;
/// Space reserved for the metadata and the hard state at the start of a segment.
const HEAD_BYTES_MAX: u64 = 256;

/// Options of the log.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The directory of the segments, `<data>/member/wal`.
    pub dir: PathBuf,
    /// Size of a segment in bytes, rounded up to whole pages of 4 KiB. A larger entry gets a
    /// segment of its own.
    pub segment_bytes: u64,
    /// Number of released segments to keep for reuse.
    pub spare_segments: usize,
    /// Skips all syncs. A power failure may then lose or damage any data.
    pub unsafe_no_fsync: bool,
}

impl WalOptions {
    /// The defaults: segments of 16 MiB, four spares, syncs on.
    ///
    /// Opening a log reads its last segment completely to tell a torn tail from damage, and
    /// creating a log fills a segment with zeros. So small segments make starts fast, but each roll
    /// to a new segment costs about one extra sync.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), segment_bytes: 16 << 20, spare_segments: 4, unsafe_no_fsync: false }
    }
}

/// A request to write entries and a hard state.
#[derive(Clone, Debug, Default)]
pub struct Append {
    /// The number that is reported when the request is persisted.
    pub ready_number: u64,
    /// Entries to append. Each index is at most the last index plus one. An entry with a lower
    /// index replaces the entry at that index and all later entries.
    pub entries: Vec<Entry>,
    /// The hard state if it changed. Its commit index must be in the log.
    pub hard_state: Option<HardState>,
    /// Whether the request is persisted only after a sync.
    pub must_sync: bool,
}

/// A full segment.
#[derive(Debug)]
pub(super) struct ClosedSegment {
    pub(super) path: PathBuf,
    /// The highest index of an entry in the segment that was not replaced.
    pub(super) max_index: LogIndex,
}

/// The state of a new or reopened log.
pub(super) struct LogState {
    pub(super) closed: VecDeque<ClosedSegment>,
    /// The last index in the log.
    pub(super) last_index: LogIndex,
    /// The highest index in the current segment.
    pub(super) max_index: LogIndex,
    /// The last hard state in the log.
    pub(super) hard_state: HardState,
}

/// The raft log on disk. The caller decides on which thread it runs.
pub struct Wal {
    disk: Arc<dyn Disk>,
    allocator: Box<dyn SegmentAllocator>,
    options: WalOptions,
    identity: Identity,
    writer: SegmentWriter,
    state: LogState,
    /// The unfinished entries record, to which the next entry is added.
    open: Option<RecordStart>,
    /// The commit index for the hard state at the end of the group.
    commit: LogIndex,
    /// Whether the next segment is being prepared.
    is_next_prepared: bool,
}

impl Wal {
    /// Creates the first segment of a new log.
    pub(super) fn create(
        disk: Arc<dyn Disk>,
        mut allocator: Box<dyn SegmentAllocator>,
        options: WalOptions,
        identity: Identity,
    ) -> Result<Self, WalError> {
        let state = LogState {
            closed: VecDeque::new(),
            last_index: LogIndex::ZERO,
            max_index: LogIndex::ZERO,
            hard_state: HardState::default(),
        };
        let spare = allocator.allocate(options.segment_bytes)?;
        let path = options.dir.join(segment::name(1, LogIndex::new(1)));
        let mut writer = SegmentWriter::new(spare.file, spare.path, 1, spare.bytes);
        write_head(&mut writer, identity, 0, &state)?;
        install(disk.as_ref(), &options, &mut writer, path)?;
        Ok(Self::resume(disk, allocator, options, identity, writer, state))
    }

    /// Continues a log after recovery has read it.
    pub(super) fn resume(
        disk: Arc<dyn Disk>,
        allocator: Box<dyn SegmentAllocator>,
        options: WalOptions,
        identity: Identity,
        writer: SegmentWriter,
        state: LogState,
    ) -> Self {
        Self {
            disk,
            allocator,
            options,
            identity,
            writer,
            commit: LogIndex::new(state.hard_state.commit),
            state,
            open: None,
            is_next_prepared: false,
        }
    }

    /// Starts a new epoch with a synced hard state. The remains of a torn write after the end of
    /// the log can then never be read together with new records, even if a later torn write leaves
    /// old and new sectors in one record.
    pub(super) fn begin_epoch(&mut self) -> Result<(), WalError> {
        // Cannot overflow: each epoch takes a record, and a segment ends before 2^35 bytes.
        self.writer.epoch += 1;
        self.put_hard_state(self.state.hard_state)?;
        self.write()?;
        self.sync()
    }

    /// The last index in the log.
    pub fn last_index(&self) -> LogIndex {
        self.state.last_index
    }

    /// Number of segments in use.
    pub fn segments(&self) -> usize {
        self.state.closed.len() + 1
    }

    /// Adds a request to the current group. It is written by [`Wal::write`] and made durable by
    /// [`Wal::sync`].
    ///
    /// A new term or vote is written before the entries, and the commit index after them. So a
    /// truncated log never has entries of a later term than the hard state, nor a commit index
    /// beyond its last entry.
    ///
    /// # Errors
    /// When the request violates raft's rules, or a segment cannot be created, written or synced.
    pub fn append(&mut self, request: &Append) -> Result<(), WalError> {
        if let Some(new) = &request.hard_state {
            self.check_hard_state(new, request)?;
            let old = &self.state.hard_state;
            if new.term != old.term || new.vote != old.vote {
                self.put_hard_state(HardState { commit: old.commit, ..*new })?;
            }
        }
        for entry in &request.entries {
            self.put_entry(entry)?;
        }
        if let Some(new) = &request.hard_state {
            self.commit = LogIndex::new(new.commit);
        }
        Ok(())
    }

    /// Restarts the log after a snapshot. Like [`Wal::append`], this only adds to the current
    /// group.
    ///
    /// # Errors
    /// When the snapshot is older than the commit index, or as for [`Wal::append`].
    pub fn append_snapshot_marker(&mut self, marker: &SnapshotMarker) -> Result<(), WalError> {
        if marker.index < self.commit {
            let detail =
                format!("snapshot at {} below the commit index {}", marker.index, self.commit);
            return Err(WalError::OutOfOrder(detail));
        }
        self.close_batch()?;
        self.ensure_space(
            (marker.conf_state.len() + HEADER_BYTES + ENTRY_HEADER_BYTES_MAX) as u64,
        )?;
        let start = self.writer.begin_record();
        record::encode_snapshot(marker, self.writer.payload())?;
        self.writer.end_record(start, Kind::Snapshot)?;
        self.mark_replaced_after(marker.index);
        self.state.last_index = marker.index;
        self.state.max_index = marker.index;
        Ok(())
    }

    /// Restarts the log after a snapshot, writes a matching hard state, and syncs. Returns the hard
    /// state. The vote is kept if the term does not change.
    ///
    /// # Errors
    /// As for [`Wal::append_snapshot_marker`].
    pub fn restart_at_snapshot(&mut self, marker: &SnapshotMarker) -> Result<HardState, WalError> {
        let HardState { term, vote, .. } = self.state.hard_state;
        let snapshot_term = marker.term.get();
        let vote = if term >= snapshot_term { vote } else { raft::INVALID_ID };
        let state = HardState { term: term.max(snapshot_term), vote, commit: marker.index.get() };
        self.append_snapshot_marker(marker)?;
        self.append(&Append { hard_state: Some(state), ..Append::default() })?;
        self.write()?;
        self.sync()?;
        Ok(state)
    }

    /// Size of the current group in bytes.
    pub fn staged_bytes(&self) -> usize {
        self.writer.staged_bytes()
    }

    /// Writes the group with one system call and returns its size in bytes.
    ///
    /// # Errors
    /// Drop the log after any error.
    pub fn write(&mut self) -> Result<u64, WalError> {
        self.close_batch()?;
        debug_assert!(self.commit <= self.state.last_index, "the commit index is beyond the log");
        let commit = self.commit.get();
        if commit > self.state.hard_state.commit {
            self.put_hard_state(HardState { commit, ..self.state.hard_state })?;
        }
        let bytes = self.writer.write()?;
        let prepare_after = PREPARE_AFTER_BYTES.min(self.writer.capacity / 2);
        if !self.is_next_prepared && self.writer.position() > prepare_after {
            self.allocator.prepare()?;
            self.is_next_prepared = true;
        }
        Ok(bytes)
    }

    /// Makes all written records durable and starts a new group.
    ///
    /// # Errors
    /// Drop the log after any error.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.writer.sync()
    }

    /// Whether there are records that are not synced.
    pub fn is_dirty(&self) -> bool {
        self.writer.is_dirty()
    }

    /// Releases segments whose entries are all at or below `index`, in order, except the current
    /// segment. Syncs first: an entry may be released only after the entry that replaced it is
    /// durable.
    ///
    /// # Errors
    /// Drop the log after any error.
    pub fn release(&mut self, index: LogIndex) -> Result<(), WalError> {
        while self.state.closed.front().is_some_and(|segment| segment.max_index <= index) {
            if self.is_dirty() {
                self.write()?;
                self.sync()?;
            }
            if let Some(segment) = self.state.closed.pop_front() {
                assert!(
                    !self.is_dirty(),
                    "a segment is released before the records that replace it are synced"
                );
                self.allocator.recycle(segment.path)?;
            }
        }
        Ok(())
    }

    fn check_hard_state(&self, new: &HardState, request: &Append) -> Result<(), WalError> {
        let last = match request.entries.last() {
            Some(entry) => LogIndex::new(entry.index),
            None => self.state.last_index,
        };
        let commit = LogIndex::new(new.commit);
        let detail = if commit > last {
            format!("commit index {commit} beyond the last index {last}")
        } else if commit < self.commit {
            format!("commit index {commit} after {}", self.commit)
        } else if new.term < self.state.hard_state.term {
            format!("term {} after {}", new.term, self.state.hard_state.term)
        } else {
            return Ok(());
        };
        Err(WalError::OutOfOrder(detail))
    }

    fn put_hard_state(&mut self, new: HardState) -> Result<(), WalError> {
        self.close_batch()?;
        if self.writer.free_bytes() < HARD_STATE_BYTES_MAX {
            self.roll(HARD_STATE_BYTES_MAX)?;
        }
        put_hard_state(&mut self.writer, &new)?;
        self.state.hard_state = new;
        Ok(())
    }

    fn put_entry(&mut self, entry: &Entry) -> Result<(), WalError> {
        let index = LogIndex::new(entry.index);
        let last = self.state.last_index;
        if index > last + 1 || index <= self.commit {
            let commit = self.commit;
            let detail = format!("entry {index}: last index {last}, commit index {commit}");
            return Err(WalError::OutOfOrder(detail));
        }
        let is_full = |start| self.writer.payload_bytes(start) >= BATCH_BYTES_MAX;
        if index != last + 1 || self.open.is_some_and(is_full) {
            self.close_batch()?;
        }
        let size = entry.data.len();
        self.ensure_space((size + HEADER_BYTES + 2 * ENTRY_HEADER_BYTES_MAX) as u64)?;
        if self.open.is_none() {
            self.open = Some(self.writer.begin_record());
            record::encode_batch_start(index, self.writer.payload())?;
        }
        record::encode_entry(entry, self.writer.payload())?;
        if index <= last {
            self.mark_replaced_after(index - 1);
        }
        self.state.last_index = index;
        self.state.max_index = index;
        Ok(())
    }

    /// Records that all entries after `index` in closed segments have been replaced.
    fn mark_replaced_after(&mut self, index: LogIndex) {
        for segment in &mut self.state.closed {
            segment.max_index = segment.max_index.min(index);
        }
    }

    fn close_batch(&mut self) -> Result<(), WalError> {
        match self.open.take() {
            Some(start) => self.writer.end_record(start, Kind::Entries),
            None => Ok(()),
        }
    }

    /// Rolls to the next segment unless `bytes` and a hard state fit into the current segment.
    fn ensure_space(&mut self, bytes: u64) -> Result<(), WalError> {
        let needed = bytes + HARD_STATE_BYTES_MAX;
        if self.writer.free_bytes() < needed { self.roll(needed) } else { Ok(()) }
    }

    /// Syncs the current segment and starts the next segment, with space for at least `bytes`
    /// bytes.
    pub(super) fn roll(&mut self, bytes: u64) -> Result<(), WalError> {
        self.close_batch()?;
        self.writer.write()?;
        if self.writer.is_dirty() {
            self.writer.sync()?;
        }
        assert!(!self.is_dirty(), "a new segment would hide a torn end of this one");
        let needed = (bytes + HEAD_BYTES_MAX).next_multiple_of(PAGE_BYTES);
        let spare = self.allocator.allocate(needed)?;
        let sequence = self.writer.sequence + 1;
        let next = SegmentWriter::new(spare.file, spare.path, sequence, spare.bytes);
        let previous = std::mem::replace(&mut self.writer, next);
        write_head(&mut self.writer, self.identity, previous.chain, &self.state)?;
        let name = segment::name(sequence, self.state.last_index + 1);
        let path = self.options.dir.join(name);
        install(self.disk.as_ref(), &self.options, &mut self.writer, path)?;
        let max_index = std::mem::take(&mut self.state.max_index);
        self.state.closed.push_back(ClosedSegment { path: previous.path, max_index });
        self.is_next_prepared = false;
        Ok(())
    }
}

fn put_hard_state(writer: &mut SegmentWriter, state: &HardState) -> Result<(), WalError> {
    let start = writer.begin_record();
    record::encode_hard_state(state, writer.payload())?;
    writer.end_record(start, Kind::HardState)
}

/// Writes and syncs the first records of a segment: metadata and hard state.
fn write_head(
    writer: &mut SegmentWriter,
    identity: Identity,
    previous_chain: u32,
    state: &LogState,
) -> Result<(), WalError> {
    let metadata = Metadata {
        version: FORMAT_VERSION,
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        sequence: writer.sequence,
        previous_chain,
        first_index: state.last_index + 1,
        segment_bytes: writer.capacity,
    };
    let start = writer.begin_record();
    record::encode_metadata(&metadata, writer.payload())?;
    writer.end_record(start, Kind::Metadata)?;
    put_hard_state(writer, &state.hard_state)?;
    writer.write()?;
    writer.sync()
}

/// Renames a segment to its final name, which makes it a part of the log. At this point its first
/// records and the previous segment are durable.
fn install(
    disk: &dyn Disk,
    options: &WalOptions,
    writer: &mut SegmentWriter,
    path: PathBuf,
) -> Result<(), WalError> {
    disk.rename(&writer.path, &path).map_err(|e| WalError::io("renaming", &writer.path, e))?;
    writer.path = path;
    let dir = &options.dir;
    disk.sync_dir(dir).map_err(|e| WalError::io("syncing the directory of", dir, e))
}
