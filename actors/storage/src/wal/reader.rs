//! Reads the segments of a log without changing them. Distinguishes a torn write (one that a crash
//! interrupted) from damaged data.

use std::path::{Path, PathBuf};

use super::WalError;
use super::log::{ClosedSegment, LogState};
use super::record::{
    self, FORMAT_VERSION, HEADER_BYTES, Identity, Kind, Metadata, MetadataError, NoRecord,
};
use super::recovery::{Recovered, TornTail};
use super::replay::Replay;
use super::segment::{self, SegmentName};
use super::segment_writer::SegmentEnd;
use crate::disk::Disk;
use crate::{LogIndex, Term};

/// The content of a log, and what is needed to continue it.
pub(super) struct FoundLog {
    pub(super) recovered: Recovered,
    pub(super) state: LogState,
    pub(super) end: SegmentEnd,
    /// The format version of the last segment.
    pub(super) version: u32,
    /// Whether a snapshot replaces the log's entries.
    pub(super) is_replaced: bool,
}

/// Reads the log after a checkpoint at `after_index`. `snapshot_term` is the checkpoint's term if
/// the checkpoint is a snapshot, which replaces a log that is shorter or has another term.
/// `covered_max` limits [`Recovered::covered`].
pub(super) fn read_log(
    disk: &dyn Disk,
    dir: &Path,
    after_index: LogIndex,
    snapshot_term: Option<Term>,
    covered_max: u64,
) -> Result<FoundLog, WalError> {
    let segments = segments_in(disk, dir)?;
    let NewestRun { mut reader, last_break, older_commit } =
        read_newest_run(disk, &segments, Replay::new(after_index, covered_max));
    let (older, run) = segments.split_at(segments.len() - reader.paths.len());
    if let Some(error) = last_break {
        // Of two segments with one sequence number, neither is known to be newer.
        let is_newer = run.first().map(|first| first.0) > older.last().map(|last| last.0);
        let Replay { first_index, last_index, .. } = reader.replay;
        // A restore numbers the segments anew, so overlapping runs belong to different histories.
        let overlaps = older_commit >= first_index;
        let continues_checkpoint = first_index <= after_index + 1 && last_index >= after_index;
        if !is_newer || overlaps || !continues_checkpoint {
            return Err(error);
        }
    }
    let left_overs = older.iter().map(|(_, path)| path.clone()).collect();
    // Both are `None` if there was no segment to read.
    let (Some(identity), Some(Tail { end, torn })) = (reader.identity, reader.tail.take()) else {
        return Err(WalError::NotFound(dir.to_owned()));
    };
    let is_replaced = snapshot_term.is_some_and(|term| {
        let Replay { last_index, after_term, .. } = reader.replay;
        last_index < after_index || after_term.is_some_and(|logged| logged != term)
    });
    reader.check_range(dir, &end, if is_replaced { None } else { Some(after_index) })?;

    let mut replay = reader.replay;
    if is_replaced {
        replay.entries.clear();
        replay.after_term = snapshot_term;
    }
    let mut hard_state = replay.hard_state;
    // Everything in the checkpoint or the snapshot is committed, even if the log does not say so.
    hard_state.commit = hard_state.commit.max(after_index.get());
    if let Some(marker) = &replay.snapshot {
        hard_state.commit = hard_state.commit.max(marker.index.get());
    }
    let mut closed: Vec<_> = std::iter::zip(reader.paths, &replay.segment_max)
        .map(|(path, &max_index)| ClosedSegment { path, max_index })
        .collect();
    // The last segment is not closed: the log continues to write to it.
    let max_index = closed.pop().map_or(LogIndex::ZERO, |current| current.max_index);
    let covered_count = replay.entries.partition_point(|entry| entry.index <= after_index.get());
    let covered = replay.entries.drain(..covered_count).collect();
    let recovered = Recovered {
        identity,
        hard_state,
        snapshot: replay.snapshot,
        covered,
        entries: replay.entries,
        after_term: replay.after_term,
        cut: torn,
        segments: closed.len() + 1,
        bytes: reader.bytes,
    };
    let state = LogState {
        closed: closed.into(),
        left_overs,
        checkpoint_index: after_index,
        last_index: replay.last_index,
        max_index,
        hard_state: replay.hard_state,
    };
    Ok(FoundLog { recovered, state, end, version: replay.version, is_replaced })
}

