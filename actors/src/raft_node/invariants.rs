//! Checks that a member acknowledges entries and casts votes only after they are on its disk, and
//! that a leader sends nothing before its term and its own vote are there.
//!
//! `log_writes` holds back such messages until the WAL has stored their raft `Ready`. This check is
//! independent of that logic: it compares the content of each message with the state that the WAL
//! has confirmed. The check runs only with debug assertions, because input from a peer could make
//! it panic.

use std::collections::VecDeque;

use castd_storage::{LogIndex, MemberId, Term};
use raft::eraftpb::{HardState, Message, MessageType};

/// The state that must be on disk before a message may acknowledge entries or cast a vote.
#[derive(Clone, Copy, Debug)]
struct DiskState {
    term: Term,
    vote: MemberId,
    /// The highest index that the log has reached.
    index: LogIndex,
}

impl DiskState {
    fn new(hard_state: &HardState, last_index: LogIndex) -> Self {
        Self {
            term: Term::new(hard_state.term),
            vote: MemberId::new(hard_state.vote),
            index: last_index,
        }
    }
}

/// An append that the WAL has not confirmed yet.
#[derive(Clone, Copy, Debug)]
struct PendingAppend {
    ready_number: u64,
    /// The state on the disk after the append.
    state: DiskState,
}

/// Tracks the raft state that is synced to the disk, and the WAL appends that are not synced yet.
#[derive(Debug)]
pub(super) struct Durability {
    synced: DiskState,
    pending: VecDeque<PendingAppend>,
}

impl Durability {
    /// Starts from the log that was recovered from the WAL, which counts as synced.
    pub(super) fn new(hard_state: &HardState, last_index: LogIndex) -> Self {
        Self { synced: DiskState::new(hard_state, last_index), pending: VecDeque::new() }
    }

    /// Records an append that is not synced yet. `hard_state` and `last_index` describe the log
    /// after this append.
    pub(super) fn record_append(
        &mut self,
        ready: u64,
        hard_state: &HardState,
        last_index: LogIndex,
    ) {
        if cfg!(debug_assertions) {
            let state = DiskState::new(hard_state, last_index);
            self.pending.push_back(PendingAppend { ready_number: ready, state });
        }
    }

    /// Records that the WAL has synced the appends of all raft `Ready`s up to the number `ready`.
    pub(super) fn record_synced(&mut self, ready: u64) {
        while let Some(append) = self.pending.pop_front_if(|append| append.ready_number <= ready) {
            let index = self.synced.index.max(append.state.index);
            self.synced = DiskState { index, ..append.state };
        }
    }

    /// Panics if a message relies on an entry or a vote that is not synced to the disk.
    pub(super) fn check(&self, messages: &[Message]) {
        let synced = self.synced;
        let is_vote_synced = |message: &Message, vote: MemberId| {
            let term = Term::new(message.term);
            synced.term > term || (synced.term == term && synced.vote == vote)
        };
        let is_on_disk = |message: &Message| match message.msg_type() {
            // A response with index 0, as sent to a stale leader, acknowledges no entry.
            MessageType::MsgAppendResponse if message.index == 0 => true,
            MessageType::MsgAppendResponse => {
                message.index <= synced.index.get() && message.term <= synced.term.get()
            }
            MessageType::MsgRequestVoteResponse => {
                is_vote_synced(message, MemberId::new(message.to))
            }
            MessageType::MsgRequestVote
            | MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow
            | MessageType::MsgReadIndexResp => is_vote_synced(message, MemberId::new(message.from)),
            _ => true,
        };
        // A rejection promises nothing, so it is not checked.
        debug_assert_eq!(
            messages.iter().find(|message| !message.reject && !is_on_disk(message)),
            None,
            "a message promises more than the disk has: {synced:?}"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    #[cfg(debug_assertions)]
    fn acknowledgement_and_vote_pass_only_after_their_sync() {
        let mut durability =
            Durability::new(&HardState { term: 1, vote: 0, commit: 5 }, LogIndex::new(5));
        durability.record_append(3, &HardState { term: 2, vote: 8, commit: 5 }, LogIndex::new(6));
        let messages =
            [MessageType::MsgAppendResponse, MessageType::MsgRequestVoteResponse].map(|kind| {
                Message { msg_type: kind.into(), to: 8, term: 2, index: 6, ..<_>::default() }
            });
        let passing = |durability: &Durability| {
            let passes = |message| catch_unwind(|| durability.check(&[message])).is_ok();
            messages.clone().map(passes)
        };
        durability.record_synced(2);
        assert_eq!(passing(&durability), [false, false]);
        durability.record_synced(3);
        assert_eq!(passing(&durability), [true, true]);
    }
}
