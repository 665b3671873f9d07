//! Raft's writes to the log, and the messages that wait for them.
//!
//! **Nothing is promised before it is durable.** This file decides when a message of raft may leave:
//!
//! | message | leaves when |
//! |---|---|
//! | of a leader | the leader's term is synced |
//! | to a member whose removal is committed | that commit is synced |
//! | a vote, a request for a vote, an acknowledgement | its raft `Ready` and all earlier ones are durable |
//! | of a follower, and promises nothing ([`is_urgent`]) | at once |
//!
//! `invariants` checks the result independently.

use std::collections::VecDeque;

use castd_storage::wal::Append;
use castd_storage::{InjectedFault, LogIndex, MemberId, Term, is_injected};
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::{Raft, RawNode, Ready, StateRole};

use super::internals;
use super::invariants::Durability;
use super::log_store::LogStore;
use super::membership::{awaited_removal, is_membership_change, leads_with_awaited_removal};
use super::removal::answers_removal;
use super::typed::TypedRaft;
use crate::messages::raft_node::APPEND_WINDOW;

/// A WAL append that is not durable yet.
#[derive(Clone, Copy, Debug)]
struct Appending {
    ready_number: u64,
    /// This member's term on the disk after the append.
    term: Term,
    /// The member whose removal waits for this append; see [`awaited_removal`]. Until the append is
    /// durable, no entries are applied, and messages to that member are held.
    removed: Option<MemberId>,
}

/// A raft hard state whose write to the WAL is postponed, because only its commit index changed.
#[derive(Clone, Copy, Debug)]
struct UnwrittenCommit {
    hard_state: HardState,
    /// The number of the latest raft `Ready`. It identifies the WAL append that will later write
    /// `hard_state`.
    ready_number: u64,
}

/// Messages that are held back until the WAL has stored the raft `Ready` numbered `ready_number`.
#[derive(Debug)]
struct HeldMessages {
    ready_number: u64,
    messages: Vec<Message>,
}

#[derive(Debug)]
pub(super) struct LogWrites {
    /// WAL appends that are not durable yet, in order. This includes the appends that `snapshots`
    /// holds back while a snapshot is being installed.
    appending: VecDeque<Appending>,
    /// The newest term that the WAL has synced.
    synced_term: Term,
    /// A commit index that is not in the WAL yet. It is written with the next append, or on its own
    /// when `is_commit_due` is set.
    unwritten_commit: Option<UnwrittenCommit>,
    /// Whether `unwritten_commit` should be written to the WAL now. Set at each tick, and by a
    /// `WriteCommit` request.
    pub(super) is_commit_due: bool,
    /// Messages that may be sent only once the WAL has stored their raft `Ready`. Oldest first.
    held_messages: VecDeque<HeldMessages>,
    durability: Durability,
}

impl LogWrites {
    /// Starts from the log that was recovered from the WAL.
    pub(super) fn new(hard_state: &HardState, last_index: LogIndex) -> Self {
        Self {
            appending: VecDeque::new(),
            synced_term: Term::new(hard_state.term),
            unwritten_commit: None,
            is_commit_due: false,
            held_messages: VecDeque::new(),
            durability: Durability::new(hard_state, last_index),
        }
    }

    /// Whether WalWriter may get another append.
    pub(super) fn has_room(&self) -> bool {
        self.appending.len() < APPEND_WINDOW
    }

    /// Whether the commit of a member's removal is not durable yet.
    pub(super) fn is_syncing_removal(&self) -> bool {
        self.appending.iter().any(|append| append.removed.is_some())
    }

