//! Tells the followers that a leader's own removal is committed.
//!
//! The leader steps down as soon as it has applied its removal. A follower that has not learnt of
//! the commit by then still counts the former leader as a voter. In a cluster of two, that follower
//! would never have a quorum again. So the former leader keeps sending the commit index in
//! heartbeats. Unlike appends, heartbeats are not queued behind log entries.

use std::collections::BTreeMap;

use bytes::Bytes;
use castd_storage::{LogIndex, MemberId, Term};
use raft::Raft;
use raft::eraftpb::{Message, MessageType};

use super::log_store::LogStore;
use super::tick::Tick;

/// The `context` field of the heartbeats that announce the leader's removal. A follower copies this
/// field into its response, so the former leader can recognize the response. It cannot use the
/// commit index for that, because etcd's heartbeat responses have no commit index.
const CONTEXT: Bytes = Bytes::from_static(b"removal");

/// Whether a heartbeat response answers the announcement of a leader's removal.
pub(super) fn answers_removal(response: &Message) -> bool {
    *response.context == *CONTEXT
}

/// The heartbeats that announce this leader's removal. Each is repeated until its receiver answers.
#[derive(Debug, Default)]
pub(super) struct Removal {
    heartbeats: BTreeMap<MemberId, Message>,
    /// The tick at which the heartbeats stop, even if they are unanswered.
    deadline: Tick,
}

impl Removal {
    /// Prepares heartbeats that tell the followers that the removal at log index `index` is
    /// committed. Must be called before the leader steps down.
    ///
    /// Only followers that have the removal's log entry get a heartbeat. They can elect a new
    /// leader, which then replicates the entry to the other followers.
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

    /// Returns the heartbeats to send in this tick. There are none after the deadline, or once the
    /// term has changed, since followers ignore heartbeats of an old term.
    pub(super) fn heartbeats(&mut self, now: Tick, term: Term) -> impl Iterator<Item = Message> {
        self.heartbeats.retain(|_, heartbeat| now < self.deadline && heartbeat.term == term.get());
        self.heartbeats.values().cloned()
    }

    /// Stops repeating the heartbeat that `response` answers.
    pub(super) fn record_response(&mut self, response: &Message) {
        self.heartbeats.remove(&MemberId::new(response.from));
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.heartbeats.is_empty()
    }
}
