//! The committed entries on their way to the state machine.

use std::collections::VecDeque;

use castd_storage::LogIndex;
use raft::eraftpb::Entry;

use crate::messages::raft_node::COMMIT_WINDOW;

/// A batch of committed entries that was sent to ApplyLoop and is not applied yet.
#[derive(Clone, Copy, Debug)]
struct Applying {
    last_index: LogIndex,
    /// Bytes of the entries' data.
    bytes: u64,
}

#[derive(Debug)]
pub(super) struct Applies {
    /// The last index that the state machine has applied.
    applied: LogIndex,
    /// The batches that ApplyLoop has been sent, in order.
    applying: VecDeque<Applying>,
    /// Committed entries that wait, because ApplyLoop has too much unfinished work.
    committed: VecDeque<Entry>,
}

impl Applies {
    pub(super) fn new(applied: LogIndex) -> Self {
        Self { applied, applying: VecDeque::new(), committed: VecDeque::new() }
    }

    pub(super) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The last index that ApplyLoop has been sent.
    pub(super) fn last_sent(&self) -> LogIndex {
        self.applying.back().map_or(self.applied, |batch| batch.last_index)
    }

    pub(super) fn add(&mut self, committed: Vec<Entry>) {
        self.committed.extend(committed);
    }

    /// Takes the next batch for ApplyLoop, if entries wait and ApplyLoop has room. A batch ends once
    /// it exceeds a quarter of `bytes_max`.
    pub(super) fn begin_batch(&mut self, bytes_max: u64) -> Option<Vec<Entry>> {
        if self.committed.is_empty() || !self.has_room(bytes_max) {
            return None;
        }
        let mut count = 0;
        let mut bytes = 0;
        for entry in &self.committed {
            if bytes > bytes_max / 4 {
                break;
            }
            count += 1;
            bytes += entry.data.len() as u64;
        }
        let entries: Vec<Entry> = self.committed.drain(..count).collect();
        let last_index = LogIndex::new(entries.last()?.index);
        self.applying.push_back(Applying { last_index, bytes });
        Some(entries)
    }

    /// Two batches of any size always fit, so that one can be decoded while the other is applied.
    fn has_room(&self, bytes_max: u64) -> bool {
        if self.applying.len() < 2 {
            return true;
        }
        let applying_bytes: u64 = self.applying.iter().map(|batch| batch.bytes).sum();
        self.applying.len() < COMMIT_WINDOW && applying_bytes < bytes_max
    }

    /// Records that the state machine has applied the log up to `index`.
    pub(super) fn finish(&mut self, index: LogIndex) {
        self.applying.retain(|batch| batch.last_index > index);
        self.applied = self.applied.max(index);
    }

    /// Drops the waiting entries, because a snapshot includes them.
    pub(super) fn begin_install(&mut self) {
        self.committed.clear();
    }

    /// Records that the snapshot at `index` has replaced the state machine's data.
    pub(super) fn finish_install(&mut self, index: LogIndex) {
        self.applying.clear();
        self.applied = self.applied.max(index);
    }
}
