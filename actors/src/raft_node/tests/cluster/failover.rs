//! Tests in which members are told that their leader is gone. The report may be true or false.

use castd_storage::{Error, MemberId};
use raft::eraftpb::{Message, MessageType};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::{ELECTION_TICKS, Sim};
use crate::messages::raft_node::{RaftInbound, RaftMessage};

impl Sim {
    fn report_gone(&mut self, id: u64, peer: u64) {
        let connected = self.running().into_iter().filter(|other| ![id, peer].contains(other));
        self.step(id, |core, effects| {
            core.set_connected(connected.map(MemberId::new));
            core.inbound(
                vec![RaftInbound::Gone { peer: MemberId::new(peer), runs_etcd: false }],
                effects,
            );
        });
    }

    /// Sends a write to a follower, and intercepts the proposal that the follower forwards to the
    /// leader. Returns the write's id and the intercepted message.
    fn delayed_write(&mut self, follower: u64) -> (u64, Message) {
        let write = self.write(follower);
        let proposal = self.network.pop_back().unwrap();
        assert_eq!(proposal.msg_type(), MessageType::MsgPropose);
        (write, proposal)
    }

    fn is_applied(&self, write: u64) -> bool {
        self.members.values().any(|member| member.state.writes.contains(&write))
    }

    fn kill_and_report(&mut self, leader: u64) {
        self.crash(leader, 0);
        for id in self.running() {
            self.report_gone(id, leader);
        }
    }
}

/// Starts a cluster, and runs it until it has a leader and each member knows which peers are
/// connected. Returns the cluster and the leader's id.
fn settled(seed: u64, size: u64) -> (Sim, u64) {
    let mut sim = Sim::new(seed, &Vec::from_iter(1..=size));
    let leader = sim.wait_for_leader();
    sim.run_tick();
    (sim, leader)
}

#[test]
fn gone_leader_is_replaced_without_a_tick_whatever_the_logs_and_the_order_of_signals() {
    for seed in 0..200 {
        let (mut sim, leader) = settled(seed, 3 + seed % 2 * 2);
        let term = sim.status(leader).term;
        let mut followers = sim.running();
        followers.retain(|id| *id != leader);
        for _ in 0..2 {
            followers.shuffle(&mut sim.rng);
            let behind = &followers[sim.rng.random_range(0..=followers.len())..];
            sim.write(leader);
            sim.run_until_idle_dropping(|message| behind.contains(&message.to));
        }
        sim.crash(leader, 0);
        followers.shuffle(&mut sim.rng);
        for id in followers {
            sim.report_gone(id, leader);
            if sim.rng.random_bool(0.5) {
                sim.run_until_idle();
            }
        }
        sim.run_until_idle();
        let next = sim.leader().unwrap_or_else(|| panic!("seed {seed}: no leader"));
        assert_eq!(sim.status(next).term, term.next(), "seed {seed}");
    }
}

#[test]
fn next_follower_campaigns_when_the_first_has_no_signal() {
    for seed in 0..8 {
        let (mut sim, leader) = settled(seed, 5);
        sim.crash(leader, 0);
        let mut told = sim.running();
        told.remove(seed as usize % 4);
        for id in told {
            sim.report_gone(id, leader);
        }
        sim.run_ticks(2);
        assert!(sim.leader().is_some(), "seed {seed}");
    }
}

#[test]
fn false_signals_of_a_minority_depose_no_leader() {
    for (seed, size) in [(1, 3), (2, 5), (3, 5)] {
        let (mut sim, leader) = settled(seed, size);
        let term = sim.status(leader).term;
        let mut followers = sim.running();
        followers.retain(|id| *id != leader);
        for _ in 0..100 {
            followers.shuffle(&mut sim.rng);
            for id in &followers[..size as usize / 2] {
                sim.report_gone(*id, leader);
            }
            sim.run_until_idle();
            assert_eq!(sim.status(followers[0]).leader.get(), leader, "clients notice nothing");
            sim.run_tick();
        }
        for id in sim.running() {
            assert_eq!((sim.status(id).leader.get(), sim.status(id).term), (leader, term));
        }
    }
}

#[test]
fn followers_without_pre_vote_wait_for_the_election_timeout() {
    let mut sim = Sim::new(4, &[1, 2, 3]);
    sim.pre_vote = false;
    for id in 1..=3 {
        sim.start(id);
    }
    let leader = sim.wait_for_leader();
    sim.kill_and_report(leader);
    sim.run_ticks(ELECTION_TICKS - 1);
    assert_eq!(sim.leader(), None);
    sim.wait_for_leader();
}

#[test]
fn failed_early_election_does_not_delay_the_regular_election() {
    for seed in 0..20 {
        let (mut sim, leader) = settled(seed, 3);
        sim.kill_and_report(leader);
        for _ in 0..ELECTION_TICKS - 1 {
            sim.run_tick_dropping(|message| message.msg_type() == MessageType::MsgRequestPreVote);
        }
        sim.run_ticks(2);
        assert!(sim.leader().is_some(), "seed {seed}");
    }
}

