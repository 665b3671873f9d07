//! Spares a follower the response to an append that only brings a new commit index.
//!
//! That response would repeat the follower's last acknowledgement. To the leader, it is a lost
//! message. If the first acknowledgement was really lost, the leader repeats the append after a
//! heartbeat. The repeated append commits nothing, and so gets a response.

use castd_storage::{EntryId, LogIndex, Term};
use raft::RawNode;
use raft::eraftpb::{Message, MessageType};

use super::internals;
use super::log_store::LogStore;

#[derive(Debug, Default)]
pub(super) struct Acknowledgements {
    /// The last acknowledged index, and the term of the leader that was told.
    last: Option<EntryId>,
}

impl Acknowledgements {
    pub(super) fn step_append(&mut self, node: &mut RawNode<LogStore>, append: Message) {
        let is_empty = append.entries.is_empty();
        let committed_before = node.raft.raft_log.committed;
        let earlier_messages = node.raft.msgs.len();
        // Ignore step errors: raft retransmits.
        let _ = node.step(append);
        let [response] = &node.raft.msgs[earlier_messages..] else { return };
        if response.msg_type() != MessageType::MsgAppendResponse || response.reject {
            return;
        }
        let acknowledged =
            EntryId { index: LogIndex::new(response.index), term: Term::new(response.term) };
        let is_repeated = self.last.replace(acknowledged) == Some(acknowledged);
        if is_empty && is_repeated && node.raft.raft_log.committed > committed_before {
            internals::unsent_messages(node).pop();
        }
    }
}