    /// Returns the append that stores `ready`, unless there is nothing to write yet. Adds the
    /// messages that may leave now to `outgoing`, and holds the others. `committed` has the committed
    /// entries that the caller has taken out of `ready`.
    pub(super) fn begin(
        &mut self,
        node: &mut RawNode<LogStore>,
        mut ready: Ready,
        committed: &[Entry],
        outgoing: &mut Vec<Message>,
    ) -> Option<Append> {
        let ready_number = ready.number();
        let mut messages = ready.take_messages();
        if self.is_term_synced(&node.raft) {
            outgoing.append(&mut messages);
        }
        // The commit index of a membership change must be synced. Otherwise a crash brings back the
        // old configuration, whose quorum may need a member that has already exited.
        let commits_membership = committed.iter().any(is_membership_change);
        let removed = awaited_removal(&node.raft, committed);
        let entries = ready.take_entries();
        // The hard state of this `Ready` replaces a hard state whose write was postponed. Writing
        // the postponed hard state later could overwrite a newer term.
        let postponed = self.unwritten_commit.take().map(|commit| commit.hard_state);
        let hard_state = ready.hs().copied().or(postponed);
        let is_hard_state_only = entries.is_empty() && ready.snapshot().is_empty();
        let skips_write = is_hard_state_only && is_injected(InjectedFault::HardStateNotWritten);
        let must_sync = (ready.must_sync() || commits_membership) && !skips_write;
        messages.extend(send_urgent(ready.take_persisted_messages(), outgoing));
        node.advance_append_async(ready);

        if entries.is_empty() && !must_sync {
            // At most the commit index changed. Writing it can be postponed, because raft learns
            // the commit index again after a crash.
            self.unwritten_commit =
                hard_state.map(|hard_state| UnwrittenCommit { hard_state, ready_number });
            if self.appending.is_empty() {
                node.on_persist_ready(ready_number);
                outgoing.extend(messages);
            } else {
                self.held_messages.push_back(HeldMessages { ready_number, messages });
            }
            return None;
        }
        self.held_messages.push_back(HeldMessages { ready_number, messages });
        let raft = &node.raft;
        self.appending.push_back(Appending { ready_number, term: raft.current_term(), removed });
        self.durability.record_append(ready_number, &raft.hard_state(), raft.last_index());
        Some(Append { ready_number, entries, hard_state, must_sync })
    }

    /// Returns an append of the postponed commit index, without a sync, if that is due and neither an
    /// append nor a snapshot is in progress.
    ///
    /// The written commit index matters when the data is exported to etcd: etcd's
    /// `--force-new-cluster` drops all entries after that index.
    pub(super) fn begin_commit(&mut self, is_installing_snapshot: bool) -> Option<Append> {
        let is_due = std::mem::take(&mut self.is_commit_due);
        if !is_due || !self.appending.is_empty() || is_installing_snapshot {
            return None;
        }
        let UnwrittenCommit { hard_state, ready_number } = self.unwritten_commit.take()?;
        self.appending.push_back(Appending { ready_number, term: self.synced_term, removed: None });
        let hard_state = Some(hard_state);
        Some(Append { ready_number, entries: Vec::new(), hard_state, must_sync: false })
    }

    /// Records that the appends of all `Ready`s up to `ready_number` are durable, and sends the
    /// messages that waited for them.
    pub(super) fn finish(
        &mut self,
        node: &mut RawNode<LogStore>,
        ready_number: u64,
        outgoing: &mut Vec<Message>,
    ) {
        self.durability.record_synced(ready_number);
        while let Some(append) = self.appending.pop_front_if(|it| it.ready_number <= ready_number) {
            self.synced_term = append.term;
        }
        // Find the last durable `Ready`. A `Ready` with nothing to write has no append of its own,
        // and counts as durable once all earlier appends are durable. So every `Ready` before the
        // next unfinished append is durable.
        let before_next_append =
            self.appending.front().map_or(u64::MAX, |next| next.ready_number - 1);
        let mut durable = ready_number;
        for held in &self.held_messages {
            if held.ready_number > before_next_append {
                break;
            }
            durable = durable.max(held.ready_number);
        }
        node.on_persist_ready(durable);
        while let Some(held) = self.held_messages.pop_front_if(|held| held.ready_number <= durable)
        {
            outgoing.extend(held.messages);
        }
    }

