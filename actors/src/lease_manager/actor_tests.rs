//! Tests of the actor with a clock that the test sets.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;

use castd_storage::mvcc::LeaseMeta;
use prometheus::Registry;
use tokio::sync::oneshot;

use super::*;
use crate::framework::{Clock, Driver, MailboxRegistry, Pool, Publisher, Runtime};
use crate::lease_manager::{KeepAliveSettings, LeaseSettings};
use crate::messages::lease_manager::LEASES_PER_PAGE;

/// Creates the LeaseManager of a follower. It has `leases` leases, each with a TTL of ten seconds.
fn manager(leases: i64, leases_per_step: usize) -> (LeaseManager, Mailbox<LeaseMessage>) {
    let registry = MailboxRegistry::default();
    let (own, messages) = registry.mailbox("lease_manager", 64);
    let (raft_requests, _) = registry.mailbox("raft_requests", 64);
    let (peers, _) = registry.mailbox("peers", 64);
    let settings = LeaseSettings { leases_per_step, ..LeaseSettings::default() };
    let edges = LeaseEdges {
        proposer: Proposer::new(raft_requests.clone(), Pool::new(1 << 20), MemberId::new(7), 1),
        raft: Published::new(RaftStatus::default()),
        raft_requests,
        peers,
        peer_status: Published::new(PeerStatus::default()),
    };
    let manager = LeaseManager::new(
        settings,
        KeepAliveSettings::default(),
        (1..=leases).map(|id| LeaseMeta { id, ttl_s: 10, remaining_s: 0 }),
        0,
        edges,
        messages,
        LeaseMetrics::new(&Registry::new()).unwrap(),
    );
    (manager, own)
}

#[test]
fn new_leader_schedules_leases_in_steps_after_applying_earlier_terms() {
    let (mut manager, own) = manager(1000, 10);
    let leader = RaftStatus {
        is_leader: true,
        leader: MemberId::new(1),
        term: Term::new(2),
        ..RaftStatus::default()
    };
    manager.edges.raft = Published::new(leader);
    let clock_ms = Arc::new(AtomicU64::new(0));
    let runtime = Runtime { clock: Clock::manual(Arc::clone(&clock_ms)), ..Runtime::default() };
    let mut driver = Driver::new(manager, &runtime);
    own.try_send(LeaseMessage::TermApplied(Term::new(1))).unwrap();
    driver.turn(Waker::noop());
    let core = &driver.actor().core;
    assert_eq!((core.leader_term(), core.has_work()), (None, false), "no TTL has started");
    own.try_send(LeaseMessage::TermApplied(Term::new(2))).unwrap();
    let mut finished_ms = None;
    for now_ms in 0..1000 {
        clock_ms.store(now_ms, Relaxed);
        driver.turn(Waker::noop());
        if !driver.actor().core.has_work() {
            finished_ms = Some(now_ms);
            break;
        }
    }
    assert_eq!(finished_ms.map(Duration::from_millis), Some(100 * STEP_PAUSE));
}

#[test]
fn leases_do_not_age_while_the_quorum_check_is_delayed() {
    let (mut manager, own) = manager(1, 10);
    let leader = RaftStatus { is_leader: true, term: Term::new(2), ..RaftStatus::default() };
    let status = Publisher::new(leader.clone());
    manager.edges.raft = status.reader();
    let clock_ms = Arc::new(AtomicU64::new(0));
    let runtime = Runtime { clock: Clock::manual(Arc::clone(&clock_ms)), ..Runtime::default() };
    let mut driver = Driver::new(manager, &runtime);
    own.try_send(LeaseMessage::TermApplied(Term::new(2))).unwrap();
    let mut ttls_s = Vec::new();
    for is_quorum_overdue in [false, true, true, false, false] {
        status.set(RaftStatus { is_quorum_overdue, ..leader.clone() }.into());
        let (reply, mut answer) = oneshot::channel();
        own.try_send(LeaseMessage::TimeToLive { id: 1, reply }).unwrap();
        driver.turn(Waker::noop());
        ttls_s.push(answer.try_recv().unwrap().unwrap().unwrap().ttl_s);
        clock_ms.fetch_add(1000, Relaxed);
    }
    assert_eq!(ttls_s, [10, 9, 9, 9, 8]);
}

#[test]
fn list_continues_after_a_full_page() {
    let all = LEASES_PER_PAGE as i64 + 2;
    let (manager, own) = manager(all, 10);
    let mut driver = Driver::new(manager, &Runtime::default());
    let mut list = |after| {
        let (reply, mut answer) = oneshot::channel();
        own.try_send(LeaseMessage::List { after, reply }).unwrap();
        driver.turn(Waker::noop());
        answer.try_recv().unwrap()
    };
    let first = list(None);
    assert_eq!((first.len(), first.last().unwrap().id), (LEASES_PER_PAGE, all - 2));
    let ids: Vec<i64> = list(Some(all - 2)).into_iter().map(|lease| lease.id).collect();
    assert_eq!(ids, [all - 1, all]);
}
