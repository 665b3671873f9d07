//! A member that is far behind, on a link where catching up takes long. Simulated stores are tiny,
//! so the link has a time for the whole backlog instead of a bandwidth.

use castd_storage::{LogIndex, Term};
use raft::eraftpb::{Message, MessageType};

use crate::time::Nanos;

#[derive(Debug)]
pub(crate) struct NarrowLink {
    /// The time that the backlog takes, and also each snapshot.
    transfer_time: Nanos,
    /// The last entry of the backlog.
    backlog_end: LogIndex,
    /// The term of the leader that sends the backlog. Each leader begins anew.
    term: Term,
    backlog_arrives_at: Nanos,
}

impl NarrowLink {
    pub(crate) fn new(transfer_time: Nanos, backlog_end: LogIndex) -> Self {
        Self { transfer_time, backlog_end, term: Term::ZERO, backlog_arrives_at: 0 }
    }

    /// The earliest arrival of a message that is sent `now`.
    pub(super) fn arrival(&mut self, message: &Message, now: Nanos) -> Nanos {
        let has_backlog = !message.entries.is_empty() && message.index < self.backlog_end.get();
        match message.msg_type() {
            MessageType::MsgSnapshot => now + self.transfer_time,
            MessageType::MsgAppend if has_backlog => {
                if message.term > self.term.get() {
                    self.term = Term::new(message.term);
                    self.backlog_arrives_at = now + self.transfer_time;
                }
                self.backlog_arrives_at
            }
            _ => now,
        }
    }
}
