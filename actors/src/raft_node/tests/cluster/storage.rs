//! A simulated member's disk and state machine.

use std::collections::BTreeSet;

use bytes::Bytes;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::log_entry::decode_request;
use castd_storage::mvcc::{Applied, Outcome};
use castd_storage::wal::{Append, SnapshotMarker};
use castd_storage::{EntryId, LogIndex, Term};
use prost::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState};

use super::{Sim, conf_change};
use crate::messages::apply_loop::{Committed, CommittedEntry};
use crate::messages::raft_node::RaftCompletion;
use crate::raft_node::LogStore;
use crate::raft_node::effects::AcceptedSnapshot;

/// The state machine: the ids of all writes, and the membership.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    pub(super) index: LogIndex,
    pub(super) term: Term,
    pub(super) conf: ConfState,
    pub(super) writes: BTreeSet<u64>,
}

/// A write to the disk.
#[derive(Debug)]
pub(super) enum Write {
    Append(Append),
    Marker(SnapshotMarker),
    Release(LogIndex),
}

impl Write {
    pub(super) fn must_sync(&self) -> bool {
        match self {
            Self::Append(append) => append.must_sync,
            Self::Marker(_) => true,
            Self::Release(_) => false,
        }
    }
}

/// A task of the state machine.
#[derive(Debug)]
pub(super) enum ApplyTask {
    Apply(Committed),
    Install(AcceptedSnapshot<State>),
}

/// The data that survives a crash.
#[derive(Debug, Default)]
pub(super) struct Disk {
    pub(super) checkpoint: State,
    /// Whether a snapshot was installed as the checkpoint, but its marker has not been written to
    /// the log yet.
    is_ahead_of_log: bool,
    hard_state: HardState,
    /// Index and term of the entry before `entries`.
    base: EntryId,
    entries: Vec<Entry>,
}

impl Disk {
    /// Creates the disk of a member of a new cluster. Its state is as if log entry 1 had added all
    /// `voters`.
    pub(super) fn bootstrapped(voters: &[u64]) -> Self {
        let conf = ConfState { voters: voters.to_vec(), ..ConfState::default() };
        let base = EntryId { index: LogIndex::new(1), term: Term::new(1) };
        let checkpoint = State { index: base.index, term: base.term, conf, ..State::default() };
        let hard_state = HardState { term: 1, commit: 1, ..HardState::default() };
        Self { checkpoint, hard_state, base, ..Self::default() }
    }

    fn last(&self) -> u64 {
        self.base.index.get() + self.entries.len() as u64
    }

    /// Carries out a write, and asserts that it follows the rules of the WAL. If the write is an
    /// append, returns the number of its raft `Ready`.
    pub(super) fn write(&mut self, write: Write) -> Option<u64> {
        match write {
            Write::Append(append) => {
                let number = append.ready_number;
                self.append(append);
                return Some(number);
            }
            Write::Marker(marker) => {
                assert!(
                    marker.index.get() >= self.hard_state.commit,
                    "the commit index would decrease"
                );
                self.base = EntryId { index: marker.index, term: marker.term };
                self.entries.clear();
                self.hard_state.commit = marker.index.get();
                self.is_ahead_of_log = false;
                let conf = ConfState::decode(marker.conf_state).unwrap();
                assert_eq!(conf, self.checkpoint.conf);
            }
            Write::Release(index) => {
                assert!(index <= self.checkpoint.index, "entries after the checkpoint are needed");
                let first_kept = self.entries.iter().position(|entry| entry.index > index.get());
                let dropped: Vec<Entry> =
                    self.entries.drain(..first_kept.unwrap_or(self.entries.len())).collect();
                if let Some(last) = dropped.last() {
                    self.base =
                        EntryId { index: LogIndex::new(last.index), term: Term::new(last.term) };
                }
            }
        }
        None
    }

    fn append(&mut self, append: Append) {
        for entry in append.entries {
            assert!(entry.index <= self.last() + 1, "a gap in the log");
            assert!(entry.index > self.hard_state.commit, "a committed entry is overwritten");
            self.entries.truncate((entry.index - self.base.index.get() - 1) as usize);
            self.entries.push(entry);
        }
        if let Some(state) = append.hard_state {
            assert!(state.commit <= self.last(), "the commit index is beyond the log");
            assert!(state.commit >= self.hard_state.commit, "the commit index decreases");
            assert!(state.term >= self.hard_state.term, "the term decreases");
            self.hard_state = state;
        }
    }

