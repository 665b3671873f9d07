//! Members whose store applies nothing, while their log's disk works.

use raft::eraftpb::MessageType;

use super::{BACKLOG_BYTES_MAX, ELECTION_TICKS, STALL_TICKS, STORE_HANDOVER_TICKS, Sim, settled};
use crate::raft_node::RaftBudgets;

const VALUE_BYTES: usize = 1 << 20;

fn set_stalled(sim: &mut Sim, id: u64, is_stalled: bool) {
    sim.members.get_mut(&id).unwrap().is_apply_stalled = is_stalled;
}

/// Stalls the leader's store, and writes until its backlog is full.
fn stall_and_fill(sim: &mut Sim, leader: u64) {
    set_stalled(sim, leader, true);
    for _ in 0..RaftBudgets::with_backlog(BACKLOG_BYTES_MAX).log_bytes as usize / VALUE_BYTES {
        sim.write_padded(leader, VALUE_BYTES);
        sim.run_until_idle();
    }
}

#[test]
fn leader_with_a_stalled_store_hands_over_once_in_each_interval() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    stall_and_fill(&mut sim, leader);
    sim.run_ticks(STALL_TICKS + 2);
    assert_next_handover_waits(sim, leader);
}

#[test]
fn handover_with_a_long_election_also_begins_the_interval() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    stall_and_fill(&mut sim, leader);
    for _ in 0..3 * STALL_TICKS {
        sim.run_tick_dropping(|message| message.msg_type() == MessageType::MsgRequestVoteResponse);
    }
    while sim.leader().is_none() {
        sim.run_tick_dropping(|message| message.from == leader);
    }
    assert_next_handover_waits(sim, leader);
}

/// Gives the leadership back to the former `leader`, and stalls its store again.
fn assert_next_handover_waits(mut sim: Sim, leader: u64) {
    let successor = sim.leader().unwrap();
    let write = sim.write(successor);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));

    set_stalled(&mut sim, leader, false);
    sim.run_ticks(ELECTION_TICKS);
    let _transfer = sim.transfer_leader(successor, leader);
    sim.run_ticks(ELECTION_TICKS);
    stall_and_fill(&mut sim, leader);
    sim.run_ticks(STORE_HANDOVER_TICKS - STALL_TICKS);
    assert_eq!(sim.leader(), Some(leader));
    sim.run_ticks(STALL_TICKS);
    assert!(sim.leader().is_some_and(|id| id != leader));
}

#[test]
fn leader_with_a_stalled_store_repeats_a_failed_transfer_and_never_steps_down() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    stall_and_fill(&mut sim, leader);
    for _ in 0..3 * STALL_TICKS {
        sim.run_tick_dropping(|message| message.msg_type() == MessageType::MsgTimeoutNow);
        assert_eq!(sim.leader(), Some(leader));
    }
    sim.run_ticks(STALL_TICKS + 2);
    assert!(sim.leader().is_some_and(|id| id != leader));
}

#[test]
fn leader_with_a_stalled_store_stays_beside_a_dead_or_stalled_follower() {
    for is_dead in [false, true] {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        let [sick, healthy] = sim.followers(leader).try_into().unwrap();
        if is_dead {
            sim.crash(sick, 0);
        } else {
            set_stalled(&mut sim, sick, true);
        }
        stall_and_fill(&mut sim, leader);
        sim.run_ticks(4 * STALL_TICKS);
        sim.read(healthy);
        sim.run_until_idle();
        assert_eq!((sim.leaders.len(), sim.clients.reads_done), (1, 1), "{is_dead}");
    }
}

#[test]
fn leader_stays_when_all_stores_stall() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    for id in sim.followers(leader) {
        set_stalled(&mut sim, id, true);
    }
    stall_and_fill(&mut sim, leader);
    sim.run_ticks(4 * STALL_TICKS);
    assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1));
}

#[test]
fn leader_stays_while_its_slow_store_makes_progress() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    stall_and_fill(&mut sim, leader);
    for _ in 0..4 {
        sim.run_ticks(STALL_TICKS - 2);
        sim.write_padded(leader, VALUE_BYTES);
        set_stalled(&mut sim, leader, false);
        sim.apply_next(leader);
        set_stalled(&mut sim, leader, true);
    }
    assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1));
}

#[test]
fn leader_steps_down_when_it_owes_its_quorum_to_a_stalled_store() {
    for voters in [&[1, 2, 3, 4][..], &[1, 2, 3, 4, 5]] {
        let (mut sim, leader) = settled(15, voters);
        let followers = sim.followers(leader);
        for &id in &followers[2..] {
            sim.cut_link(leader, id);
        }
        stall_follower(&mut sim, leader, followers[0]);
        sim.run_ticks(6 * STALL_TICKS);
        let write = sim.write(followers[1]);
        sim.run_until_idle();
        assert!(sim.clients.is_acknowledged(write), "{voters:?}");
    }
}

#[test]
fn leader_stays_beside_dead_followers_and_a_stalled_store() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4], &[1, 2, 3, 4, 5]] {
        let (mut sim, leader) = settled(15, voters);
        let followers = sim.followers(leader);
        for &id in &followers[voters.len() / 2..] {
            sim.crash(id, 0);
        }
        stall_follower(&mut sim, leader, followers[0]);
        sim.run_ticks(3 * STALL_TICKS);
        assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1), "{voters:?}");
    }
}

/// Stalls a follower's store, and writes until that follower drops an entry.
fn stall_follower(sim: &mut Sim, leader: u64, follower: u64) {
    set_stalled(sim, follower, true);
    while sim.status(follower).refused_appends == 0 {
        sim.write_padded(leader, VALUE_BYTES);
        sim.run_until_idle();
    }
}
