//! Tests of the actor around RaftCore.

use std::task::Waker;
use std::time::Duration;

use castd_storage::{EntryId, LogIndex, Term};
use prometheus::Registry;
use raft::eraftpb::{ConfState, HardState};

use super::{ME, settings};
use crate::framework::{Driver, MailboxRegistry, Published, Publisher, Runtime};
use crate::messages::budgets::Budgets;
use crate::messages::exit::ExitSender;
use crate::messages::raft_node::{APPEND_WINDOW, RaftCompletion, RaftStatus};
use crate::messages::wal_writer::WalMessage;
use crate::raft_node::{LogStore, RaftCore, RaftEdges, RaftMetrics, RaftNode};

#[test]
fn checkpoints_beside_a_hung_log_leave_room_for_appends_and_release_the_newest() {
    const APPLIED: u64 = 500;
    let base = EntryId { index: LogIndex::new(APPLIED), term: Term::new(1) };
    let hard_state = HardState { term: 1, commit: APPLIED, ..HardState::default() };
    let conf = ConfState { voters: vec![ME, 8, 9], ..ConfState::default() };
    let log = LogStore::new(base, hard_state, conf, Vec::new());
    let mailboxes = MailboxRegistry::default();
    let (wal, wal_inbox) = mailboxes.thread_mailbox("wal", 2 * APPEND_WINDOW);
    let (completions, completions_inbox) = mailboxes.mailbox("completions", 1);
    let edges = RaftEdges {
        wal: wal.clone(),
        apply: mailboxes.mailbox("apply", 1).0,
        peers: mailboxes.mailbox("peers", 1).0,
        budgets: Published::new(Budgets::default()),
        status: Publisher::new(RaftStatus::default()),
        exit: ExitSender::new().0,
        metrics: RaftMetrics::new(&Registry::new()).unwrap(),
    };
    let node = RaftNode::new(
        RaftCore::new(settings(APPLIED), log).unwrap(),
        edges,
        Duration::from_hours(1),
        mailboxes.mailbox("requests", 1).1,
        mailboxes.mailbox("inbound", 1).1,
        completions_inbox,
    );
    let mut driver = Driver::new(node, &Runtime::default());
    let mut complete = |completion| {
        completions.try_send(completion).unwrap();
        driver.turn(Waker::noop());
    };

    for index in 1..=APPLIED {
        complete(RaftCompletion::CheckpointWritten { index: LogIndex::new(index) });
    }
    assert_eq!(wal.waiting(), APPEND_WINDOW);

    while wal_inbox.try_take_into_batch().is_some() {}
    complete(RaftCompletion::ConfChanges(Vec::new()));
    let release = wal_inbox.try_take_into_batch();
    assert!(matches!(release, Some(WalMessage::Release { index }) if index == base.index));
    assert_eq!(wal.waiting(), 0);
}
