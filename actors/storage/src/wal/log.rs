//! The writing side of the WAL. It checks that appended entries follow raft's rules, starts new
//! segments, and releases old segments.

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

/// Consecutive entries share one record, called a batch. A batch takes no more entries once its
/// payload has reached this size.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The next segment file is prepared once this many bytes have been written to the current segment.
/// This is early enough for the file to be ready in time. It also avoids preparing a file on a
/// member that hardly ever writes.
const PREPARE_AFTER_BYTES: u64 = 1 << 20;
/// Bytes reserved for the hard state record that may follow the entries of a write.
const HARD_STATE_BYTES_MAX: u64 = 64;
/// Space reserved for the metadata and the hard state at the start of a segment.
const HEAD_BYTES_MAX: u64 = 256;
/// Without its directory, the log lets its last segment grow in steps of this size.
const GROWTH_BYTES: u64 = 1 << 20;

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
    /// Maximum number of entries in [`Recovered::covered`](super::Recovered::covered).
    pub covered_entries_max: u64,
}

impl WalOptions {
    /// The defaults: segments of 16 MiB, four spares, syncs on.
    ///
    /// Small segments make the start fast, because opening a log reads its whole last segment (to
    /// tell a torn tail from damage), and creating a log fills a segment with zeros. On the other
    /// hand, each switch to a new segment costs about one extra sync.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            segment_bytes: 16 << 20,
            spare_segments: 4,
            unsafe_no_fsync: false,
            covered_entries_max: 0,
        }
    }
}

/// A request to write entries and a hard state.
#[derive(Clone, Debug, Default)]
pub struct Append {
    /// The number of raft's `Ready`. The WAL writer reports this number back to raft once the
    /// request is persisted.
    pub ready_number: u64,
    /// Entries to append. They must not leave a gap in the log. If the log already has an entry's
    /// index, the new entry replaces the old entry and all later entries.
    pub entries: Vec<Entry>,
    /// The new hard state, if it has changed. Its commit index must not be beyond the last entry.
    pub hard_state: Option<HardState>,
    /// Whether the log must be synced before the request is reported as persisted.
    pub must_sync: bool,
}

/// A segment that is full, and is no longer written.
#[derive(Debug)]
pub(super) struct ClosedSegment {
    pub(super) path: PathBuf,
    /// The segment's highest entry index, not counting entries that later writes have replaced.
    pub(super) max_index: LogIndex,
}

/// The state of a new or reopened log.
pub(super) struct LogState {
    /// The segments before the current segment, oldest first.
    pub(super) closed: VecDeque<ClosedSegment>,
    /// Old segments that are no part of the log, such as those of an earlier copy of the directory.
    pub(super) left_overs: Vec<PathBuf>,
    /// The last index of the checkpoint with which the log was opened.
    pub(super) checkpoint_index: LogIndex,
    /// The last index in the log.
    pub(super) last_index: LogIndex,
    /// The highest index in the current segment.
    pub(super) max_index: LogIndex,
    /// The last hard state in the log.
    pub(super) hard_state: HardState,
}

