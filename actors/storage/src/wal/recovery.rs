//! Creates and opens the WAL. Opening reads all segments, and distinguishes a torn write (one that
//! a crash interrupted) from damaged data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};

use super::WalError;
use super::log::{ClosedSegment, LogState, Wal, WalOptions};
use super::record::{
    self, FORMAT_VERSION, HEADER_BYTES, Identity, Kind, Metadata, MetadataError, NoRecord,
    SnapshotMarker,
};
use super::replay::Replay;
use super::segment::{self, PAGE_BYTES, SegmentName};
use super::segment_pool::{SegmentAllocator, SegmentPool};
use super::segment_writer::{SegmentEnd, SegmentWriter};
use crate::disk::{Disk, DiskFile, RealDisk};
use crate::{LogIndex, Term};

/// The remains of an interrupted write at the end of the log, which were erased when the log was
/// opened. The write's sync never returned, so none of its records was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment's file.
    pub path: PathBuf,
    /// File offset of the first invalid record, in bytes.
    pub offset: u64,
    /// Number of bytes that were overwritten with zeros.
    pub bytes: u64,
    /// Why the first torn record is invalid.
    pub detail: String,
}

/// The state that was recovered from a log when it was opened.
#[derive(Debug)]
pub struct Recovered {
    /// The member that the log belongs to.
    pub identity: Identity,
    /// The last hard state in the log, with its commit index raised to at least the snapshot's
    /// index and the checkpoint's index. The stored commit index may be lower, because commit
    /// indexes are written without a sync.
    pub hard_state: HardState,
    /// The last snapshot marker in the remaining segments.
    pub snapshot: Option<SnapshotMarker>,
    /// The entries that follow both the checkpoint's index and the snapshot's index, without a gap.
    pub entries: Vec<Entry>,
    /// Term of the entry at the checkpoint's index, if that entry is still in the log.
    pub after_term: Option<Term>,
    /// The torn tail that was truncated, if there was one.
    pub cut: Option<TornTail>,
    /// Number of segments in use.
    pub segments: usize,
    /// Total size in bytes of the records that were read.
    pub bytes: u64,
}

/// Whether there is a log in `dir`.
///
/// # Errors
/// When the directory cannot be read.
pub fn exists(dir: &Path) -> Result<bool, WalError> {
    exists_on(&RealDisk { unsafe_no_fsync: false }, dir)
}

