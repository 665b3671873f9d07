//! Tells the followers that a leader's own removal is committed.
//!
//! The leader steps down as soon as it has applied its removal. A follower that has not learnt of
//! the commit by then still counts the leader as a voter. With two members, that follower would
//! never have a quorum again. So the former leader repeats the commit index in heartbeats, which do
//! not wait behind entries.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::Raft;
use raft::eraftpb::{Message, MessageType};

use super::log_store::LogStore;
use super::tick::Tick;
use crate::{LogIndex, MemberId, Term};

/// Marks these heartbeats. A response echoes the context, and is recognized by it, because etcd's
/// responses have no commit index.
const CONTEXT: Bytes = Bytes::from_static(b"removal");

/// The heartbeats that their receivers have not answered yet.
#[derive(Debug, Default)]
pub(super) struct Removal {
    heartbeats: BTreeMap<MemberId, Message>,
    /// The tick at which the heartbeats stop, even if they are unanswered.
    deadline: Tick,
}

impl Removal {
    /// Must be called before the leader steps down. `index` is the log index of the removal. A
    /// follower without that entry needs no heartbeat: the others can elect a leader, which
    /// replicates the entry.
    pub(super) fn new(raft: &Raft<LogStore>, index: LogIndex, deadline: Tick) -> Self {
        let mut heartbeats = BTreeMap::new();
        for (&to, progress) in raft.prs().iter() {
            if to == raft.id || progress.matched < index.get() {
                continue;
            }
            let heartbeat = Message {
                msg_type: MessageType::MsgHeartbeat.into(),
                from: raft.id,
                to,
                term: raft.term,
                commit: index.get(),
                context: CONTEXT,
                ..Message::default()
            };
            heartbeats.insert(MemberId::new(to), heartbeat);
        }
        Self { heartbeats, deadline }
    }

    /// The heartbeats for this tick. They stop when the term changes, since followers would then
    /// ignore them.
    pub(super) fn heartbeats(&mut self, now: Tick, term: Term) -> impl Iterator<Item = Message> {
        self.heartbeats.retain(|_, heartbeat| now < self.deadline && heartbeat.term == term.get());
        self.heartbeats.values().cloned()
    }

    /// Returns whether `response` answers one of the heartbeats.
    pub(super) fn take_response(&mut self, response: &Message) -> bool {
        let is_own = *response.context == *CONTEXT;
        if is_own {
            self.heartbeats.remove(&MemberId::new(response.from));
        }
        is_own
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.heartbeats.is_empty()
    }
}