/// The raft log on disk. Its methods block on file I/O, on the caller's thread.
pub struct Wal {
    disk: Arc<dyn Disk>,
    allocator: Box<dyn SegmentAllocator>,
    options: WalOptions,
    identity: Identity,
    writer: SegmentWriter,
    state: LogState,
    /// The start of the entries record that is still being filled, or `None` if there is no such
    /// record. Consecutive entries share one record, called a batch.
    open_batch: Option<RecordStart>,
    /// The newest commit index that was passed to `append`. `write` saves it in a hard state record
    /// after the entries.
    commit: LogIndex,
    /// Whether the allocator has already been asked to prepare the next segment.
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
            left_overs: Vec::new(),
            checkpoint_index: LogIndex::ZERO,
            last_index: LogIndex::ZERO,
            max_index: LogIndex::ZERO,
            hard_state: HardState::default(),
        };
        let spare = allocator.allocate(options.segment_bytes)?;
        let sequence = 1;
        let first_index = LogIndex::new(1);
        let path = options.dir.join(segment::name(sequence, first_index));
        let mut writer = SegmentWriter::new(spare.file, spare.path, sequence, spare.bytes);
        // There is no previous segment whose checksum could be recorded.
        let previous_chain = 0;
        write_head(&mut writer, identity, previous_chain, &state)?;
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
        let wal = Self {
            disk,
            allocator,
            options,
            identity,
            writer,
            commit: LogIndex::new(state.hard_state.commit),
            state,
            open_batch: None,
            is_next_prepared: false,
        };
        wal.declare_needed_files();
        wal
    }

    fn declare_needed_files(&self) {
        let closed = self.state.closed.iter().map(|segment| segment.path.clone().into());
        self.disk.set_needed(&self.options.dir, closed.chain([self.writer.as_needed()]).collect());
    }

    /// Starts a new epoch, and writes and syncs a hard state in that epoch. The epoch is a counter
    /// in each record's header. After this hard state, recovery ignores records of older epochs.
    ///
    /// An earlier torn write may have left bytes after the end of the log. With the new epoch,
    /// those bytes can never become a valid record, even if a second torn write mixes old and new
    /// sectors.
    pub(super) fn begin_epoch(&mut self) -> Result<(), WalError> {
        // The `u32` cannot overflow: each epoch adds a record to the segment, and a segment is
        // smaller than 2^35 bytes, so it holds fewer than 2^32 records.
        self.writer.epoch += 1;
        self.put_hard_state(self.state.hard_state)?;
        self.write()?;
        self.sync()
    }

    /// The last index in the log.
    pub fn last_index(&self) -> LogIndex {
        self.state.last_index
    }

    /// Removes the old segments that recovery has ignored, and releases the segments that the
    /// checkpoint covers: a stopping member writes that checkpoint after it has closed its log. Call
    /// this only after a successful start.
    ///
    /// # Errors
    /// As for [`Self::release`].
    pub fn remove_unneeded_segments(&mut self) -> Result<(), WalError> {
        self.remove_left_overs();
        self.release(self.state.checkpoint_index)
    }

    pub(super) fn remove_left_overs(&mut self) {
        for path in std::mem::take(&mut self.state.left_overs) {
            let removed = self.disk.remove(&path);
            let path = path.display();
            match removed {
                Ok(()) => {
                    tracing::warn!(%path, "removed a left-over or damaged WAL segment that the checkpoint covers")
                }
                Err(error) => {
                    tracing::warn!(%path, %error, "cannot remove a left-over WAL segment")
                }
            }
        }
    }

    /// Number of segments in use.
    pub fn segments(&self) -> usize {
        self.state.closed.len() + 1
    }

    /// Adds a request's records to the write buffer. [`Wal::write`] writes them, and [`Wal::sync`]
    /// makes them durable.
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
                // Keep the old commit index: `write` saves the new one after the entries.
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

    /// Appends a marker that discards all entries, so that the log continues after the snapshot's
    /// index. Like [`Wal::append`], this only adds to the write buffer.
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
        // `ENTRY_HEADER_BYTES_MAX` also leaves enough room for the marker's other fields.
        let record_bytes_max = marker.conf_state.len() + HEADER_BYTES + ENTRY_HEADER_BYTES_MAX;
        self.ensure_space(record_bytes_max as u64)?;
        let start = self.writer.begin_record();
        record::encode_snapshot(marker, self.writer.payload())?;
        self.writer.end_record(start, Kind::Snapshot)?;
        self.mark_replaced_after(marker.index);
        self.state.last_index = marker.index;
        self.state.max_index = marker.index;
        Ok(())
    }

    /// Appends a snapshot marker and a hard state that commits the snapshot's index, and syncs
    /// both. Returns that hard state. If the snapshot has a higher term than the log, the hard
    /// state takes the snapshot's term and has no vote.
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

    /// Number of buffered bytes that [`Wal::write`] has not written yet.
    pub fn staged_bytes(&self) -> usize {
        self.writer.staged_bytes()
    }

    /// Writes the buffered records with one system call, without a sync. Returns their size in
    /// bytes.
    ///
    /// # Errors
    /// When a segment cannot be written, synced or prepared. The log must not be used afterwards.
    pub fn write(&mut self) -> Result<u64, WalError> {
        self.close_batch()?;
        debug_assert!(self.commit <= self.state.last_index, "the commit index is beyond the log");
        let commit = self.commit.get();
        if commit > self.state.hard_state.commit {
            self.put_hard_state(HardState { commit, ..self.state.hard_state })?;
        }
        let bytes = self.writer.write()?;
        self.disk.pacer().add_logged(bytes);
        let prepare_after = PREPARE_AFTER_BYTES.min(self.writer.capacity / 2);
        if !self.is_next_prepared && self.writer.position() > prepare_after {
            self.allocator.prepare()?;
            self.is_next_prepared = true;
        }
        Ok(bytes)
    }

    /// Makes all written records durable, and starts a new group. A group consists of the records
    /// that one sync makes durable.
    ///
    /// # Errors
    /// When the sync fails. The log must not be used afterwards.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.writer.sync()
    }

    /// Whether there are records that are not synced.
    pub fn is_dirty(&self) -> bool {
        self.writer.is_dirty()
    }

    /// Releases the segments whose entries are all at or below `index`, oldest first. The current
    /// segment is never released.
    ///
    /// Syncs the log first. A segment may contain entries that newer entries have overwritten, and
    /// it is safe to delete only once those newer entries are durable.
    ///
    /// # Errors
    /// When the log cannot be written or synced, or a segment cannot be recycled. The log must not
    /// be used afterwards.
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
                self.declare_needed_files();
                self.allocator.recycle(segment.path)?;
            }
        }
        Ok(())
    }

    /// Calls `notify`, possibly on another thread, once the released segments are renamed or removed.
    ///
    /// # Errors
    /// When that has failed for an earlier segment.
    pub fn notify_when_released(
        &mut self,
        notify: impl FnOnce() + Send + 'static,
    ) -> Result<(), WalError> {
        self.allocator.notify_when_idle(Box::new(notify))
    }

    /// Rejects a hard state whose commit index is beyond the log, or whose commit index or term
    /// goes backwards.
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
            self.roll_or_grow(HARD_STATE_BYTES_MAX)?;
        }
        put_hard_state(&mut self.writer, &new)?;
        self.state.hard_state = new;
        Ok(())
    }

    /// Adds an entry to the open batch, or to a new batch. An entry at or below the last index
    /// replaces the log from that index on.
    fn put_entry(&mut self, entry: &Entry) -> Result<(), WalError> {
        let index = LogIndex::new(entry.index);
        let last = self.state.last_index;
        if index > last + 1 || index <= self.commit {
            let commit = self.commit;
            let detail = format!("entry {index}: last index {last}, commit index {commit}");
            return Err(WalError::OutOfOrder(detail));
        }
        let is_full = |batch_start| self.writer.payload_bytes(batch_start) >= BATCH_BYTES_MAX;
        // A batch stores only its first index, so its entries must be consecutive.
        let is_consecutive = index == last + 1;
        if !is_consecutive || self.open_batch.is_some_and(is_full) {
            self.close_batch()?;
        }
        let size = entry.data.len();
        // A new batch also needs a record header and its first index. `ENTRY_HEADER_BYTES_MAX`
        // is counted twice: for that index, and for the entry's header.
        self.ensure_space((size + HEADER_BYTES + 2 * ENTRY_HEADER_BYTES_MAX) as u64)?;
        if self.open_batch.is_none() {
            self.open_batch = Some(self.writer.begin_record());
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

    /// Lowers each closed segment's `max_index` to at most `index`, because the entries after
    /// `index` have been replaced.
    fn mark_replaced_after(&mut self, index: LogIndex) {
        for segment in &mut self.state.closed {
            segment.max_index = segment.max_index.min(index);
        }
    }

    /// Finishes the entries record (batch) that is being filled, if there is one.
    fn close_batch(&mut self) -> Result<(), WalError> {
        match self.open_batch.take() {
            Some(start) => self.writer.end_record(start, Kind::Entries),
            None => Ok(()),
        }
    }

    /// Switches to a new segment if the current segment has no room for `bytes` bytes plus a hard
    /// state.
    fn ensure_space(&mut self, bytes: u64) -> Result<(), WalError> {
        let needed = bytes + HARD_STATE_BYTES_MAX;
        if self.writer.free_bytes() < needed { self.roll_or_grow(needed) } else { Ok(()) }
    }

    /// Makes room for `bytes` bytes. The log must go on while its directory is lost, because a client
    /// cannot log in and save a snapshot without it.
    fn roll_or_grow(&mut self, bytes: u64) -> Result<(), WalError> {
        self.flush()?;
        if !self.disk.is_lost(&self.options.dir) {
            match self.roll(bytes) {
                Err(WalError::Io { source, .. })
                    if self.disk.is_caused_by_loss(&self.options.dir, &source) =>
                {
                    tracing::warn!(error = %source, "cannot begin a WAL segment; the last one grows");
                }
                rolled => return rolled,
            }
        }
        self.writer.capacity += bytes.next_multiple_of(GROWTH_BYTES);
        Ok(())
    }

    /// Writes and syncs the buffered records, but no new commit index.
    fn flush(&mut self) -> Result<(), WalError> {
        self.close_batch()?;
        self.writer.write()?;
        if self.writer.is_dirty() { self.writer.sync() } else { Ok(()) }
    }

    /// Starts the next segment, with space for at least `bytes` bytes. The current segment must be
    /// synced.
    pub(super) fn roll(&mut self, bytes: u64) -> Result<(), WalError> {
        assert!(!self.is_dirty(), "a new segment would hide a torn end of this one");
        let needed = (bytes + HEAD_BYTES_MAX).next_multiple_of(PAGE_BYTES);
        let spare = self.allocator.allocate(needed)?;
        let sequence = self.writer.sequence + 1;
        let mut next = SegmentWriter::new(spare.file, spare.path, sequence, spare.bytes);
        write_head(&mut next, self.identity, self.writer.chain, &self.state)?;
        let name = segment::name(sequence, self.state.last_index + 1);
        let path = self.options.dir.join(name);
        install(self.disk.as_ref(), &self.options, &mut next, path)?;
        let previous = std::mem::replace(&mut self.writer, next);
        // The new segment has no entries yet, so `take` resets `max_index` to 0.
        let max_index = std::mem::take(&mut self.state.max_index);
        self.state.closed.push_back(ClosedSegment { path: previous.path, max_index });
        self.is_next_prepared = false;
        self.declare_needed_files();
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

/// Renames a segment to its final name, which makes it a part of the log. The caller must already
/// have synced the previous segment, and the first records of this segment.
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
