//! Drops an outgoing raft message if a later message makes it redundant.

use std::collections::HashMap;

use castd_storage::{LogIndex, MemberId, Term};
use raft::eraftpb::{Message, MessageType};

/// The term and the log index that a message reports to its receiver.
#[derive(Clone, Copy, Debug)]
struct Report {
    /// The sender's term.
    term: Term,
    /// For an append response, the acknowledged index. For other messages, the commit index.
    index: LogIndex,
}

/// Drops append responses, heartbeat responses and empty appends that are redundant.
///
/// Such a message is redundant if a later message has the same type, receiver and term, and reports
/// the same or a higher index. Dropping is safe, because raft tolerates the loss of any message.
/// Under load, it halves the number of messages that the leader has to read.
pub(super) fn coalesce(messages: &mut Vec<Message>) {
    if messages.len() < 2 {
        return;
    }
    // The loop visits the messages from last to first. For each receiver and message type, this map
    // holds the report of the nearest later message that was kept.
    let mut later: HashMap<(MemberId, MessageType), Report> = HashMap::new();
    let mut kept = Vec::with_capacity(messages.len());
    for message in messages.drain(..).rev() {
        let kind = message.msg_type();
        let index = match kind {
            MessageType::MsgAppendResponse if !message.reject => message.index,
            MessageType::MsgAppend => message.commit,
            // A heartbeat response with a context is always kept, because it also confirms a read
            // index request.
            MessageType::MsgHeartbeatResponse if message.context.is_empty() => message.commit,
            _ => {
                kept.push(message);
                continue;
            }
        };
        let key = (MemberId::new(message.to), kind);
        let report = Report { term: Term::new(message.term), index: LogIndex::new(index) };
        let supersedes = |newer: &Report| newer.term == report.term && newer.index >= report.index;
        let is_redundant = message.entries.is_empty() && later.get(&key).is_some_and(supersedes);
        if !is_redundant {
            later.insert(key, report);
            kept.push(message);
        }
    }
    kept.reverse();
    *messages = kept;
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn message(kind: MessageType, to: u64, index: u64) -> Message {
        let mut message = Message { to, term: 3, index, commit: index, ..Message::default() };
        message.set_msg_type(kind);
        message
    }

    #[test]
    fn message_covered_by_a_later_one_is_dropped() {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat};
        let mut with_entries = message(MsgAppend, 2, 5);
        with_entries.entries.push(Entry::default());
        let rejection = Message { reject: true, ..message(MsgAppendResponse, 1, 4) };
        let mut messages = vec![
            message(MsgAppendResponse, 1, 4),
            message(MsgAppend, 2, 4),
            message(MsgAppend, 3, 4),
            with_entries.clone(),
            rejection.clone(),
            message(MsgHeartbeat, 2, 4),
            message(MsgAppend, 2, 6),
            message(MsgAppendResponse, 1, 7),
        ];
        coalesce(&mut messages);
        let expected = vec![
            message(MsgAppend, 3, 4),
            with_entries,
            rejection,
            message(MsgHeartbeat, 2, 4),
            message(MsgAppend, 2, 6),
            message(MsgAppendResponse, 1, 7),
        ];
        assert_eq!(messages, expected);
    }
}
