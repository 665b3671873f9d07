//! Members whose store applies nothing, while their log's disk works.

use raft::eraftpb::MessageType;

use super::narrow_links::NarrowLink;
use super::{BACKLOG_BYTES_MAX, ELECTION_TICKS, STALL_TICKS, STORE_HANDOVER_TICKS, Sim, settled};
use crate::messages::budgets::RaftBudgets;

const VALUE_BYTES: usize = 1 << 20;

fn set_stalled(sim: &mut Sim, id: u64, is_stalled: bool) {
    sim.members.get_mut(&id).unwrap().is_apply_stalled = is_stalled;
}

/// Stalls the leader's store, and writes until its backlog is full.
fn stall_and_fill(sim: &mut Sim, leader: u64) {
    set_stalled(sim, leader, true);
    write_large(sim, leader, backlog_values());
}

/// Number of large values that fill a leader's backlog.
fn backlog_values() -> usize {
    RaftBudgets::with_backlog(BACKLOG_BYTES_MAX).log_bytes as usize / VALUE_BYTES
}

fn write_large(sim: &mut Sim, leader: u64, count: usize) {
    for _ in 0..count {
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
fn leader_with_a_stalled_store_hands_over_when_a_follower_waits_for_its_snapshot() {
    let mut sim = Sim::with_short_logs(15, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let [behind, successor] = sim.followers(leader).try_into().unwrap();
    sim.crash(behind, 0);
    for _ in 0..30 {
        sim.write(leader);
        sim.run_tick();
    }
    stall_and_fill(&mut sim, leader);
    sim.narrow_links.insert(behind, NarrowLink::new(usize::MAX));
    sim.start(behind);
    sim.run_ticks(2 * STALL_TICKS);
    assert_eq!(sim.leader(), Some(successor));
}

#[test]
fn leader_with_a_stalled_store_hands_over_to_followers_that_reach_each_other() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    let [cut_off, successor] = sim.followers(leader).try_into().unwrap();
    sim.cut_link(leader, cut_off);
    stall_and_fill(&mut sim, leader);
    sim.run_ticks(2 * STALL_TICKS);
    let write = sim.write(successor);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));
}

#[test]
fn leader_stays_when_the_other_stores_stall_later_and_still_have_room() {
    for stalled_followers in [1, 2] {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        set_stalled(&mut sim, leader, true);
        sim.write(leader);
        sim.run_ticks(2 * STALL_TICKS);
        write_large(&mut sim, leader, backlog_values() - 1);
        for id in sim.followers(leader).into_iter().take(stalled_followers) {
            set_stalled(&mut sim, id, true);
        }
        write_large(&mut sim, leader, 1);
        sim.run_ticks(4 * STALL_TICKS);
        assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1), "{stalled_followers}");
    }
}

#[test]
fn leader_stays_when_the_other_stores_apply_a_batch_after_each_pause() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    set_stalled(&mut sim, leader, true);
    write_large(&mut sim, leader, backlog_values() - 1);
    let followers = sim.followers(leader);
    for &id in &followers {
        set_stalled(&mut sim, id, true);
    }
    sim.write(leader);
    sim.run_until_idle();
    write_large(&mut sim, leader, 1);
    sim.run_ticks(2 * STALL_TICKS);
    for &id in &followers {
        set_stalled(&mut sim, id, false);
        sim.apply_next(id);
        set_stalled(&mut sim, id, true);
    }
    sim.run_ticks(STALL_TICKS);
    assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1));

    for &id in &followers {
        set_stalled(&mut sim, id, false);
    }
    sim.run_ticks(ELECTION_TICKS);
    assert!(sim.leader().is_some_and(|id| id != leader), "the stall has ended");
}

#[test]
fn leader_with_a_stalled_store_stays_when_its_followers_are_cut_from_each_other() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    let [one, other] = sim.followers(leader).try_into().unwrap();
    sim.cut_link(one, other);
    stall_and_fill(&mut sim, leader);
    sim.run_ticks(4 * STALL_TICKS);
    assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1));
}

#[test]
fn successor_confirms_reads_when_it_reaches_only_the_stalled_store() {
    for loses_first_append in [false, true] {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        let [successor, other] = sim.followers(leader).try_into().unwrap();
        sim.cut_link(successor, other);
        stall_and_fill(&mut sim, leader);
        let _transfer = sim.transfer_leader(leader, successor);
        sim.run_until_idle_dropping(|message| loses_first_append && !message.entries.is_empty());
        sim.write(successor);
        sim.run_ticks(4 * STALL_TICKS);
        sim.read(successor);
        sim.run_until_idle();
        assert_eq!((sim.leaders.len(), sim.clients.reads_done), (2, 1), "{loses_first_append}");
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
fn leader_steps_down_when_a_stalled_store_has_room_but_needs_a_snapshot() {
    let mut sim = Sim::with_short_logs(15, &[1, 2, 3, 4]);
    let leader = sim.wait_for_leader();
    let [sick, healthy, cut_off] = sim.followers(leader).try_into().unwrap();
    set_stalled(&mut sim, sick, true);
    sim.write(leader);
    sim.run_tick();
    sim.narrow_links.insert(sick, NarrowLink::new(usize::MAX));
    for _ in 0..30 {
        sim.write(leader);
        sim.run_until_idle_dropping(|message| message.to == sick);
    }
    sim.cut_link(leader, cut_off);
    sim.write(leader);
    sim.run_ticks(6 * STALL_TICKS);
    let write = sim.write(healthy);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));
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
