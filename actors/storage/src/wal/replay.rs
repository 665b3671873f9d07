//! Replays records to rebuild raft's state: entries, hard state and snapshot marker.

use raft::eraftpb::{Entry, HardState};

use super::record::{self, Kind, Record, SnapshotMarker};

/// The state after the records that were read so far.
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// Entries up to this index are not needed.
    after_index: u64,
    /// The format of the current segment.
    pub(super) version: u32,
    /// The log has every entry from this index on.
    pub(super) first_index: u64,
    /// The last index in the log.
    pub(super) last_index: u64,
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<SnapshotMarker>,
    /// The entries after `after_index`, without a gap.
    pub(super) entries: Vec<Entry>,
    /// Term of the entry at `after_index`.
    pub(super) after_term: Option<u64>,
    /// For each segment, the highest index of its entries that were not replaced.
    pub(super) segment_max: Vec<u64>,
}

impl Replay {
    pub(super) fn new(after_index: u64) -> Self {
        Self { after_index, ..Self::default() }
    }

    /// Starts the next segment. `first_index` is the index of the next entry when the segment
    /// began.
    pub(super) fn begin_segment(&mut self, first_index: u64, version: u32) -> Result<(), String> {
        self.version = version;
        let last = first_index.checked_sub(1).ok_or("the segment begins with index 0")?;
        if self.segment_max.is_empty() {
            self.first_index = first_index;
            self.last_index = last;
        } else if last != self.last_index {
            let expected = self.last_index.saturating_add(1);
            return Err(format!("the segment begins with index {first_index}, not {expected}"));
        }
        self.segment_max.push(0);
        Ok(())
    }

    /// Applies a record that is not metadata.
    pub(super) fn apply(&mut self, record: &Record<'_>) -> Result<(), String> {
        match record.kind {
            Some(Kind::Entries) => self.apply_entries(record.payload),
            Some(Kind::HardState) => self.apply_hard_state(record.payload),
            Some(Kind::Snapshot) => self.apply_snapshot(record.payload),
            Some(Kind::Metadata) => Err("metadata in the middle of a segment".into()),
            None => Err("unknown kind of record".into()),
        }
    }

    fn apply_entries(&mut self, payload: &[u8]) -> Result<(), String> {
        let batch = record::decode_entries(payload, self.version, self.after_index)?;
        let first = batch.first;
        let last = self.last_index;
        if first > last.saturating_add(1) {
            return Err(format!("entry {first} follows entry {last}"));
        }
        if first <= self.hard_state.commit {
            let commit = self.hard_state.commit;
            return Err(format!("entry {first} replaces one below the commit index {commit}"));
        }
        if first <= last {
            self.truncate_after(first - 1);
        }
        self.entries.extend(batch.entries);
        self.after_term = batch.after_term.or(self.after_term);
        self.set_last_index(batch.last);
        Ok(())
    }

    fn apply_hard_state(&mut self, payload: &[u8]) -> Result<(), String> {
        let new = record::decode_hard_state(payload)?;
        if new.commit > self.last_index {
            let last = self.last_index;
            return Err(format!("commit index {}, but the last entry is {last}", new.commit));
        }
        if new.commit < self.hard_state.commit || new.term < self.hard_state.term {
            return Err("the hard state is older than the previous one".into());
        }
        self.hard_state = new;
        Ok(())
    }

    fn apply_snapshot(&mut self, payload: &[u8]) -> Result<(), String> {
        let marker = record::decode_snapshot(payload)?;
        if marker.index < self.hard_state.commit {
            return Err("the snapshot is older than the commit index".into());
        }
        let first_index = marker.index.checked_add(1).ok_or("no entry can follow the snapshot")?;
        self.truncate_after(marker.index);
        self.entries.clear();
        self.first_index = first_index;
        self.after_term = if marker.index == self.after_index { Some(marker.term) } else { None };
        self.set_last_index(marker.index);
        self.snapshot = Some(marker);
        Ok(())
    }

    /// Removes all entries after `index`.
    fn truncate_after(&mut self, index: u64) {
        let keep = self.entries.partition_point(|entry| entry.index <= index);
        self.entries.truncate(keep);
        if self.after_index > index {
            self.after_term = None;
        }
        self.first_index = self.first_index.min(index + 1);
        for max in &mut self.segment_max {
            *max = index.min(*max);
        }
    }

    fn set_last_index(&mut self, index: u64) {
        self.last_index = index;
        if let Some(max) = self.segment_max.last_mut() {
            *max = index;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn snapshot_at_the_highest_index_is_an_error() {
        let payload = b"\xfd\xff\xff\xff\xff\xff\xff\xff\xff\x14\x08\x00\xffxxxx\xf8\xff";
        let error = super::Replay::new(0).apply_snapshot(payload).unwrap_err();
        assert_eq!(error, "no entry can follow the snapshot");
    }
}
