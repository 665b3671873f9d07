//! Replays records to rebuild raft's state: entries, hard state and snapshot marker.

use raft::eraftpb::{Entry, HardState};

use super::record::{self, Kind, Record, SnapshotMarker};
use crate::{LogIndex, Term};

/// The state after the records that were read so far.
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// The last index in the checkpoint.
    after_index: LogIndex,
    /// Entries up to this index are not kept in `entries`. It is at most `after_index`.
    skipped_index: LogIndex,
    /// The format version of the segment that is being read.
    pub(super) version: u32,
    /// The index from which the log is complete: no later entry is missing.
    pub(super) first_index: LogIndex,
    /// The last index in the log.
    pub(super) last_index: LogIndex,
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<SnapshotMarker>,
    /// The entries after `skipped_index`, without a gap.
    pub(super) entries: Vec<Entry>,
    /// Term of the entry at `after_index`.
    pub(super) after_term: Option<Term>,
    /// The highest entry index of each segment read so far, not counting entries that later records
    /// have replaced.
    pub(super) segment_max: Vec<LogIndex>,
}

impl Replay {
    /// Also keeps the last `covered_max` entries up to `after_index`.
    pub(super) fn new(after_index: LogIndex, covered_max: u64) -> Self {
        let skipped_index = after_index.saturating_sub(covered_max);
        Self { after_index, skipped_index, ..Self::default() }
    }

    /// An empty replay that keeps the same entries.
    pub(super) fn restarted(&self) -> Self {
        Self { after_index: self.after_index, skipped_index: self.skipped_index, ..Self::default() }
    }

    /// Begins to replay the next segment. `first_index` comes from the segment's metadata. It is
    /// the index that the next entry would have had when the segment was created.
    pub(super) fn begin_segment(
        &mut self,
        first_index: LogIndex,
        version: u32,
    ) -> Result<(), String> {
        self.version = version;
        if first_index == LogIndex::ZERO {
            return Err("the segment begins with index 0".into());
        }
        let last = first_index - 1;
        let is_first_segment = self.segment_max.is_empty();
        if is_first_segment {
            self.first_index = first_index;
            self.last_index = last;
        } else if last != self.last_index {
            let expected = self.last_index.saturating_add(1);
            return Err(format!("the segment begins with index {first_index}, not {expected}"));
        }
        // The new segment has no entries yet.
        self.segment_max.push(LogIndex::ZERO);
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

    /// Replays an entries record. Its entries may replace uncommitted entries at the end of the
    /// log.
    fn apply_entries(&mut self, payload: &[u8]) -> Result<(), String> {
        let batch = record::decode_entries(payload, self.version, self.skipped_index)?;
        let first = batch.first;
        let last = self.last_index;
        if first > last.saturating_add(1) {
            return Err(format!("entry {first} follows entry {last}"));
        }
        let commit = LogIndex::new(self.hard_state.commit);
        if first <= commit {
            return Err(format!("entry {first} replaces one below the commit index {commit}"));
        }
        if first <= last {
            self.truncate_after(first - 1);
        }
        if (first..=batch.last).contains(&self.after_index) {
            let kept = batch.entries.iter().find(|entry| entry.index == self.after_index.get());
            self.after_term = kept.map(|entry| Term::new(entry.term)).or(batch.after_term);
        }
        self.entries.extend(batch.entries);
        self.set_last_index(batch.last);
        Ok(())
    }

    fn apply_hard_state(&mut self, payload: &[u8]) -> Result<(), String> {
        let new = record::decode_hard_state(payload)?;
        if LogIndex::new(new.commit) > self.last_index {
            let last = self.last_index;
            return Err(format!("commit index {}, but the last entry is {last}", new.commit));
        }
        if new.commit < self.hard_state.commit || new.term < self.hard_state.term {
            return Err("the hard state is older than the previous one".into());
        }
        self.hard_state = new;
        Ok(())
    }

    /// Replays a snapshot marker: discards all entries, so that the log continues after the
    /// snapshot's index.
    fn apply_snapshot(&mut self, payload: &[u8]) -> Result<(), String> {
        let marker = record::decode_snapshot(payload)?;
        if marker.index < LogIndex::new(self.hard_state.commit) {
            return Err("the snapshot is older than the commit index".into());
        }
        if marker.index == LogIndex::MAX {
            return Err("no entry can follow the snapshot".into());
        }
        self.truncate_after(marker.index);
        self.entries.clear();
        self.first_index = marker.index + 1;
        self.after_term = if marker.index == self.after_index { Some(marker.term) } else { None };
        self.set_last_index(marker.index);
        self.snapshot = Some(marker);
        Ok(())
    }

    /// Removes all entries after `index`.
    fn truncate_after(&mut self, index: LogIndex) {
        let keep = self.entries.partition_point(|entry| entry.index <= index.get());
        self.entries.truncate(keep);
        if self.after_index > index {
            // The entry at `after_index` was removed, so its term is no longer known.
            self.after_term = None;
        }
        self.first_index = self.first_index.min(index + 1);
        for max_index in &mut self.segment_max {
            *max_index = index.min(*max_index);
        }
    }

    /// Sets the log's last index, which is also the highest index of the current segment.
    fn set_last_index(&mut self, index: LogIndex) {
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
        let error = super::Replay::default().apply_snapshot(payload).unwrap_err();
        assert_eq!(error, "no entry can follow the snapshot");
    }
}
