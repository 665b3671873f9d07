//! The in-memory copy of the most recent log entries. raft-rs reads the log from here.

use std::collections::VecDeque;

use castd_storage::{EntryId, LogIndex, Term};
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

/// The raft log in memory: the entries that are not compacted yet. Also holds the initial hard
/// state and configuration for raft. Nothing here is written to disk; the WAL provides durability.
#[derive(Debug, Default)]
pub struct LogStore {
    hard_state: HardState,
    conf_state: ConfState,
    /// Index and term of the last compacted entry.
    base: EntryId,
    entries: VecDeque<Entry>,
    /// Running totals of the entry sizes: `end_bytes[i]` is the size in bytes of the whole log up
    /// to and including `entries[i]`.
    end_bytes: VecDeque<u64>,
    /// Total bytes of the entries that were compacted. The running totals in `end_bytes` continue
    /// from this value.
    base_bytes: u64,
    /// The last applied index. [`Storage::snapshot`] describes a snapshot at this index.
    applied: LogIndex,
    /// The configuration at `applied`.
    applied_conf_state: ConfState,
}

impl LogStore {
    /// A log that continues after the entry `base`.
    pub fn new(
        base: EntryId,
        hard_state: HardState,
        conf_state: ConfState,
        entries: Vec<Entry>,
    ) -> Self {
        let applied_conf_state = conf_state.clone();
        let mut store = Self {
            hard_state,
            conf_state,
            base,
            applied: base.index,
            applied_conf_state,
            ..Self::default()
        };
        store.append(entries);
        store
    }

    /// Appends entries. Existing entries at or after the index of the first new entry are removed,
    /// and are returned newest first.
    pub fn append(&mut self, entries: Vec<Entry>) -> Vec<Entry> {
        let mut overwritten = Vec::new();
        let Some(first) = entries.first() else { return overwritten };
        let first_index = LogIndex::new(first.index);
        // Compacted entries cannot be overwritten.
        let overwrite_from = first_index.max(self.first());
        while self.last() >= overwrite_from {
            let Some(entry) = self.entries.pop_back() else { break };
            self.end_bytes.pop_back();
            overwritten.push(entry);
        }
        assert_eq!(first_index, self.last() + 1, "entries continue the log without a gap");
        let mut total_bytes = self.bytes_up_to(self.last());
        self.end_bytes.reserve(entries.len());
        for entry in &entries {
            total_bytes += entry_bytes(entry);
            self.end_bytes.push_back(total_bytes);
        }
        self.entries.extend(entries);
        overwritten
    }

    /// Replaces the log by a snapshot, whose last index and term are `base`.
    pub fn reset(&mut self, base: EntryId, conf_state: ConfState) {
        self.base = base;
        self.entries.clear();
        self.end_bytes.clear();
        self.applied = base.index;
        self.applied_conf_state = conf_state;
    }

    /// Records that the log is applied up to `index`. `conf_state` is the configuration at `index`,
    /// or `None` if the configuration has not changed.
    pub fn set_applied(&mut self, index: LogIndex, conf_state: Option<ConfState>) {
        self.applied = index;
        if let Some(conf_state) = conf_state {
            self.applied_conf_state = conf_state;
        }
    }

    /// Drops the entries up to `index`.
    pub fn compact(&mut self, index: LogIndex) {
        while let Some(entry) = self.entries.front()
            && entry.index <= index.get()
        {
            self.base = EntryId { index: LogIndex::new(entry.index), term: Term::new(entry.term) };
            self.entries.pop_front();
            self.base_bytes = self.end_bytes.pop_front().unwrap_or(self.base_bytes);
        }
        // Release unused capacity. At startup the whole recovered log is loaded, so the capacity
        // can be far larger than is needed afterwards.
        if self.entries.capacity() / 4 > self.entries.len() {
            self.entries.shrink_to(2 * self.entries.len());
            self.end_bytes.shrink_to(2 * self.end_bytes.len());
        }
    }

    /// Bytes of all entries.
    pub fn bytes(&self) -> u64 {
        self.bytes_between(self.base.index, self.last())
    }

    /// Bytes of the entries after index `after`, up to and including `last`.
    pub fn bytes_between(&self, after: LogIndex, last: LogIndex) -> u64 {
        self.bytes_up_to(last).saturating_sub(self.bytes_up_to(after))
    }

    /// Total bytes of the log up to `index`, compacted entries included.
    fn bytes_up_to(&self, index: LogIndex) -> u64 {
        // The number of entries in memory whose index is at most `index`.
        let count = index.entries_since(self.base.index).min(self.entries.len() as u64);
        if count == 0 {
            return self.base_bytes;
        }
        self.end_bytes.get(count as usize - 1).copied().unwrap_or(self.base_bytes)
    }

    /// Index of the first entry.
    pub fn first(&self) -> LogIndex {
        self.base.index + 1
    }

    /// Index of the last entry, or of the last compacted entry if the log is empty.
    pub fn last(&self) -> LogIndex {
        self.base.index + self.entries.len() as u64
    }

