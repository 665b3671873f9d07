//! Elections and membership changes while all disks work, but need about an election timeout for
//! each sync.

use std::collections::BTreeMap;

use raft::eraftpb::ConfChangeType;

use super::{ELECTION_TICKS, Sim};
use crate::raft_node::flow_control::APPEND_WINDOW;

const SLOW_SYNC_TICKS: usize = ELECTION_TICKS + 3;

/// A sync that a disk has begun.
struct RunningSync {
    /// Number of writes that the sync stores.
    writes: usize,
    ends_at: usize,
}

/// Runs `count` ticks. Each sync of a member takes `sync_ticks(id)` ticks, and stores all writes
/// that were waiting when it began.
fn run_with_slow_disks(sim: &mut Sim, count: usize, sync_ticks: impl Fn(u64) -> usize) {
    for member in sim.members.values_mut() {
        member.is_disk_stalled = true;
    }
    let mut syncs: BTreeMap<u64, RunningSync> = BTreeMap::new();
    for now in 0..count {
        sim.run_tick();
        for id in sim.running() {
            let Some(sync) = syncs.get(&id) else { continue };
            if sync.ends_at == now {
                store_writes(sim, id, sync.writes);
                syncs.remove(&id);
            }
        }
        sim.run_until_idle();
        for id in sim.running() {
            let writes = sim.members[&id].writes.len();
            if writes > 0 {
                syncs.entry(id).or_insert(RunningSync { writes, ends_at: now + sync_ticks(id) });
            }
        }
    }
}

/// Lets a stalled disk carry out its next `count` writes.
fn store_writes(sim: &mut Sim, id: u64, count: usize) {
    sim.members.get_mut(&id).unwrap().is_disk_stalled = false;
    for _ in 0..count {
        sim.write_next(id);
    }
    sim.members.get_mut(&id).unwrap().is_disk_stalled = true;
}

#[test]
fn election_succeeds_when_each_sync_outlasts_the_election_timeout() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4, 5]] {
        for seed in 0..10 {
            let mut sim = Sim::new(seed, voters);
            let leader = sim.wait_for_leader();
            sim.crash(leader, 0);
            run_with_slow_disks(&mut sim, 30 * ELECTION_TICKS, |_| SLOW_SYNC_TICKS);
            assert!(sim.leader().is_some(), "seed {seed}, {} voters", voters.len());
        }
    }
}

#[test]
fn other_voter_is_elected_when_the_disk_of_a_candidate_stalls() {
    let mut sim = Sim::new(15, &[1, 2, 3, 4, 5]);
    let leader = sim.wait_for_leader();
    sim.run_ticks(2);
    let candidate = sim.other_than(&[leader]);
    sim.members.get_mut(&candidate).unwrap().is_disk_stalled = true;
    let _transfer = sim.transfer_leader(leader, candidate);
    sim.run_until_idle();
    assert!(sim.status(candidate).term > sim.status(leader).term, "the campaign has begun");

    sim.crash(leader, 0);
    sim.run_until("a new leader", |sim| sim.leader().is_some());
    let successor = sim.leader().unwrap();
    assert_ne!(successor, candidate);
    sim.members.get_mut(&candidate).unwrap().is_disk_stalled = false;
    assert_eq!(sim.wait_for_leader(), successor);
}

#[test]
fn leader_stays_when_a_membership_change_is_slow_on_all_disks() {
    for kind in [ConfChangeType::RemoveNode, ConfChangeType::AddLearnerNode] {
        let mut sim = Sim::new(15, &[1, 2, 3]);
        let leader = sim.wait_for_leader();
        sim.run_ticks(2);
        let term = sim.status(leader).term;
        let is_removal = kind == ConfChangeType::RemoveNode;
        let changed = if is_removal { sim.other_than(&[leader]) } else { 4 };
        let change = sim.change_members(leader, kind, changed);
        // A follower whose sync takes a whole election timeout would refuse a leadership transfer,
        // and so hide a needless one.
        let sync_ticks = |id| if id == leader { SLOW_SYNC_TICKS } else { ELECTION_TICKS - 1 };
        run_with_slow_disks(&mut sim, 5 * ELECTION_TICKS, sync_ticks);
        assert!(sim.clients.is_acknowledged(change), "{kind:?}");
        assert_eq!(sim.leader(), Some(leader), "{kind:?}");
        assert_eq!(sim.status(leader).term, term, "{kind:?}");
    }
}

#[test]
fn leader_with_a_full_append_window_sends_heartbeats_during_a_membership_change() {
    for voters in [&[1, 2][..], &[1, 2, 3]] {
        let mut sim = Sim::new(15, voters);
        let leader = sim.wait_for_leader();
        sim.run_ticks(2);
        // The leader stores the change first, so its window fills up before the commit.
        for (id, member) in &mut sim.members {
            member.is_disk_stalled = *id != leader;
        }
        sim.change_members(leader, ConfChangeType::AddLearnerNode, 4);
        sim.run_until_idle();
        sim.members.get_mut(&leader).unwrap().is_disk_stalled = true;
        for _ in 0..2 * APPEND_WINDOW {
            sim.write(leader);
        }
        for id in voters.iter().filter(|id| **id != leader) {
            store_writes(&mut sim, *id, 1);
        }
        sim.run_ticks(3 * ELECTION_TICKS);
        assert_eq!(sim.leader(), Some(leader), "{} voters", voters.len());
    }
}
