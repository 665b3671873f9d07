//! etcd's write-ahead log.
//!
//! Each file is named `<sequence>-<index of its first entry>.wal`, and holds records followed by
//! zeros. Each record is padded to a multiple of 8 bytes, and is preceded by an 8-byte
//! little-endian length field. The field's top byte holds the number of padding bytes.
//!
//! A record's checksum is a running CRC-32C over the data of all records so far, across files. An
//! entry replaces all earlier entries with the same or a higher index.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState};

use super::error::EtcdError;
use crate::wal::Identity;
use crate::{ClusterId, EntryId, LogIndex, MemberId, Term};

// The values of a WAL record's field `kind`.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// Size of a disk sector, the unit that a disk writes atomically. A power loss can *tear* a larger
/// write: some of its sectors are written, and others still hold zeros.
const SECTOR_BYTES: usize = 512;

/// Size of the length field that precedes each record.
const LENGTH_FIELD_BYTES: usize = 8;
/// Each record is padded to a multiple of this size.
const RECORD_ALIGN_BYTES: usize = 8;

// etcd encodes fields even if their value is 0, and some versions depend on that. prost encodes a 0
// only in an optional field, so all fields are optional here.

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

/// The content of etcd's WAL.
#[derive(Debug, Default)]
pub(super) struct EtcdLog {
    pub(super) member_id: MemberId,
    pub(super) cluster_id: ClusterId,
    pub(super) hard_state: HardState,
    /// Entries before this index are not needed, and are dropped while the WAL is read.
    first_needed: LogIndex,
    /// Log entries with consecutive indexes.
    pub(super) entries: Vec<Entry>,
    /// Index and term of each snapshot record in the WAL.
    pub(super) snapshots: Vec<EntryId>,
}

impl EtcdLog {
    /// The term of the entry at `index`; `None` if the log does not have that entry.
    pub(super) fn term(&self, index: LogIndex) -> Option<Term> {
        let entry = self.entries.iter().find(|entry| entry.index == index.get())?;
        Some(Term::new(entry.term))
    }

    /// Decodes the `data` of the next WAL record, and updates the log with it.
    pub(super) fn take(&mut self, kind: i64, data: Bytes) -> Result<(), String> {
        let failed = |error: prost::DecodeError| error.to_string();
        match kind {
            METADATA => {
                let metadata = MetadataRecord::decode(data).map_err(failed)?;
                self.member_id = MemberId::new(metadata.member_id());
                self.cluster_id = ClusterId::new(metadata.cluster_id());
            }
            ENTRY => self.append_entry(EntryRecord::decode(data).map_err(failed)?)?,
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

    /// Appends an entry, after removing the entries that it replaces.
    fn append_entry(&mut self, record: EntryRecord) -> Result<(), String> {
        let entry_type = record.entry_type();
        let index = record.index();
        let term = record.term();
        let is_known_type = entry_type == EntryType::EntryNormal as i32
            || entry_type == EntryType::EntryConfChange as i32;
        if !is_known_type {
            return Err(format!(
                "entry {index} has the kind {entry_type}, which castd does not know"
            ));
        }
        let next_index = self.entries.last().map_or(index, |entry| entry.index.saturating_add(1));
        let has_gap = index > next_index;
        if has_gap || index <= self.first_needed.get() {
            // Either there is a gap before this entry, or the earlier entries are not needed. In
            // both cases a snapshot covers the earlier entries.
            self.entries.clear();
        } else {
            let replaced = (next_index - index) as usize;
            let kept = self.entries.len().saturating_sub(replaced);
            self.entries.truncate(kept);
        }
        let data = record.data.unwrap_or_default();
        self.entries.push(Entry { entry_type, term, index, data, ..Entry::default() });
        Ok(())
    }
}

/// A file of the log. Files sort by their sequence number.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogFile {
    sequence: u64,
    /// The index of the file's first entry.
    first_index: LogIndex,
    pub(super) path: PathBuf,
}

impl LogFile {
    /// The ids at the head of the file. A file that etcd has repaired from its first byte has no
    /// head, and only continues the file before it.
    pub(super) fn identity(&self) -> Result<Option<Identity>, EtcdError> {
        let mut head = Vec::new();
        File::open(&self.path)
            .and_then(|file| file.take(4096).read_to_end(&mut head))
            .map_err(EtcdError::io("read", &self.path))?;
        let mut log = EtcdLog::default();
        // `head` may end in the middle of a later record, which causes an error that does not
        // matter here.
        let is_last = false;
        let _ = read_file(&self.path, &head.into(), is_last, &mut None, &mut log);
        let EtcdLog { cluster_id, member_id, .. } = log;
        Ok((member_id != MemberId::NONE).then_some(Identity { cluster_id, member_id }))
    }
}

/// Lists the WAL files in `dir`, the oldest first. Their names are `<sequence>-<index>.wal`, with
/// both numbers in hexadecimal.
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
    let Some(mut first) = files.iter().rposition(|file| file.first_index <= from) else {
        return Err(EtcdError::invalid(dir, format!("the log with entry {from} is missing")));
    };
    while first > 0 && files[first].identity()?.is_none() {
        first -= 1;
    }
    for adjacent in files[first..].windows(2) {
        let previous = &adjacent[0];
        let file = &adjacent[1];
        if file.sequence - previous.sequence != 1 {
            return Err(EtcdError::invalid(&file.path, "the file before it is missing"));
        }
    }
    let mut log = EtcdLog { first_needed: from, ..EtcdLog::default() };
    let mut crc = None;
    for (number, LogFile { path, .. }) in files.iter().enumerate().skip(first) {
        let is_last = number + 1 == files.len();
        let file = map_file(path).map_err(EtcdError::io("read", path))?;
        let crc_before = crc;
        read_file(path, &file, is_last, &mut crc, &mut log)?;
        // etcd renames a file to `*.wal` only after it has written records into it.
        if log.member_id == MemberId::NONE || crc == crc_before {
            return Err(EtcdError::invalid(path, "it is empty or cut short"));
        }
    }
    Ok(log)
}

