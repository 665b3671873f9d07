//! Reads the entries after a checkpoint from a damaged log, and changes nothing.
//!
//! The reader steps over each *gap*: damaged records, or missing segments. The indexes of later
//! entries show whether the gap had a needed entry. A gap may also hide that a new leader has
//! replaced uncommitted entries. That is ruled out if the term is the same on both sides of the gap.

use std::path::{Path, PathBuf};

use raft::eraftpb::Entry;

use super::WalError;
use super::reader::segments_in;
use super::record::{
    self, ALIGN, EntryBatch, FORMAT_VERSION, HEADER_BYTES, Identity, Kind, NoRecord, Record,
};
use super::segment::PAGE_BYTES;
use crate::disk::Disk;
use crate::{EntryId, LogIndex, Term};

/// The readable entries of a log.
#[derive(Debug, Default)]
pub struct SalvagedLog {
    /// The entries that follow the checkpoint, up to the first that is damaged or missing.
    pub entries: Vec<Entry>,
    /// Another leader may have replaced the entries from this index on.
    pub doubtful_from: Option<LogIndex>,
    /// Why later entries are lost, or may be. `None` if `entries` reaches the end of the log.
    pub loss: Option<LogLoss>,
}

/// What is known about the entries after the readable entries.
#[derive(Debug, thiserror::Error)]
pub enum LogLoss {
    /// Later entries were written.
    #[error(
        "log entry {first} is damaged or missing, and the log went on at least to entry {last}"
    )]
    Entries {
        /// The first unreadable entry.
        first: LogIndex,
        /// The last entry that is known to have existed.
        last: LogIndex,
    },
    /// Later entries may have been written.
    #[error("the log has a torn or damaged tail in {0}")]
    Tail(PathBuf),
    /// The end of the log is missing.
    #[error("{0} has no log of this member that reaches the checkpoint; check --wal-dir")]
    Missing(PathBuf),
}

/// Reads what is left of the log of the member `identity`, after its `checkpoint`.
///
/// # Errors
/// When the directory or a segment exists, but cannot be opened. Also when segments of two
/// histories are mixed.
pub fn salvage_on(
    disk: &dyn Disk,
    dir: &Path,
    identity: Identity,
    checkpoint: EntryId,
) -> Result<SalvagedLog, WalError> {
    let segments = match segments_in(disk, dir) {
        Err(WalError::NotFound(_)) => Vec::new(),
        listed => listed?,
    };
    let mut reader = GapReader {
        identity,
        checkpoint,
        log: SalvagedLog::default(),
        version: FORMAT_VERSION,
        chain: 0,
        last_index: LogIndex::ZERO,
        term: checkpoint.term,
        commit: LogIndex::ZERO,
        commit_at_gap: None,
    };
    for (sequence, path) in &segments {
        let bytes = read_pages(disk, path).map_err(|e| WalError::io("reading", path, e))?;
        reader.read(path, *sequence, &bytes)?;
    }
    reader.close_gap(reader.term);
    let first = reader.next_index();
    if reader.last_index >= first {
        reader.log.loss = Some(LogLoss::Entries { first, last: reader.last_index });
    } else if reader.last_index < checkpoint.index && reader.log.loss.is_none() {
        reader.log.loss = Some(LogLoss::Missing(dir.to_owned()));
    }
    Ok(reader.log)
}

/// Stands for the bytes that the disk cannot read. Zeros would look like the end of the log.
const UNREADABLE: u8 = 0xff;

fn read_pages(disk: &dyn Disk, path: &Path) -> std::io::Result<Vec<u8>> {
    let file = disk.open_to_read(path)?;
    let mut bytes = vec![0; file.len()? as usize];
    for (number, page) in (0..).zip(bytes.chunks_mut(PAGE_BYTES as usize)) {
        if file.read_at(page, number * PAGE_BYTES).is_err() {
            page.fill(UNREADABLE);
        }
    }
    Ok(bytes)
}

struct GapReader {
    identity: Identity,
    checkpoint: EntryId,
    /// Its `loss` is set by a gap, and cleared by the next record that tells the log's last index.
    log: SalvagedLog,
    /// The format version in the last readable metadata.
    version: u32,
    chain: u32,
    last_index: LogIndex,
    /// The term in the last readable hard state.
    term: Term,
    commit: LogIndex,
    /// The commit index at the start of the current gap. `None` once entries have followed the gap.
    commit_at_gap: Option<LogIndex>,
}