/// Whether there is a log in `dir` on `disk`, which may be a simulated disk.
///
/// # Errors
/// When the directory cannot be read.
pub fn exists_on(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    match disk.list(dir) {
        Ok(names) => Ok(names.iter().any(|name| segment::parse_name(name).is_some())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        // An unreadable log must not be reported as missing, because the caller may then create a
        // new log.
        Err(error) => Err(WalError::io("listing", dir, error)),
    }
}

/// Fuzz target: reads `bytes` as a segment, and as the payload of each kind of record. No input may
/// make this function panic or hang.
#[doc(hidden)]
pub fn fuzz_segment(bytes: &[u8]) {
    let mut reader = Reader::new(LogIndex::ZERO);
    let sequence = 1;
    let _ = reader.read(Path::new("fuzz"), sequence, bytes);
    for kind in [Kind::Metadata, Kind::Entries, Kind::HardState, Kind::Snapshot] {
        let next = bytes.len() as u64;
        let record = record::Record {
            kind: Some(kind),
            epoch: 0,
            group_start: 0,
            payload: bytes,
            crc: 0,
            next,
        };
        for version in 1..=FORMAT_VERSION {
            let mut replay = Replay::new(LogIndex::new(2));
            let _ = replay.begin_segment(LogIndex::new(1), version);
            let _ = replay.apply(&record);
        }
        let _ = record::decode_metadata(bytes);
    }
    let _ = segment::find_later_records(bytes, 0, 0, 0);
}

/// Creates an empty log. A crash leaves either a complete log or no log, because the first segment
/// gets its name only when it is complete.
///
/// `allocator` turns the pool of spare segment files into a `SegmentAllocator`. For example, it may
/// move the pool to another thread.
///
/// # Errors
/// [`WalError::Exists`] when the directory has a log; otherwise the error of the disk.
pub fn create_on(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    identity: Identity,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<Wal, WalError> {
    let options = whole_pages(options);
    let dir = options.dir.clone();
    disk.create_dir(&dir).map_err(|e| WalError::io("creating the directory of", &dir, e))?;
    if !segments_in(disk.as_ref(), &dir)?.is_empty() {
        return Err(WalError::Exists(dir));
    }
    if let Some(parent) = dir.parent()
        && !parent.as_os_str().is_empty()
    {
        disk.sync_dir(parent).map_err(|e| WalError::io("syncing", parent, e))?;
    }
    let pool = pool_for(&disk, &options)?;
    Wal::create(disk, allocator(pool)?, options, identity)
}

/// Opens a log, erases a torn write at its end, and returns the log together with its content after
/// `after_index`. `after_index` is the last index in the checkpoint. It must not be below the last
/// index that was passed to [`Wal::release`].
///
/// # Errors
/// - [`WalError::Damaged`], [`WalError::EndsTooEarly`], [`WalError::StartsTooLate`] or
///   [`WalError::MissingSegment`] when acknowledged data is lost.
/// - [`WalError::OtherFormat`] when a segment has an unsupported format version.
/// - [`WalError::NotFound`] when there is no log.
///
/// After any of these errors, nothing on disk has changed.
pub fn open_on(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    after_index: LogIndex,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<(Wal, Recovered), WalError> {
    let is_replaced_by_snapshot = |_: &Replay| false;
    open_log(disk, options, after_index, is_replaced_by_snapshot, allocator)
}

/// Opens the log of a member that has installed a snapshot, which `marker` describes. The log is
/// recovered as in [`open_on`].
///
/// If the log ends before the snapshot's index, or has another term at that index, the snapshot
/// replaces the log: this function appends and syncs the marker, as [`Wal::restart_at_snapshot`]
/// does. The log keeps its term and vote, unless the snapshot's term is higher.
///
/// # Errors
/// As for [`open_on`]. Also fails if replacing the log would discard committed entries that follow
/// the snapshot.
pub fn open_at_snapshot_on(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    marker: &SnapshotMarker,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<(Wal, Recovered), WalError> {
    let mut must_restart = false;
    // `open_log` calls this closure once it has read all segments.
    let is_replaced = |replay: &Replay| {
        let ends_before_snapshot = replay.last_index < marker.index;
        // `after_term` is the term of the log's entry at the snapshot's index.
        must_restart =
            ends_before_snapshot || replay.after_term.is_some_and(|term| term != marker.term);
        must_restart
    };
    let (mut wal, mut recovered) = open_log(disk, options, marker.index, is_replaced, allocator)?;
    if must_restart {
        recovered.hard_state = wal.restart_at_snapshot(marker)?;
        recovered.snapshot = Some(marker.clone());
        recovered.after_term = Some(marker.term);
        recovered.entries.clear();
    }
    Ok((wal, recovered))
}

/// Reads all segments, and opens the log for writing. The log must reach `after_index`, unless
/// `is_replaced` returns true, which means that a snapshot replaces the log's entries.
fn open_log(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    after_index: LogIndex,
    is_replaced: impl FnOnce(&Replay) -> bool,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<(Wal, Recovered), WalError> {
    let options = whole_pages(options);
    let segments = segments_in(disk.as_ref(), &options.dir)?;
    let mut reader = Reader::new(after_index);
    let mut bytes = Vec::new();
    for (sequence, path) in &segments {
        read_file(disk.as_ref(), path, &mut bytes)?;
        reader.read(path, *sequence, &bytes)?;
    }
    drop(bytes);
    // Both are `None` if there was no segment to read.
    let (Some(identity), Some(Tail { end, torn })) = (reader.identity, reader.tail.take()) else {
        return Err(WalError::NotFound(options.dir));
    };
    let needed = if is_replaced(&reader.replay) { None } else { Some(after_index) };
    reader.check_range(&options.dir, &end, needed)?;

    let mut file = disk.open(&end.path).map_err(|e| WalError::io("opening", &end.path, e))?;
    if let Some(torn) = &torn {
        truncate(file.as_mut(), torn)?;
    }
    // If the previous process died before its sync, the records just read may exist only in the
    // page cache. Sync them before they are treated as durable.
    file.sync_data().map_err(|e| WalError::io("syncing", &end.path, e))?;
    let failed = |e| WalError::io("syncing the directory of", &options.dir, e);
    disk.sync_dir(&options.dir).map_err(failed)?;
    let writer = SegmentWriter::resume(file, end)?;

    let replay = reader.replay;
    let mut hard_state = replay.hard_state;
    // Everything in the checkpoint or the snapshot is committed, even if the log does not say so.
    hard_state.commit = hard_state.commit.max(after_index.get());
    if let Some(marker) = &replay.snapshot {
        hard_state.commit = hard_state.commit.max(marker.index.get());
    }
    let mut closed: Vec<_> = std::iter::zip(segments, &replay.segment_max)
        .map(|((_, path), &max_index)| ClosedSegment { path, max_index })
        .collect();
    // The last segment is not closed: the log continues to write to it.
    let max_index = closed.pop().map_or(LogIndex::ZERO, |current| current.max_index);
    let recovered = Recovered {
        identity,
        hard_state,
        snapshot: replay.snapshot,
        entries: replay.entries,
        after_term: replay.after_term,
        cut: torn,
        segments: closed.len() + 1,
        bytes: reader.bytes,
    };
    let state = LogState {
        closed: closed.into(),
        last_index: replay.last_index,
        max_index,
        hard_state: replay.hard_state,
    };
    let allocator = allocator(pool_for(&disk, &options)?)?;
    let mut wal = Wal::resume(disk, allocator, options, identity, writer, state);
    wal.begin_epoch()?;
    if replay.version != FORMAT_VERSION {
        // The last segment has an old format, and formats cannot be mixed within a segment. So new
        // entries go to a new segment.
        wal.roll(0)?;
    }
    Ok((wal, recovered))
}

/// Rounds the segment size up to a whole number of pages, at least one.
fn whole_pages(options: WalOptions) -> WalOptions {
    let segment_bytes = options.segment_bytes.max(PAGE_BYTES).next_multiple_of(PAGE_BYTES);
    WalOptions { segment_bytes, ..options }
}

fn pool_for(disk: &Arc<dyn Disk>, options: &WalOptions) -> Result<SegmentPool, WalError> {
    SegmentPool::new(Arc::clone(disk), &options.dir, options.segment_bytes, options.spare_segments)
}

/// Lists the segments in `dir` as (sequence number, path), in ascending order. Fails if a sequence
/// number is skipped.
fn segments_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, WalError> {
    let names = match disk.list(dir) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            return Err(WalError::NotFound(dir.to_path_buf()));
        }
        other => other.map_err(|e| WalError::io("listing", dir, e))?,
    };
    let mut segments = Vec::new();
    for name in names {
        if let Some(SegmentName { sequence, .. }) = segment::parse_name(&name) {
            segments.push((sequence, dir.join(name)));
        }
    }
    segments.sort();
    for pair in segments.windows(2) {
        let (previous, _) = &pair[0];
        let (next, _) = &pair[1];
        let expected = previous.saturating_add(1);
        if *next != expected {
            return Err(WalError::MissingSegment { dir: dir.to_path_buf(), sequence: expected });
        }
    }
    Ok(segments)
}

/// Reads the whole file into `bytes`, and then drops the file from the page cache.
fn read_file(disk: &dyn Disk, path: &Path, bytes: &mut Vec<u8>) -> Result<(), WalError> {
    let failed = |e| WalError::io("reading", path, e);
    let file = disk.open(path).map_err(failed)?;
    let length = file.len().map_err(failed)?;
    bytes.resize(length as usize, 0);
    file.read_at(bytes, 0).map_err(failed)?;
    file.forget_cache();
    Ok(())
}

/// Erases the remains of an interrupted write by overwriting them with zeros. Otherwise a later
/// recovery could find them after the end of newer records. The caller must sync the file.
fn truncate(file: &mut dyn DiskFile, torn: &TornTail) -> Result<(), WalError> {
    let zeros = vec![0u8; torn.bytes as usize];
    file.write_at(&zeros, torn.offset).map_err(|e| WalError::io("truncating", &torn.path, e))
}

/// The end of the most recently read segment: where its valid records stop, and any torn write
/// after them.
struct Tail {
    end: SegmentEnd,
    /// The torn records after `end`.
    torn: Option<TornTail>,
}

/// Reads segments in order.
struct Reader {
    replay: Replay,
    identity: Option<Identity>,
    tail: Option<Tail>,
    /// Total size of the records read so far, in bytes.
    bytes: u64,
}

impl Reader {
    fn new(after_index: LogIndex) -> Self {
        Self { replay: Replay::new(after_index), identity: None, tail: None, bytes: 0 }
    }

    /// Reads the next segment. `bytes` is the content of the file.
    fn read(&mut self, path: &Path, sequence: u64, bytes: &[u8]) -> Result<(), WalError> {
        // Only the last segment may end in a torn write.
        if let Some(torn) = self.tail.as_ref().and_then(|tail| tail.torn.as_ref()) {
            let detail = format!(
                "{}; the segment was synced before the next one ({}) began, so acknowledged \
                 entries are damaged",
                torn.detail,
                path.display()
            );
            return Err(WalError::damaged(&torn.path, torn.offset, detail));
        }
        let mut end = self.read_head(path, sequence, bytes)?;
        // Replay records until there is no valid one. `fault` is the reason why reading stopped.
        let fault = loop {
            match record::read_at(bytes, sequence, end.epoch, end.offset) {
                Ok(record) => {
                    let damaged = |detail| WalError::damaged(path, end.offset, detail);
                    self.replay.apply(&record).map_err(damaged)?;
                    end.chain = record::extend_chain(end.chain, record.crc);
                    end.offset = record.next;
                    end.epoch = record.epoch;
                }
                Err(fault) => break fault,
            }
        };
        let torn = find_torn_tail(bytes, &end, &fault)?;
        self.bytes += end.offset;
        self.tail = Some(Tail { end, torn });
        Ok(())
    }

    /// Reads the metadata and the first hard state, and returns the position after them. These
    /// records cannot be torn, because they were synced before the segment got its name.
    fn read_head(
        &mut self,
        path: &Path,
        sequence: u64,
        bytes: &[u8],
    ) -> Result<SegmentEnd, WalError> {
        let read_record = |offset| {
            let epoch_min = 0;
            record::read_at(bytes, sequence, epoch_min, offset).map_err(|fault| {
                let detail = format!("{}: the start of the segment is damaged", describe(&fault));
                WalError::damaged(path, offset, detail)
            })
        };
        let first = read_record(0)?;
        let metadata = record::decode_metadata(first.payload).map_err(|e| match e {
            MetadataError::OtherFormat(found) => {
                let supported = FORMAT_VERSION;
                WalError::OtherFormat { path: path.to_path_buf(), found, supported }
            }
            MetadataError::Damaged(detail) => WalError::damaged(path, 0, detail),
        })?;
        self.check_metadata(path, sequence, bytes, &metadata)?;
        if first.kind != Some(Kind::Metadata) {
            return Err(WalError::damaged(path, 0, "the first record is not metadata"));
        }
        let second = read_record(first.next)?;
        let damaged = |detail| WalError::damaged(path, first.next, detail);
        self.replay.begin_segment(metadata.first_index, metadata.version).map_err(damaged)?;
        if second.kind != Some(Kind::HardState) {
            return Err(damaged("the second record is not a hard state".into()));
        }
        self.replay.apply(&second).map_err(damaged)?;
        // The chain is a running checksum over the checksums of the segment's records.
        let chain = record::extend_chain(0, first.crc);
        let chain = record::extend_chain(chain, second.crc);
        Ok(SegmentEnd {
            path: path.to_path_buf(),
            sequence,
            epoch: second.epoch,
            offset: second.next,
            chain,
        })
    }

    /// Checks a segment's metadata against the file's name and size, and against the previous
    /// segment. Remembers the segment's identity, to check the next segment.
    fn check_metadata(
        &mut self,
        path: &Path,
        sequence: u64,
        bytes: &[u8],
        metadata: &Metadata,
    ) -> Result<(), WalError> {
        let damaged = |detail: String| Err(WalError::damaged(path, 0, detail));
        let Metadata { cluster_id, member_id, .. } = *metadata;
        let identity = Identity { cluster_id, member_id };
        if metadata.sequence != sequence {
            return damaged(format!("the file is segment {:016x}", metadata.sequence));
        }
        if self.identity.is_some_and(|known| known != identity) {
            return damaged(format!("it belongs to member {member_id} of cluster {cluster_id}"));
        }
        if (bytes.len() as u64) < metadata.segment_bytes {
            let length = bytes.len() as u64;
            let detail = format!("the file was truncated from {} bytes", metadata.segment_bytes);
            return Err(WalError::damaged(path, length, detail));
        }
        if let Some(Tail { end: previous, .. }) = &self.tail
            && previous.chain != metadata.previous_chain
        {
            let detail = format!(
                "its records do not match the checksum in the next segment ({}): acknowledged \
                 entries are missing",
                path.display()
            );
            return Err(WalError::damaged(&previous.path, previous.offset, detail));
        }
        self.identity = Some(identity);
        Ok(())
    }

    /// Checks that no needed entry is missing. The log must reach its own commit index. If `after`
    /// (the last index in the checkpoint) is given, the log must also reach `after`, and must begin
    /// at `after + 1` or earlier.
    fn check_range(
        &self,
        dir: &Path,
        end: &SegmentEnd,
        after: Option<LogIndex>,
    ) -> Result<(), WalError> {
        let Replay { first_index, last_index, ref hard_state, .. } = self.replay;
        if let Some(after) = after
            && first_index > after + 1
        {
            let dir = dir.to_path_buf();
            return Err(WalError::StartsTooLate { dir, first: first_index, after });
        }
        let required_indexes = [
            (LogIndex::new(hard_state.commit), "the commit index of the hard state"),
            (after.unwrap_or(LogIndex::ZERO), "the checkpoint"),
        ];
        for (needed, needed_by) in required_indexes {
            if last_index < needed {
                return Err(WalError::EndsTooEarly {
                    path: end.path.clone(),
                    offset: end.offset,
                    last: last_index,
                    needed,
                    needed_by,
                });
            }
        }
        Ok(())
    }
}

fn describe(fault: &NoRecord) -> &'static str {
    match fault {
        NoRecord::Unwritten => "there is no record",
        NoRecord::BrokenHeader => "the checksum of the record's header does not match",
        NoRecord::BrokenPayload { .. } => "the checksum of the record does not match",
    }
}

/// Finds the torn tail after the last valid record of a segment; `None` for a clean end. `fault` is
/// the reason why there is no valid record at `end`.
///
/// # Errors
/// When a later record proves that acknowledged data is damaged.
fn find_torn_tail(
    bytes: &[u8],
    end: &SegmentEnd,
    fault: &NoRecord,
) -> Result<Option<TornTail>, WalError> {
    let &SegmentEnd { ref path, sequence, epoch, offset, .. } = end;
    let later = segment::find_later_records(bytes, sequence, epoch, offset);
    // Each record stores where its group starts. A group consists of the records that one sync
    // makes durable, and it starts only after all earlier bytes are synced. So a group that starts
    // after the invalid record proves that this record was synced, and is not a torn write.
    if let Some(group) = later.group_start_max
        && group > offset
    {
        let detail = format!(
            "{}, but records that were written after it was synced follow (from offset {group}): \
             acknowledged entries are damaged",
            describe(fault)
        );
        return Err(WalError::damaged(path, offset, detail));
    }
    if later.undecided {
        let detail = format!("{}, and the bytes after it are ambiguous", describe(fault));
        return Err(WalError::damaged(path, offset, detail));
    }
    let has_later_records = later.end != 0;
    if *fault == NoRecord::Unwritten && !has_later_records {
        return Ok(None);
    }
    let header_end = offset + HEADER_BYTES as u64;
    // The torn tail covers the invalid header and all later valid records, within the file.
    let tail_end = later.end.max(header_end).min(bytes.len() as u64);
    Ok(Some(TornTail {
        path: path.clone(),
        offset,
        bytes: tail_end - offset,
        detail: describe(fault).to_owned(),
    }))
}