/// Maps a WAL file into memory, instead of copying it to the heap. The file has 64 MB or more, and
/// the decoded entries keep it alive. With a mapping, the kernel can evict the file's pages.
fn map_file(path: &Path) -> io::Result<Bytes> {
    let file = File::open(path)?;
    // SAFETY: only etcd changes its log, and etcd is not running.
    let mapping = unsafe { memmap2::Mmap::map(&file) }?;
    Ok(Bytes::from_owner(mapping))
}

/// Adds the records of one WAL file to `log`. `crc` is the running checksum, which is `None` before
/// the first file. `is_last` is true for the newest file, the only one that may end in a torn
/// write.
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
    // Zeros normally mark the end of the log. But if synced records follow the zeros, the file is
    // damaged.
    if has_records_after(file, at, has_sync_between) {
        return Err(EtcdError::invalid(
            path,
            format!("it has zeros at offset {at}, and records after them"),
        ));
    }
    Ok(())
}

/// Decodes a record, and updates the running checksum `crc`. Returns `None` if the record is
/// invalid, or if its checksum does not match the running checksum.
fn decode_record(bytes: Bytes, crc: &mut Option<u32>) -> Option<Record> {
    let record = Record::decode(bytes).ok()?;
    let expected = match (record.kind(), *crc) {
        // Each file begins with a `CRC` record, which repeats the checksum of the earlier files. In
        // the first file that is read, there is nothing to compare it with.
        (CRC, None) => record.crc(),
        (CRC, Some(running)) => running,
        (_, running) => {
            let data = record.data.as_deref().unwrap_or_default();
            crc32c::crc32c_append(running.unwrap_or_default(), data)
        }
    };
    *crc = Some(expected);
    (record.crc() == expected).then_some(record)
}

/// The result of reading a length field and its record from a WAL file.
enum Frame {
    /// The end of the log: a length of 0, or the end of the file.
    End,
    /// A record that goes beyond the end of the file.
    BeyondFile,
    /// An encoded record, and the offset of the next frame.
    Record { bytes: Bytes, next: usize },
}

/// Reads the frame whose length field is at offset `at`.
fn frame_at(file: &Bytes, at: usize) -> Frame {
    let Some(field_bytes) = file.get(at..).and_then(|rest| rest.first_chunk()) else {
        return Frame::End;
    };
    let length_field = u64::from_le_bytes(*field_bytes);
    if length_field == 0 {
        return Frame::End;
    }
    // The low 56 bits are the record's length.
    let record_bytes = (length_field & ((1 << 56) - 1)) as usize;
    // If the top byte has its highest bit set, its low three bits are the number of padding bytes.
    let top_byte = length_field >> 56;
    let has_padding = (top_byte & 0x80) != 0;
    let padding = if has_padding { (top_byte & 0b111) as usize } else { 0 };
    let start = at + LENGTH_FIELD_BYTES;
    match start.checked_add(record_bytes) {
        Some(end) if end + padding <= file.len() => {
            Frame::Record { bytes: file.slice(start..end), next: end + padding }
        }
        _ => Frame::BeyondFile,
    }
}