#[test]
fn forwarded_write_fails_and_queued_write_succeeds_as_soon_as_gone_leader_is_replaced() {
    let (mut sim, leader) = settled(5, 3);
    let follower = sim.other_than(&[leader]);
    let sent = sim.write(follower);
    sim.kill_and_report(leader);
    let kept = sim.write(follower);
    sim.run_until_idle();
    assert_eq!(sim.clients.failure(sent), Some(Error::TimeoutLeaderFailed));
    assert!(sim.clients.is_acknowledged(kept));
}

#[test]
fn leadership_transfer_skips_stopped_member() {
    for (stopped, is_noticed) in (0..4).flat_map(|at| [(at, true), (at, false)]) {
        let (mut sim, leader) = settled(6, 5);
        let stopped = sim.running().into_iter().filter(|id| *id != leader).nth(stopped).unwrap();
        sim.crash(stopped, 0);
        if is_noticed {
            sim.run_tick();
        }
        let _outcome = sim.transfer_leader(leader, 0);
        sim.run_tick();
        assert!(sim.leader().is_some_and(|next| next != leader), "{stopped} has stopped");
    }
}

#[test]
fn write_that_failed_early_is_not_applied_when_it_reaches_the_former_leader() {
    for (restarts, leads_again) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut sim, leader) = settled(7, 3);
        let (write, proposal) = sim.delayed_write(sim.other_than(&[leader]));
        sim.isolate(leader);
        for id in (1..=3).filter(|id| *id != leader) {
            sim.report_gone(id, leader);
        }
        sim.run_until_idle();
        assert_eq!(sim.clients.failure(write), Some(Error::TimeoutLeaderFailed));
        if restarts {
            sim.crash(leader, 0);
            sim.start(leader);
        }
        sim.heal();
        let next = sim.wait_for_leader();
        if leads_again {
            let _outcome = sim.transfer_leader(next, leader);
            sim.run_until("the transfer", |sim| sim.leader() == Some(leader));
        }
        sim.deliver(proposal, false);
        sim.run_ticks(ELECTION_TICKS);
        assert!(!sim.is_applied(write), "restarts: {restarts}, leads again: {leads_again}");
    }
}

#[test]
fn awaited_write_succeeds_when_it_reaches_the_former_leader() {
    for has_term in [true, false] {
        let (mut sim, leader) = settled(8, 3);
        let (write, mut proposal) = sim.delayed_write(sim.other_than(&[leader]));
        if !has_term {
            proposal.log_term = 0;
        }
        sim.isolate(leader);
        sim.run_ticks(4 * ELECTION_TICKS);
        sim.heal();
        sim.deliver(proposal, false);
        sim.run_ticks(2);
        assert!(sim.clients.is_acknowledged(write), "has term: {has_term}");
    }
}

#[test]
fn returned_write_waits_until_its_member_knows_the_next_leader() {
    let (mut sim, leader) = settled(9, 3);
    let follower = sim.other_than(&[leader]);
    let next = sim.other_than(&[leader, follower]);
    sim.cut.insert((next, follower));
    let _outcome = sim.transfer_leader(leader, next);
    let write = sim.write(follower);
    sim.run_until_idle();
    assert_eq!((sim.leader(), sim.clients.pending()), (Some(next), 1));
    sim.heal();
    sim.run_ticks(2);
    assert!(sim.clients.is_acknowledged(write));
}

#[test]
fn write_does_not_fail_early_when_another_leader_or_an_etcd_is_gone() {
    for runs_etcd in [false, true] {
        let (mut sim, mut peer) = settled(10, 3);
        let follower = sim.other_than(&[peer]);
        let (write, _) = sim.delayed_write(follower);
        if !runs_etcd {
            let _outcome = sim.transfer_leader(peer, sim.other_than(&[peer, follower]));
            sim.run_tick();
            peer = sim.wait_for_leader();
        }
        sim.crash(peer, 0);
        let gone = vec![RaftInbound::Gone { peer: MemberId::new(peer), runs_etcd }];
        sim.step(follower, |core, effects| core.inbound(gone, effects));
        sim.wait_for_leader();
        assert_eq!(sim.clients.failure(write), None);
    }
}

#[test]
fn write_is_not_proposed_after_its_client_has_left() {
    let (mut sim, leader) = settled(11, 3);
    let follower = sim.other_than(&[leader]);
    sim.isolate(follower);
    sim.run_tick();
    let write = sim.write(follower);
    sim.clients.forget(follower);
    sim.heal();
    sim.run_ticks(ELECTION_TICKS);
    assert!(!sim.is_applied(write));
}

#[test]
fn quarantined_member_with_the_longest_log_campaigns_late_and_hands_over() {
    let (mut sim, leader) = settled(15, 3);
    let [quarantined, behind] = sim.followers(leader).try_into().unwrap();
    sim.step(quarantined, |core, _| core.request(vec![RaftMessage::SetQuarantined(true)]));
    sim.write(leader);
    sim.run_until_idle_dropping(|message| message.to == behind);
    sim.crash(leader, 0);
    sim.run_ticks(3 * ELECTION_TICKS);
    assert_eq!(sim.leader(), None);
    sim.run_ticks(3 * ELECTION_TICKS);
    assert_eq!(sim.leader(), Some(behind));
}