    pub(super) fn write_checkpoint(&mut self, state: &State) {
        assert!(!self.is_ahead_of_log, "an entry is applied before the snapshot's marker");
        self.checkpoint = state.clone();
    }

    pub(super) fn write_installed_checkpoint(&mut self, state: &State) {
        self.checkpoint = state.clone();
        self.is_ahead_of_log = true;
    }

    /// Returns the log that the member recovers from this disk when it starts.
    pub(super) fn recover(&mut self) -> LogStore {
        let checkpoint = &self.checkpoint;
        if std::mem::take(&mut self.is_ahead_of_log) {
            self.entries.clear();
            self.base = EntryId { index: checkpoint.index, term: checkpoint.term };
        }
        self.hard_state.commit = self.hard_state.commit.max(checkpoint.index.get());
        let unapplied = self.entries.iter().filter(|entry| entry.index > checkpoint.index.get());
        let base = EntryId { index: checkpoint.index, term: checkpoint.term };
        let conf = checkpoint.conf.clone();
        LogStore::new(base, self.hard_state, conf, unapplied.cloned().collect())
    }
}

impl Sim {
    /// Applies a batch of entries. The steps have the same order as in ApplyLoop and Mvcc: first
    /// pass the membership changes to raft, then answer the clients and report the batch as
    /// applied.
    pub(super) fn apply(&mut self, id: u64, entries: Vec<CommittedEntry>) {
        let mut replies = Vec::new();
        let mut changes = Vec::new();
        for CommittedEntry { entry, reply } in entries {
            let index = LogIndex::new(entry.index);
            let first = self.applied.entry(index).or_insert_with(|| entry.data.clone());
            assert_eq!(*first, entry.data, "entry {} differs between members", entry.index);
            let state = &mut self.members.get_mut(&id).unwrap().state;
            assert_eq!(index, state.index + 1, "an entry is skipped or repeated");
            state.index = index;
            state.term = Term::new(entry.term);
            match entry.entry_type() {
                EntryType::EntryNormal => state.writes.extend(write_id(&entry.data)),
                _ => changes.push(state.change(&entry.data)),
            }
            replies.extend(reply.map(|reply| (entry.index, reply)));
        }
        let state = &self.members[&id].state;
        let index = state.index;
        if !changes.is_empty() {
            self.complete(id, RaftCompletion::ConfChanges(changes));
        }
        for (index, reply) in replies {
            let revision = i64::try_from(index).unwrap();
            reply.send(Ok(Applied {
                revision,
                term: self.members[&id].state.term,
                outcome: Outcome::Done,
                deferred: None,
            }));
        }
        self.complete(id, RaftCompletion::Applied { index });
    }
}

impl State {
    /// Applies a membership change if it is valid. Returns the change to pass to raft, which has
    /// node id 0 if the change was rejected.
    fn change(&mut self, data: &Bytes) -> ConfChange {
        let change = ConfChange::decode(data.clone()).unwrap();
        let id = change.node_id;
        let ConfState { voters, learners, .. } = &mut self.conf;
        let is_valid = match change.change_type() {
            ConfChangeType::AddNode if learners.contains(&id) => {
                learners.retain(|learner| *learner != id);
                voters.push(id);
                true
            }
            ConfChangeType::AddNode if !voters.contains(&id) => {
                voters.push(id);
                true
            }
            ConfChangeType::AddLearnerNode if !voters.contains(&id) && !learners.contains(&id) => {
                learners.push(id);
                true
            }
            ConfChangeType::RemoveNode if *voters == [id] => false,
            ConfChangeType::RemoveNode if voters.contains(&id) || learners.contains(&id) => {
                voters.retain(|voter| *voter != id);
                learners.retain(|learner| *learner != id);
                true
            }
            _ => false,
        };
        voters.sort_unstable();
        learners.sort_unstable();
        if is_valid { change } else { conf_change(ConfChangeType::AddNode, 0) }
    }
}

/// The id of the client's write in an entry. `None` for the empty entry that a new leader appends.
fn write_id(data: &Bytes) -> Option<u64> {
    match decode_request(data.clone()) {
        Ok((_, Op::Put(put))) => Some(u64::from_le_bytes(put.key.as_ref().try_into().unwrap())),
        _ => None,
    }
}