impl GapReader {
    fn read(&mut self, path: &Path, sequence: u64, bytes: &[u8]) -> Result<(), WalError> {
        let previous_chain = std::mem::take(&mut self.chain);
        let head = record::read_at(bytes, sequence, 0, 0).ok();
        let metadata = head.and_then(|head| record::decode_metadata(head.payload).ok());
        if metadata.as_ref().is_none_or(|metadata| metadata.previous_chain != previous_chain) {
            self.note_gap(path);
        }
        if let Some(metadata) = &metadata {
            let owner = Identity { cluster_id: metadata.cluster_id, member_id: metadata.member_id };
            if owner != self.identity {
                self.log.loss = Some(LogLoss::Missing(path.to_owned()));
                return Ok(());
            }
            if metadata.first_index <= self.commit {
                return Err(WalError::TwoHistories(path.to_owned()));
            }
            self.version = metadata.version;
            self.discard_from(metadata.first_index);
            self.set_last_index(LogIndex::new(metadata.first_index.get().saturating_sub(1)));
        }
        let end = self.read_records(path, sequence, bytes);
        let is_end_readable = match bytes.get(end..end + HEADER_BYTES) {
            Some(header) => !header.starts_with(&[UNREADABLE; ALIGN]),
            None => metadata.is_some_and(|metadata| bytes.len() as u64 >= metadata.segment_bytes),
        };
        if !is_end_readable {
            self.note_gap(path);
        }
        Ok(())
    }

    /// Returns the offset after the last valid record.
    fn read_records(&mut self, path: &Path, sequence: u64, bytes: &[u8]) -> usize {
        let mut epoch = 0;
        let mut end = 0;
        let mut offset = 0;
        while offset < bytes.len() {
            match record::read_at(bytes, sequence, epoch, offset as u64) {
                Ok(record) => {
                    if offset != end {
                        self.note_gap(path);
                    }
                    if self.apply(&record).is_err() {
                        self.note_gap(path);
                    }
                    self.chain = record::extend_chain(self.chain, record.crc);
                    epoch = record.epoch;
                    end = record.next as usize;
                    offset = end;
                }
                Err(NoRecord::BrokenPayload { length }) => {
                    self.note_gap(path);
                    offset += HEADER_BYTES + record::align(length);
                }
                Err(NoRecord::BrokenHeader) if offset == end => {
                    self.note_gap(path);
                    offset += ALIGN;
                }
                Err(_) => offset += ALIGN,
            }
        }
        if record::is_damaged_header(bytes, sequence, epoch, end as u64) {
            self.note_gap(path);
        }
        end
    }

    fn apply(&mut self, record: &Record<'_>) -> Result<(), String> {
        match record.kind.ok_or("unknown kind of record")? {
            Kind::Metadata => {}
            Kind::Entries => {
                let after_index = self.checkpoint.index;
                self.add(record::decode_entries(record.payload, self.version, after_index)?);
            }
            Kind::HardState => {
                let state = record::decode_hard_state(record.payload)?;
                self.term = Term::new(state.term);
                let commit = LogIndex::new(state.commit);
                self.commit = self.commit.max(commit);
                self.last_index = self.last_index.max(commit);
            }
            Kind::Snapshot => {
                let marker = record::decode_snapshot(record.payload)?;
                self.discard_from(self.commit_at_gap.unwrap_or(self.commit).saturating_add(1));
                self.set_last_index(marker.index);
            }
        }
        Ok(())
    }

    fn add(&mut self, batch: EntryBatch) {
        self.discard_from(batch.first);
        self.set_last_index(batch.last);
        let Some(first) = batch.entries.first() else { return };
        self.close_gap(Term::new(first.term));
        // Entries with a term below the checkpoint's term were replaced.
        if first.index == self.next_index().get() && first.term >= self.checkpoint.term.get() {
            self.log.entries.extend(batch.entries);
        }
    }

    /// Marks the uncommitted entries before a gap as doubtful if the log continues in another term.
    fn close_gap(&mut self, term: Term) {
        if let Some(commit) = self.commit_at_gap.take()
            && let Some(last) = self.log.entries.last()
            && last.index > commit.get()
            && last.term != term.get()
        {
            self.log.doubtful_from.get_or_insert(commit.max(self.checkpoint.index) + 1);
        }
    }

    fn next_index(&self) -> LogIndex {
        self.checkpoint.index + self.log.entries.len() as u64 + 1
    }

    fn discard_from(&mut self, index: LogIndex) {
        let kept = self.log.entries.partition_point(|entry| entry.index < index.get());
        self.log.entries.truncate(kept);
        self.log.doubtful_from.take_if(|from| *from >= index);
    }

    fn set_last_index(&mut self, index: LogIndex) {
        self.last_index = index;
        self.log.loss = None;
    }

    fn note_gap(&mut self, path: &Path) {
        self.commit_at_gap.get_or_insert(self.commit);
        self.log.loss = Some(LogLoss::Tail(path.to_owned()));
    }
}
