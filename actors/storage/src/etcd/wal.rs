//! etcd's write-ahead log.
//!
//! A file `<sequence>-<index of its first entry>.wal` is a sequence of records. Each record is
//! preceded by its length (8 bytes, little-endian; the top byte has the number of bytes that pad
//! the record to a multiple of 8). The rest of the file is zeros. One CRC-32C continues across all
//! records and files. An entry replaces all earlier entries with the same or a higher index.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};

use super::error::EtcdError;
use crate::wal::Identity;
use crate::{ClusterId, EntryId, LogIndex, MemberId, Term};

/// Kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// Disks write whole sectors. In a torn write, some sectors are still zeros.
const SECTOR_BYTES: usize = 512;

// etcd encodes fields even if their value is 0, and some versions depend on that. So all fields are
// optional here.

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, optional, tag = "1")]
    kind: Option<i64>,
    #[prost(uint32, optional, tag = "2")]
    crc: Option<u32>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    data: Option<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct MetadataRecord {
    #[prost(uint64, optional, tag = "1")]
    member_id: Option<u64>,
    #[prost(uint64, optional, tag = "2")]
    cluster_id: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct EntryRecord {
    #[prost(int32, optional, tag = "1")]
    entry_type: Option<i32>,
    #[prost(uint64, optional, tag = "2")]
    term: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    index: Option<u64>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    data: Option<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct HardStateRecord {
    #[prost(uint64, optional, tag = "1")]
    term: Option<u64>,
    #[prost(uint64, optional, tag = "2")]
    vote: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    commit: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct SnapshotRecord {
    #[prost(uint64, optional, tag = "1")]
    index: Option<u64>,
    #[prost(uint64, optional, tag = "2")]
    term: Option<u64>,
    #[prost(message, optional, tag = "3")]
    conf_state: Option<ConfState>,
}

/// What a log contains.
#[derive(Debug, Default)]
pub(super) struct EtcdLog {
    pub(super) member_id: MemberId,
    pub(super) cluster_id: ClusterId,
    pub(super) hard_state: HardState,
    /// Entries before this index are not kept.
    first_needed: LogIndex,
    /// Entries without a gap.
    pub(super) entries: Vec<Entry>,
    /// Index and term of each snapshot that the log mentions.
    pub(super) snapshots: Vec<EntryId>,
}

impl EtcdLog {
    /// The term of an entry.
    pub(super) fn term(&self, index: LogIndex) -> Option<Term> {
        let entry = self.entries.iter().find(|entry| entry.index == index.get())?;
        Some(Term::new(entry.term))
    }

    pub(super) fn take(&mut self, kind: i64, data: Bytes) -> Result<(), String> {
        let failed = |error: prost::DecodeError| error.to_string();
        match kind {
            METADATA => {
                let metadata = MetadataRecord::decode(data).map_err(failed)?;
                self.member_id = MemberId::new(metadata.member_id());
                self.cluster_id = ClusterId::new(metadata.cluster_id());
            }
            ENTRY => self.take_entry(EntryRecord::decode(data).map_err(failed)?)?,
            HARD_STATE => {
                let state = HardStateRecord::decode(data).map_err(failed)?;
                self.hard_state =
                    HardState { term: state.term(), vote: state.vote(), commit: state.commit() };
            }
            SNAPSHOT => {
                let snapshot = SnapshotRecord::decode(data).map_err(failed)?;
                self.snapshots.push(EntryId {
                    index: LogIndex::new(snapshot.index()),
                    term: Term::new(snapshot.term()),
                });
            }
            kind => return Err(format!("a record has the unknown kind {kind}")),
        }
        Ok(())
    }

    fn take_entry(&mut self, record: EntryRecord) -> Result<(), String> {
        let entry_type = record.entry_type();
        let index = record.index();
        let term = record.term();
        if entry_type != EntryType::EntryNormal as i32
            && entry_type != EntryType::EntryConfChange as i32
        {
            return Err(format!(
                "entry {index} has the kind {entry_type}, which castd does not know"
            ));
        }
        let next = self.entries.last().map_or(index, |entry| entry.index.saturating_add(1));
        if index > next || index <= self.first_needed.get() {
            // A snapshot has replaced the earlier entries.
            self.entries.clear();
        } else {
            let kept = self.entries.len().saturating_sub((next - index) as usize);
            self.entries.truncate(kept);
        }
        let data = record.data.unwrap_or_default();
        self.entries.push(Entry { entry_type, term, index, data, ..Entry::default() });
        Ok(())
    }
}

/// A file of the log. Files sort by their sequence.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogFile {
    sequence: u64,
    /// The index of the file's first entry.
    first_index: LogIndex,
    pub(super) path: PathBuf,
}

/// The log's files, in order.
pub(super) fn files(dir: &Path) -> Result<Vec<LogFile>, EtcdError> {
    let mut files = Vec::new();
    for file in fs::read_dir(dir).map_err(EtcdError::io("read", dir))? {
        let path = file.map_err(EtcdError::io("read", dir))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let numbers = name.strip_suffix(".wal").and_then(|name| name.split_once('-'));
        if let Some((sequence, index)) = numbers
            && let Ok(sequence) = u64::from_str_radix(sequence, 16)
            && let Ok(index) = u64::from_str_radix(index, 16)
        {
            files.push(LogFile { sequence, first_index: LogIndex::new(index), path });
        }
    }
    files.sort_unstable();
    Ok(files)
}

/// Reads the log, beginning with the file that has the entry at `from`.
///
/// # Errors
/// When a file is missing or damaged. A torn write at the end is not an error, because that write
/// was never acknowledged.
pub(super) fn read_log(dir: &Path, from: LogIndex) -> Result<EtcdLog, EtcdError> {
    let files = files(dir)?;
    let Some(first) = files.iter().rposition(|file| file.first_index <= from) else {
        return Err(EtcdError::invalid(dir, format!("the log with entry {from} is missing")));
    };
    for pair in files[first..].windows(2) {
        if pair[1].sequence - pair[0].sequence != 1 {
            return Err(EtcdError::invalid(&pair[1].path, "the file before it is missing"));
        }
    }
    let mut log = EtcdLog { first_needed: from, ..EtcdLog::default() };
    let mut crc = None;
    for (number, LogFile { path, .. }) in files.iter().enumerate().skip(first) {
        let is_last = number + 1 == files.len();
        let file = map_file(path).map_err(EtcdError::io("read", path))?;
        // etcd gives a file its name only after it has written the ids into it.
        log.member_id = MemberId::NONE;
        read_file(path, &file, is_last, &mut crc, &mut log)?;
        if log.member_id == MemberId::NONE {
            return Err(EtcdError::invalid(path, "it is empty or cut short"));
        }
    }
    Ok(log)
}

/// Maps a file into memory, so that the kernel can evict its pages. A file has 64 MB or more, and
/// the decoded entries point into it.
fn map_file(path: &Path) -> io::Result<Bytes> {
    // SAFETY: only etcd changes its log, and etcd is not running.
    unsafe { memmap2::Mmap::map(&File::open(path)?) }.map(Bytes::from_owner)
}

pub(super) fn read_file(
    path: &Path,
    file: &Bytes,
    is_last: bool,
    crc: &mut Option<u32>,
    log: &mut EtcdLog,
) -> Result<(), EtcdError> {
    let mut at = 0;
    loop {
        let record = match frame_at(file, at) {
            Frame::End => break,
            Frame::BeyondFile => None,
            Frame::Record { bytes, next } => decode_record(bytes, crc).map(|record| (record, next)),
        };
        let Some((record, next)) = record else {
            if is_last && is_torn(file, at) {
                tracing::warn!(
                    path = %path.display(), offset = at,
                    "ignoring a torn write at the end of the log; it was never acknowledged"
                );
                return Ok(());
            }
            return Err(EtcdError::invalid(path, format!("it is damaged at offset {at}")));
        };
        if record.kind() != CRC {
            log.take(record.kind(), record.data.unwrap_or_default())
                .map_err(|reason| EtcdError::invalid(path, format!("offset {at}: {reason}")))?;
        }
        at = next;
    }
    if has_records_after(file, at, is_across_sync) {
        return Err(EtcdError::invalid(
            path,
            format!("it has zeros at offset {at}, and records after them"),
        ));
    }
    Ok(())
}

/// Decodes a record, and continues the checksum `crc` with it. Returns `None` if the record is
/// invalid, or its checksum does not follow from `crc`.
fn decode_record(bytes: Bytes, crc: &mut Option<u32>) -> Option<Record> {
    let record = Record::decode(bytes).ok()?;
    let expected = match (record.kind(), *crc) {
        // In the first file that is read, the checksum of the earlier files is unknown.
        (CRC, None) => record.crc(),
        (CRC, Some(crc)) => crc,
        (_, crc) => {
            let data = record.data.as_deref().unwrap_or_default();
            crc32c::crc32c_append(crc.unwrap_or_default(), data)
        }
    };
    *crc = Some(expected);
    (record.crc() == expected).then_some(record)
}

/// What a file has at an offset.
enum Frame {
    /// The end of the log: a length of 0, or the end of the file.
    End,
    /// A record that goes beyond the end of the file.
    BeyondFile,
    /// An encoded record, and the offset of the next frame.
    Record { bytes: Bytes, next: usize },
}

fn frame_at(file: &Bytes, at: usize) -> Frame {
    let Some(length) = file.get(at..).and_then(|rest| rest.first_chunk()) else {
        return Frame::End;
    };
    let length = u64::from_le_bytes(*length);
    if length == 0 {
        return Frame::End;
    }
    let bytes = (length & ((1 << 56) - 1)) as usize;
    let padding = if length >> 63 == 1 { (length >> 56 & 7) as usize } else { 0 };
    let start = at + 8;
    match start.checked_add(bytes) {
        Some(end) if end + padding <= file.len() => {
            Frame::Record { bytes: file.slice(start..end), next: end + padding }
        }
        _ => Frame::BeyondFile,
    }
}

/// Whether etcd has synced between two consecutive records of these kinds. etcd writes entries,
/// then the hard state, and syncs both.
fn is_across_sync(first_kind: i64, second_kind: i64) -> bool {
    first_kind == HARD_STATE && second_kind == ENTRY
}

/// Whether the record at an offset is torn: one of its sectors is all zeros, or the file ends
/// within the record. The record is not torn if records follow that were written after its sync.
fn is_torn(file: &Bytes, at: usize) -> bool {
    let Frame::Record { next: end, .. } = frame_at(file, at) else {
        // A damaged length also makes the record seem to exceed the file.
        return !has_records_after(file, at, |_, _| true);
    };
    has_zero_sector(file, at + 8, end) && !has_records_after(file, at, is_across_sync)
}

/// Whether any sector is all zeros within the range from `from` to `end`.
fn has_zero_sector(file: &[u8], mut from: usize, end: usize) -> bool {
    while from < end {
        let next = ((from / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
        if file[from..next].iter().all(|byte| *byte == 0) {
            return true;
        }
        from = next;
    }
    false
}

/// Whether two consecutive records exist after an offset whose kinds satisfy `expected`. Their
/// checksums show that the records are consecutive.
fn has_records_after(file: &Bytes, at: usize, expected: impl Fn(i64, i64) -> bool) -> bool {
    // Most of the last file is zeros.
    let last_sector = file.chunks(SECTOR_BYTES).rposition(|sector| sector != [0; SECTOR_BYTES]);
    let end = last_sector.map_or(0, |last| (last + 1) * SECTOR_BYTES);
    for offset in (at + 8..end).step_by(8) {
        if let Frame::Record { bytes, next } = frame_at(file, offset)
            && let Ok(first) = Record::decode(bytes)
            && let Frame::Record { bytes, .. } = frame_at(file, next)
            && let Some(second) = decode_record(bytes, &mut Some(first.crc()))
            && expected(first.kind(), second.kind())
        {
            return true;
        }
    }
    false
}

/// Writes a log that begins after the entry `snapshot`, and syncs it.
pub(super) fn write_log(
    dir: &Path,
    identity: Identity,
    snapshot: EntryId,
    conf_state: ConfState,
    hard_state: &HardState,
    entries: &[Entry],
) -> Result<(), EtcdError> {
    let path = dir.join(format!("{:016x}-{:016x}.wal", 0, 0));
    let mut log = LogWriter { data: Vec::new(), crc: 0 };
    log.push(CRC, None::<&SnapshotRecord>);
    let member_id = Some(identity.member_id.get());
    let cluster_id = Some(identity.cluster_id.get());
    log.push(METADATA, Some(&MetadataRecord { member_id, cluster_id }));
    log.push(SNAPSHOT, Some(&SnapshotRecord { index: Some(0), term: Some(0), conf_state: None }));
    let record = SnapshotRecord {
        index: Some(snapshot.index.get()),
        term: Some(snapshot.term.get()),
        conf_state: Some(conf_state),
    };
    log.push(SNAPSHOT, Some(&record));
    for entry in entries {
        let record = EntryRecord {
            entry_type: Some(entry.entry_type),
            term: Some(entry.term),
            index: Some(entry.index),
            data: Some(entry.data.clone()),
        };
        log.push(ENTRY, Some(&record));
    }
    let HardState { term, vote, commit } = *hard_state;
    let record = HardStateRecord { term: Some(term), vote: Some(vote), commit: Some(commit) };
    log.push(HARD_STATE, Some(&record));
    let mut file = File::create_new(&path).map_err(EtcdError::io("create", &path))?;
    file.write_all(&log.data).map_err(EtcdError::io("write", &path))?;
    file.sync_all().map_err(EtcdError::io("sync", &path))
}

struct LogWriter {
    data: Vec<u8>,
    crc: u32,
}

impl LogWriter {
    fn push<M: Message>(&mut self, kind: i64, message: Option<&M>) {
        let data = message.map(|message| Bytes::from(message.encode_to_vec()));
        self.crc = crc32c::crc32c_append(self.crc, data.as_deref().unwrap_or_default());
        let record = Record { kind: Some(kind), crc: Some(self.crc), data }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let marker = if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        self.data.extend_from_slice(&(record.len() as u64 | marker).to_le_bytes());
        self.data.extend_from_slice(&record);
        self.data.resize(self.data.len() + padding, 0);
    }
}
