//! Tests of the actor with timers that the test fires.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use prometheus::Registry;

use super::*;
use crate::lease_manager::{KeepAliveSettings, LeaseSettings};
use crate::shared::{Credits, MailboxRegistry};

type Timer = (Duration, Box<dyn FnOnce(&mut LeaseManager, &mut Timers)>);

/// The started timers, in order. Futures are ignored.
#[derive(Default)]
struct Timers(VecDeque<Timer>);

impl Scheduler<LeaseManager> for Timers {
    fn run_when_ready<T: 'static>(
        &mut self,
        _: impl Future<Output = T> + 'static,
        _: impl FnOnce(&mut LeaseManager, &mut Self, T) + 'static,
    ) {
    }

    fn run_after(
        &mut self,
        delay: Duration,
        then: impl FnOnce(&mut LeaseManager, &mut Self) + 'static,
    ) {
        self.0.push_back((delay, Box::new(then)));
    }
}

/// A follower's manager with this number of leases of ten seconds.
fn manager(leases: i64, leases_per_step: usize) -> (LeaseManager, Mailbox<LeaseMessage>) {
    let registry = MailboxRegistry::default();
    let (own, messages) = registry.mailbox("lease_manager", 64);
    let (raft_requests, _) = registry.mailbox("raft_requests", 64);
    let (peers, _) = registry.mailbox("peers", 64);
    let settings = LeaseSettings { leases_per_step, ..LeaseSettings::default() };
    let edges = LeaseEdges {
        proposer: Proposer::new(raft_requests.clone(), Credits::new(1 << 20), 7, 1),
        raft: Published::new(RaftStatus::default()),
        raft_requests,
        peers,
        peer_status: Published::new(PeerStatus::default()),
        own: own.clone(),
    };
    let manager = LeaseManager::new(
        LeaseCore::new(settings, (1..=leases).map(|id| (id, 10, 0)), 0),
        KeepAliveQueue::new(KeepAliveSettings::default()),
        edges,
        Clock::manual(Arc::new(AtomicU64::new(0))),
        messages,
        LeaseMetrics::new(&Registry::new()).unwrap(),
        Arc::new(|_, error| panic!("{error}")),
    );
    (manager, own)
}

#[test]
fn new_leader_schedules_leases_in_steps_after_applying_earlier_terms() {
    let (mut manager, own) = manager(1000, 10);
    let mut timers = Timers::default();
    manager.tick(&mut timers);
    assert_eq!(timers.0.len(), 0, "a follower has no work");
    let leader = RaftStatus { is_leader: true, leader: 1, term: 2, ..RaftStatus::default() };
    manager.edges.raft = Published::new(leader);
    own.try_send(LeaseMessage::TermApplied(1)).unwrap();
    manager.turn(&mut timers);
    manager.tick(&mut timers);
    assert_eq!((manager.core.leader_term(), timers.0.len()), (None, 0), "no TTL has started");
    own.try_send(LeaseMessage::TermApplied(2)).unwrap();
    manager.turn(&mut timers);
    manager.tick(&mut timers);
    let mut count = 0;
    while let Some((delay, then)) = timers.0.pop_front() {
        assert_eq!((delay, timers.0.len()), (STEP_PAUSE, 0), "one at a time");
        then(&mut manager, &mut timers);
        count += 1;
    }
    assert_eq!(count, 100);
    assert!(!manager.core.has_work());
}

#[test]
fn full_page_means_that_more_leases_may_follow() {
    let all = LEASES_PER_PAGE as i64 + 2;
    let (mut manager, own) = manager(all, 10);
    let mut list = |after| {
        let (reply, mut answer) = oneshot::channel();
        own.try_send(LeaseMessage::List { after, reply }).unwrap();
        assert!(manager.turn(&mut Timers::default()));
        answer.try_recv().unwrap()
    };
    let first = list(None);
    assert_eq!((first.len(), first.last().unwrap().1), (LEASES_PER_PAGE, all - 2));
    let ids: Vec<i64> = list(Some(all - 2)).into_iter().map(|(_, id)| id).collect();
    assert_eq!(ids, [all - 1, all]);
}