/// The longest chain of intact segments that ends with the newest segment.
struct NewestRun {
    reader: Reader,
    /// Why the previous segment is no part of the run, if there is one.
    last_break: Option<WalError>,
    /// The highest commit index in the segments before the run.
    older_commit: LogIndex,
}

impl NewestRun {
    fn restart(&mut self, cause: WalError) {
        let reader = Reader::new(self.reader.replay.restarted());
        let older = std::mem::replace(&mut self.reader, reader);
        self.older_commit = self.older_commit.max(LogIndex::new(older.replay.hard_state.commit));
        self.last_break = Some(cause);
    }
}

fn read_newest_run(disk: &dyn Disk, segments: &[(u64, PathBuf)], replay: Replay) -> NewestRun {
    let reader = Reader::new(replay);
    let mut run = NewestRun { reader, last_break: None, older_commit: LogIndex::ZERO };
    let mut bytes = Vec::new();
    for (sequence, path) in segments {
        if let Err(error) = read_file(disk, path, &mut bytes) {
            run.restart(error);
        } else if let Err(error) = run.reader.read(path, *sequence, &bytes) {
            run.restart(error);
            // The segment may be intact, and only not continue the previous segment.
            if let Err(error) = run.reader.read(path, *sequence, &bytes) {
                run.restart(error);
            }
        }
    }
    run
}

/// Lists the segments in `dir` as (sequence number, path), in ascending order.
pub(super) fn segments_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, WalError> {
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
    Ok(segments)
}

/// Reads the whole file into `bytes`, and then drops the file from the page cache.
fn read_file(disk: &dyn Disk, path: &Path, bytes: &mut Vec<u8>) -> Result<(), WalError> {
    let failed = |e| WalError::io("reading", path, e);
    let file = disk.open_to_read(path).map_err(failed)?;
    let length = file.len().map_err(failed)?;
    bytes.resize(length as usize, 0);
    file.read_at(bytes, 0).map_err(failed)?;
    file.forget_cache();
    Ok(())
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
    /// The segments read so far.
    paths: Vec<PathBuf>,
    /// Total size of the records read so far, in bytes.
    bytes: u64,
}

impl Reader {
    fn new(replay: Replay) -> Self {
        Self { replay, identity: None, tail: None, paths: Vec::new(), bytes: 0 }
    }

    /// Reads the next segment. `bytes` is the content of the file.
    fn read(&mut self, path: &Path, sequence: u64, bytes: &[u8]) -> Result<(), WalError> {
        if let Some(tail) = &self.tail
            && tail.end.sequence.saturating_add(1) != sequence
        {
            let dir = path.parent().unwrap_or(path).to_owned();
            let sequence = tail.end.sequence.saturating_add(1);
            return Err(WalError::MissingSegment { dir, sequence });
        }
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
        self.paths.push(path.to_owned());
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
        if let Some(known) = self.identity
            && known != identity
        {
            return damaged(format!(
                "it belongs to member {member_id} of cluster {cluster_id}, and the previous segment \
                 belongs to member {} of cluster {}",
                known.member_id, known.cluster_id
            ));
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
    let is_unwritten =
        *fault == NoRecord::Unwritten && !record::is_damaged_header(bytes, sequence, epoch, offset);
    if is_unwritten && !has_later_records {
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

/// Fuzz target: reads `bytes` as a segment, and as the payload of each kind of record. No input may
/// make this function panic or hang.
#[doc(hidden)]
pub fn fuzz_segment(bytes: &[u8]) {
    let mut reader = Reader::new(Replay::default());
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
            let mut replay = Replay::new(LogIndex::new(2), 1);
            let _ = replay.begin_segment(LogIndex::new(1), version);
            let _ = replay.apply(&record);
        }
        let _ = record::decode_metadata(bytes);
    }
    let _ = segment::find_later_records(bytes, 0, 0, 0);
}
