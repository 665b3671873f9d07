//! The messages that wait for WalWriter.
//!
//! A simulated write happens at the end of its latency, so that a crash can still lose it. A real
//! sync covers only what was written before the sync began. So messages wait here, and reach
//! WalWriter only when its next group begins.

use std::collections::VecDeque;

use castd_actors::framework::{MailboxRegistry, ThreadInbox, ThreadMailbox};
use castd_actors::messages::wal_writer::WalMessage;
use castd_actors::wal_writer::WalWriter;

use crate::time::Nanos;

/// More messages than RaftNode can have outstanding.
const GROUP_MESSAGES_MAX: usize = 1024;

/// What the disk has to do for a group of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskWork {
    #[default]
    None,
    Write,
    Sync,
}

pub(crate) struct WalQueue {
    from_raft: ThreadInbox<WalMessage>,
    to_writer: ThreadMailbox<WalMessage>,
    /// The messages of the next group, each with the time of its arrival.
    waiting: VecDeque<(Nanos, WalMessage)>,
    group_work: DiskWork,
    /// When the first append of the current group arrived.
    group_since: Option<Nanos>,
}

impl WalQueue {
    pub(super) fn in_front_of(writer: &mut WalWriter) -> Self {
        let mailboxes = MailboxRegistry::default();
        let (to_writer, inbox) = mailboxes.thread_mailbox("wal_group", GROUP_MESSAGES_MAX);
        Self {
            from_raft: writer.replace_inbox(inbox),
            to_writer,
            waiting: VecDeque::new(),
            group_work: DiskWork::None,
            group_since: None,
        }
    }

    /// Takes the messages that RaftNode has sent.
    pub(crate) fn receive(&mut self, now: Nanos) {
        while let Some(message) = self.from_raft.try_take_into_batch() {
            self.waiting.push_back((now, message));
        }
        let capacity = self.from_raft.stats().capacity;
        assert!(self.waiting.len() <= capacity, "the WAL's mailbox holds the whole window");
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Hands the waiting messages to WalWriter, for its next turn.
    pub(crate) fn begin_group(&mut self) -> DiskWork {
        self.group_since = self.oldest_append();
        for (_, message) in self.waiting.drain(..) {
            let work = match &message {
                WalMessage::Append(append) if !append.must_sync => DiskWork::Write,
                WalMessage::Release { .. } => DiskWork::Write,
                _ => DiskWork::Sync,
            };
            self.group_work = self.group_work.max(work);
            self.to_writer.try_send(message).expect("the mailbox holds a whole group");
        }
        self.group_work
    }

    pub(super) fn end_group(&mut self) {
        self.group_work = DiskWork::None;
        self.group_since = None;
    }

    /// When the oldest unfinished append arrived.
    pub(crate) fn oldest_append(&self) -> Option<Nanos> {
        let mut waiting = self.waiting.iter();
        let first = waiting.find(|(_, message)| matches!(message, WalMessage::Append(_)));
        self.group_since.or(first.map(|(at, _)| *at))
    }
}