    /// Sends the messages that must not wait for the disk: all messages of a leader whose term is
    /// synced, and a follower's urgent messages.
    ///
    /// They are taken directly from raft, because no `Ready` is taken while [`APPEND_WINDOW`]
    /// appends are outstanding.
    pub(super) fn take_urgent_messages(
        &self,
        node: &mut RawNode<LogStore>,
        is_disk_stalled: bool,
        outgoing: &mut Vec<Message>,
    ) {
        if leads_with_awaited_removal(&node.raft) {
            // The messages may tell a member that its removal is committed. Leave them for the next
            // `Ready`, whose append stores that commit.
            return;
        }
        let mut messages = std::mem::take(internals::unsent_messages(node));
        if node.raft.state != StateRole::Leader {
            messages = send_urgent(messages, outgoing);
        } else if self.is_term_synced(&node.raft) {
            outgoing.append(&mut messages);
        }
        // Put the remaining messages back, so that raft's next `Ready` includes them. Behind a
        // stalled disk they would pile up, so they are dropped, and raft asks for them again.
        if !is_disk_stalled {
            *internals::unsent_messages(node) = messages;
        }
    }

    /// Holds back the messages to a removed member until this member has synced the removal's
    /// commit index. The removed member exits as soon as it learns that its removal is committed.
    pub(super) fn hold_messages_to_removed_member(&mut self, outgoing: &mut Vec<Message>) {
        for append in &self.appending {
            let Some(removed) = append.removed else { continue };
            let is_for_append = |held: &&mut HeldMessages| held.ready_number == append.ready_number;
            if let Some(held) = self.held_messages.iter_mut().find(is_for_append) {
                let is_to_removed = |message: &mut Message| message.to == removed.get();
                held.messages.extend(outgoing.extract_if(.., is_to_removed));
            }
        }
    }

    pub(super) fn check_invariants(&self, outgoing: &[Message]) {
        // The mailboxes of WalWriter and RaftNode are sized for this limit.
        assert!(self.appending.len() <= APPEND_WINDOW, "too many appends are not confirmed");
        self.durability.check(outgoing);
    }

    #[cfg(test)]
    pub(super) fn held_count(&self) -> usize {
        self.held_messages.iter().map(|held| held.messages.len()).sum()
    }

    /// Whether the current term is on the disk. A leader's vote is written together with its term.
    ///
    /// raft-rs counts a candidate's own vote at once, so an only voter leads before that write. It
    /// must send nothing yet: after a crash it would lead the same term again, with other entries.
    fn is_term_synced(&self, raft: &Raft<LogStore>) -> bool {
        self.synced_term == raft.current_term() || is_injected(InjectedFault::TermNotSynced)
    }
}

/// Adds the messages that need not wait for the disk to `outgoing`, and returns the others.
fn send_urgent(messages: Vec<Message>, outgoing: &mut Vec<Message>) -> Vec<Message> {
    let sends_all = is_injected(InjectedFault::AnsweredBeforeWritten);
    let (urgent, others): (Vec<_>, _) =
        messages.into_iter().partition(|message| sends_all || is_urgent(message));
    outgoing.extend(urgent);
    others
}

/// Whether a follower may send this message before its log is durable.
///
/// A heartbeat response is safe to send, because it only confirms who leads in the current term,
/// and a crash of the follower cannot make that wrong. Forwarded proposals and read index messages
/// are safe, because they promise nothing about the log.
///
/// The exception is the response to a leader that announces its own removal. That leader exits when
/// it gets the response, so the follower must first sync the removal's commit index.
fn is_urgent(message: &Message) -> bool {
    match message.msg_type() {
        MessageType::MsgHeartbeatResponse => !answers_removal(message),
        MessageType::MsgPropose | MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => true,
        _ => false,
    }
}