    /// Converts a log index to a position in `entries`. The position may be beyond the last entry.
    fn position(&self, index: LogIndex) -> Result<usize> {
        if index <= self.base.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        usize::try_from(index.entries_since(self.first()))
            .map_err(|_| Error::Store(StorageError::Unavailable))
    }
}

/// The approximate memory that an entry uses.
fn entry_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + size_of::<Entry>()) as u64
}

impl Storage for LogStore {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state, conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        let start = self.position(LogIndex::new(low))?;
        let end = self.position(LogIndex::new(high))?;
        assert!(end <= self.entries.len(), "raft asks for entries up to the last one only");
        let limit = max_size.into().unwrap_or(u64::MAX);
        let mut size = 0;
        let mut entries = Vec::new();
        for entry in self.entries.range(start..end) {
            size += entry_bytes(entry);
            // The first entry is returned even if it exceeds the limit.
            if size > limit && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        let index = LogIndex::new(index);
        if index == self.base.index {
            return Ok(self.base.term.get());
        }
        let entry = self.entries.get(self.position(index)?);
        entry.map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first().get())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last().get())
    }

    /// Returns a snapshot at the last applied index. The snapshot has only metadata; PeerTransport
    /// adds the state machine's data when it sends the snapshot.
    fn snapshot(&self, request_index: u64, _to: u64) -> Result<Snapshot> {
        let index = self.applied.get();
        if index == 0 || index < request_index {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = self.term(index)?;
        metadata.set_conf_state(self.applied_conf_state.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 10].into(), ..Entry::default() }
    }

    fn entry_id(index: u64, term: u64) -> EntryId {
        EntryId { index: LogIndex::new(index), term: Term::new(term) }
    }

    fn store() -> LogStore {
        let entries = (5..=9).map(|index| entry(index, 2)).collect();
        LogStore::new(entry_id(4, 1), HardState::default(), ConfState::default(), entries)
    }

    fn indexes(entries: &[Entry]) -> Vec<(u64, u64)> {
        entries.iter().map(|entry| (entry.index, entry.term)).collect()
    }

    #[test]
    fn storage_returns_entries_and_terms_that_are_not_compacted() {
        let store = store();
        assert_eq!((store.first_index(), store.last_index()), (Ok(5), Ok(9)));
        assert_eq!((store.term(4), store.term(9)), (Ok(1), Ok(2)));
        assert_eq!(store.term(3), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(store.term(10), Err(Error::Store(StorageError::Unavailable)));
        let entries = store.entries(6, 9, None, GetEntriesContext::empty(false)).unwrap();
        assert_eq!(indexes(&entries), [(6, 2), (7, 2), (8, 2)]);
        let one = store.entries(6, 9, 1, GetEntriesContext::empty(false)).unwrap();
        assert_eq!(one.len(), 1, "one entry is returned however large it is");
    }

    #[test]
    fn append_overwrites_entries_of_an_old_leader() {
        let mut store = store();
        let overwritten = store.append(vec![entry(7, 3), entry(8, 3)]);
        assert_eq!(indexes(&overwritten), [(9, 2), (8, 2), (7, 2)]);
        assert_eq!(store.last_index(), Ok(8));
        assert_eq!((store.term(6), store.term(7)), (Ok(2), Ok(3)));
    }

    #[test]
    fn snapshot_covers_the_last_applied_entry() {
        let mut store = store();
        let voters = ConfState::from((vec![1, 2], vec![3]));
        store.set_applied(LogIndex::new(7), Some(voters.clone()));
        let metadata = store.snapshot(0, 2).unwrap().take_metadata();
        assert_eq!((metadata.index, metadata.term), (7, 2));
        assert_eq!(metadata.get_conf_state(), &voters);
        assert!(store.snapshot(8, 2).is_err(), "no newer entry is applied");

        store.reset(entry_id(20, 5), voters);
        assert_eq!(
            (store.first_index(), store.last_index(), store.term(20)),
            (Ok(21), Ok(20), Ok(5))
        );
        assert_eq!(store.snapshot(0, 2).unwrap().get_metadata().index, 20);
    }

    #[test]
    fn compaction_frees_memory_of_replayed_log() {
        let entries = (1..=10_000).map(|index| entry(index, 1)).collect();
        let mut store =
            LogStore::new(EntryId::default(), HardState::default(), ConfState::default(), entries);
        store.compact(LogIndex::new(9900));
        assert!(store.entries.capacity() <= 400, "{}", store.entries.capacity());
        assert!(store.end_bytes.capacity() <= 400, "{}", store.end_bytes.capacity());
    }

    #[test]
    fn compaction_keeps_term_of_last_compacted_entry() {
        let mut store = store();
        store.compact(LogIndex::new(7));
        assert_eq!((store.first_index(), store.term(7), store.entries.len()), (Ok(8), Ok(2), 2));
        store.compact(LogIndex::new(100));
        assert_eq!((store.first_index(), store.last_index(), store.bytes()), (Ok(10), Ok(9), 0));
        store.append(vec![entry(10, 4)]);
        assert_eq!(store.term(10), Ok(4));
    }
}