/// Whether etcd must have synced its WAL between two consecutive records of these kinds. etcd
/// writes a batch of entries, then the hard state, and then syncs. So an entry that follows a hard
/// state was written after a sync.
fn has_sync_between(first_kind: i64, second_kind: i64) -> bool {
    first_kind == HARD_STATE && second_kind == ENTRY
}

/// Whether the invalid record at offset `at` is *torn*: only partly written because of a crash.
///
/// A torn record contains a sector of zeros, or the file ends within it. But if later records show
/// that the record was synced, it is not torn: it was written completely, and damaged afterwards.
fn is_torn(file: &Bytes, at: usize) -> bool {
    let Frame::Record { next: end, .. } = frame_at(file, at) else {
        // The record seems to extend beyond the file. If valid records follow, the file was not cut
        // off, and the record's length field is damaged instead.
        return !has_records_after(file, at, |_, _| true);
    };
    let start = at + LENGTH_FIELD_BYTES;
    has_zero_sector(file, start, end) && !has_records_after(file, at, has_sync_between)
}

/// Splits the range `from..end` of `file` at the sector boundaries, and returns whether any of the
/// pieces is all zeros.
fn has_zero_sector(file: &[u8], mut from: usize, end: usize) -> bool {
    while from < end {
        let sector_end = (from / SECTOR_BYTES + 1) * SECTOR_BYTES;
        let piece_end = sector_end.min(end);
        if file[from..piece_end].iter().all(|byte| *byte == 0) {
            return true;
        }
        from = piece_end;
    }
    false
}

/// Searches the file after offset `at` for two consecutive valid records whose kinds satisfy
/// `kinds_match`. Two records count as valid if the checksum of the second continues the checksum
/// of the first.
fn has_records_after(file: &Bytes, at: usize, kinds_match: impl Fn(i64, i64) -> bool) -> bool {
    // Stop at the last sector that has data, because most of the newest WAL file is zeros.
    let last_sector = file.chunks(SECTOR_BYTES).rposition(|sector| sector != [0; SECTOR_BYTES]);
    let end = last_sector.map_or(0, |last| (last + 1) * SECTOR_BYTES);
    // Try every aligned offset, because the length field at `at` cannot be trusted.
    let start = at + LENGTH_FIELD_BYTES;
    for offset in (start..end).step_by(RECORD_ALIGN_BYTES) {
        if let Frame::Record { bytes, next } = frame_at(file, offset)
            && let Ok(first) = Record::decode(bytes)
            && let Frame::Record { bytes, .. } = frame_at(file, next)
            && let Some(second) = decode_record(bytes, &mut Some(first.crc()))
            && kinds_match(first.kind(), second.kind())
        {
            return true;
        }
    }
    false
}

/// Writes and syncs a new WAL in `dir`. `snapshot` is the last entry that the snapshot covers, and
/// `entries` are the entries after it.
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
    // A `CRC` record has no data. `push` needs some message type anyway.
    log.push(CRC, None::<&SnapshotRecord>);
    let member_id = Some(identity.member_id.get());
    let cluster_id = Some(identity.cluster_id.get());
    log.push(METADATA, Some(&MetadataRecord { member_id, cluster_id }));
    // etcd begins every new WAL with an empty snapshot record.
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
    /// Appends a record with its length field and its padding.
    fn push<M: Message>(&mut self, kind: i64, message: Option<&M>) {
        let data = message.map(|message| Bytes::from(message.encode_to_vec()));
        self.crc = crc32c::crc32c_append(self.crc, data.as_deref().unwrap_or_default());
        let record = Record { kind: Some(kind), crc: Some(self.crc), data }.encode_to_vec();
        let padding = record.len().next_multiple_of(RECORD_ALIGN_BYTES) - record.len();
        // If there is padding, the top byte of the length field has its highest bit set, and holds
        // the number of padding bytes.
        let top_byte = if padding == 0 { 0 } else { 0x80 | padding as u64 };
        let length_field: u64 = (top_byte << 56) | record.len() as u64;
        self.data.extend_from_slice(&length_field.to_le_bytes());
        self.data.extend_from_slice(&record);
        self.data.resize(self.data.len() + padding, 0);
    }
}
