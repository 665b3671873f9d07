//! The rules for disks that stay slow or hung.

use std::collections::BTreeMap;

use castd_storage::MemberId;
use raft::StateRole;
use raft::eraftpb::{ConfChangeType, MessageType};

use super::storage::Write;
use super::{ELECTION_TICKS, STALL_TICKS, Sim, settled};
use crate::messages::raft_node::{APPEND_WINDOW, RaftInbound};

const SLOW_SYNC_TICKS: usize = ELECTION_TICKS + 3;
/// The sync time of a hung disk.
const HUNG: usize = 1_000_000;

/// A sync that a disk has begun.
struct RunningSync {
    /// Number of writes that the sync stores.
    writes: usize,
    ends_at: usize,
}

/// Disks whose syncs take time, and store all writes that were waiting when they began.
struct Disks {
    sync_ticks: BTreeMap<u64, usize>,
    syncs: BTreeMap<u64, RunningSync>,
    now: usize,
    /// The leader gets a write at this interval.
    write_interval: Option<usize>,
}

impl Disks {
    fn new(sim: &mut Sim, sync_ticks: impl Fn(u64) -> usize) -> Self {
        let sync_ticks: BTreeMap<_, _> =
            sim.members.keys().map(|id| (*id, sync_ticks(*id))).collect();
        for (id, member) in &mut sim.members {
            member.is_disk_stalled = sync_ticks[id] > 0;
        }
        Self { sync_ticks, syncs: BTreeMap::new(), now: 0, write_interval: None }
    }

    fn with_writes(self, interval: usize) -> Self {
        Self { write_interval: Some(interval), ..self }
    }

    fn run(&mut self, sim: &mut Sim, ticks: usize) {
        for _ in 0..ticks {
            if self.write_interval.is_some_and(|interval| self.now.is_multiple_of(interval))
                && let Some(leader) = sim.leader()
            {
                sim.write(leader);
            }
            sim.run_tick();
            for (id, sync) in self.syncs.extract_if(.., |_, sync| sync.ends_at == self.now) {
                store_writes(sim, id, sync.writes);
            }
            sim.run_until_idle();
            for id in sim.running() {
                let needs_sync = sim.members[&id].writes.iter().any(Write::must_sync);
                let writes = sim.members[&id].writes.len();
                if needs_sync {
                    let ends_at = self.now + self.sync_ticks[&id];
                    self.syncs.entry(id).or_insert(RunningSync { writes, ends_at });
                } else if writes > 0 {
                    store_writes(sim, id, writes);
                }
            }
            self.now += 1;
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
            Disks::new(&mut sim, |_| SLOW_SYNC_TICKS).run(&mut sim, 30 * ELECTION_TICKS);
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
        let sync_ticks = |id| if id == leader { SLOW_SYNC_TICKS } else { ELECTION_TICKS - 1 };
        Disks::new(&mut sim, sync_ticks).run(&mut sim, 5 * ELECTION_TICKS);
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

#[test]
fn election_succeeds_when_it_needs_a_slow_voter() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4]] {
        for sync_ticks in [7, 13, 25, 40, 60] {
            for &slow in voters {
                let (mut sim, leader) = settled(slow, voters);
                if slow == leader {
                    continue;
                }
                let disks = Disks::new(&mut sim, |id| if id == slow { sync_ticks } else { 0 });
                let mut disks = disks.with_writes(2);
                disks.run(&mut sim, 30);
                sim.crash(leader, 0);
                disks.run(&mut sim, 5 * sync_ticks + 6 * ELECTION_TICKS);
                assert!(sim.leader().is_some(), "{voters:?}, {slow} at {sync_ticks}");
                assert_eq!(sim.leaders.len(), 2, "the winner is not deposed");
            }
        }
    }
}

#[test]
fn slow_follower_leaves_an_early_election_to_the_fast_follower() {
    for slow in 1..=3 {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        if slow == leader {
            continue;
        }
        let term = sim.status(leader).term.get();
        let mut disks = Disks::new(&mut sim, |id| if id == slow { 25 } else { 0 }).with_writes(2);
        disks.run(&mut sim, 30);
        sim.crash(leader, 0);
        for id in sim.running() {
            let gone = RaftInbound::Gone { peer: MemberId::new(leader), runs_etcd: false };
            sim.step(id, |core, effects| core.inbound(vec![gone], effects));
        }
        disks.run(&mut sim, 3 * 25);
        let fast = sim.other_than(&[slow]);
        assert_eq!((sim.leader(), sim.status(fast).term.get()), (Some(fast), term + 1));
    }
}

#[test]
fn slow_followers_keep_a_leader_that_is_silent_during_its_own_syncs() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    let mut disks = Disks::new(&mut sim, |id| if id == leader { 0 } else { 22 });
    sim.write(leader);
    disks.run(&mut sim, 1);
    // Like etcd during an fsync, the leader neither ticks nor sends anything.
    let paused = sim.members.get_mut(&leader).unwrap().core.take();
    disks.run(&mut sim, 26);
    sim.members.get_mut(&leader).unwrap().core = paused;
    disks.run(&mut sim, STALL_TICKS);
    assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1));
}

#[test]
fn late_vote_does_not_make_a_former_leader_lead_its_term_again() {
    for restarts in [false, true] {
        let mut sim = Sim::new(15, &[1, 2, 3]);
        let mut votes = Vec::new();
        for _ in 0..3 * ELECTION_TICKS {
            sim.run_tick_dropping(|message| {
                if message.msg_type() == MessageType::MsgRequestVoteResponse {
                    votes.push(message.clone());
                }
                false
            });
        }
        let leader = sim.wait_for_leader();
        if restarts {
            sim.crash(leader, 0);
            sim.start(leader);
        }
        sim.isolate(leader);
        let role = |sim: &Sim| sim.members[&leader].core.as_ref().unwrap().node.raft.state;
        sim.run_until("a pre-vote", |sim| role(sim) == StateRole::PreCandidate);
        sim.heal();
        assert_eq!(votes.len(), 2);
        for vote in votes {
            sim.deliver(vote, false);
        }
        assert_eq!(role(&sim), StateRole::PreCandidate);
    }
}

#[test]
fn leader_stays_when_the_other_disks_are_not_much_faster() {
    for (own, others) in [(29, 25), (40, 40), (25, 13), (13, 7), (90, 80), (0, 40), (0, HUNG)] {
        for write_interval in [1, 17, 100] {
            let (mut sim, leader) = settled(15, &[1, 2, 3]);
            let disks = Disks::new(&mut sim, |id| if id == leader { own } else { others });
            disks.with_writes(write_interval).run(&mut sim, 60 * ELECTION_TICKS);
            let outcome = (sim.leader(), sim.leaders.len());
            assert_eq!(outcome, (Some(leader), 1), "{own} beside {others}, {write_interval}");
        }
    }
}

#[test]
fn leader_hands_over_when_the_other_disks_are_much_faster() {
    for (own, others) in [(23, 0), (50, 7), (HUNG, 7), (HUNG, 13), (HUNG, 25)] {
        for write_interval in [1, 100] {
            let (mut sim, leader) = settled(15, &[1, 2, 3]);
            let term = sim.status(leader).term.get();
            let disks = Disks::new(&mut sim, |id| if id == leader { own } else { others });
            disks.with_writes(write_interval).run(&mut sim, 2 * ELECTION_TICKS + 2 + 8 * others);
            let elected_in = sim.leader().map(|id| sim.status(id).term.get());
            assert_eq!(elected_in, Some(term + 1), "{own} beside {others}, {write_interval}");
            assert_ne!(sim.leader(), Some(leader));
        }
    }
}

#[test]
fn steadily_slow_leader_hands_over_during_its_second_sync() {
    for write_interval in [1, 100] {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        let disks = Disks::new(&mut sim, |id| if id == leader { SLOW_SYNC_TICKS } else { 0 });
        let second_sync_at = write_interval.max(SLOW_SYNC_TICKS);
        disks.with_writes(write_interval).run(&mut sim, second_sync_at + SLOW_SYNC_TICKS);
        assert!(sim.leader().is_some_and(|id| id != leader), "{write_interval}");
    }
}

#[test]
fn leader_stays_when_short_stalls_repeat() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    for stall_ticks in ELECTION_TICKS..2 * ELECTION_TICKS {
        let stalled = Disks::new(&mut sim, |id| if id == leader { HUNG } else { 0 });
        stalled.with_writes(1).run(&mut sim, stall_ticks - 1);
        Disks::new(&mut sim, |_| 0).with_writes(1).run(&mut sim, ELECTION_TICKS);
    }
    assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1));
}

#[test]
fn slow_leader_stays_when_no_successor_reaches_a_majority() {
    let (mut sim, leader) = settled(15, &[1, 2, 3, 4, 5]);
    let followers: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    for one in &followers {
        for other in &followers {
            sim.cut_link(*one, *other);
        }
    }
    let mut disks = Disks::new(&mut sim, |id| if id == leader { 25 } else { 0 }).with_writes(2);
    disks.run(&mut sim, 60 * ELECTION_TICKS);
    let elections = sim.leaders.len();
    disks.run(&mut sim, 60 * ELECTION_TICKS);
    assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), elections));

    sim.heal();
    let disks = Disks::new(&mut sim, |id| if id == leader { HUNG } else { 0 });
    disks.with_writes(2).run(&mut sim, STALL_TICKS + ELECTION_TICKS);
    assert!(sim.leader().is_some_and(|id| id != leader), "a hung leader still gives way");
}

#[test]
fn leader_hands_over_again_to_successors_that_have_led() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    for round in 0..4 {
        let disks = Disks::new(&mut sim, |id| if id == leader { HUNG } else { 0 });
        disks.with_writes(2).run(&mut sim, 2 * ELECTION_TICKS + 4);
        let successor = sim.leader().unwrap();
        assert_ne!(successor, leader, "round {round}");

        Disks::new(&mut sim, |_| 0).run(&mut sim, ELECTION_TICKS);
        let _transfer = sim.transfer_leader(successor, leader);
        sim.run_ticks(ELECTION_TICKS);
        assert_eq!(sim.leader(), Some(leader));
    }
}

#[test]
fn past_stall_of_a_follower_does_not_keep_a_hung_leader() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    let follower = sim.other_than(&[leader]);
    let mut disks = Disks::new(&mut sim, |id| if id == follower { 150 } else { 0 });
    sim.write(leader);
    disks.run(&mut sim, 160);

    let mut disks = Disks::new(&mut sim, |id| if id == leader { HUNG } else { 0 });
    sim.write(leader);
    disks.run(&mut sim, 2 * ELECTION_TICKS + 2);
    assert!(sim.leader().is_some_and(|id| id != leader));
}

#[test]
fn stall_of_all_disks_changes_nothing_even_if_one_disk_stalls_first() {
    for first in 1..=3 {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        sim.members.get_mut(&first).unwrap().is_disk_stalled = true;
        sim.write(leader);
        sim.run_until_idle();
        let mut disks = Disks::new(&mut sim, |_| HUNG).with_writes(1);
        for _ in 0..10 * ELECTION_TICKS {
            sim.read(sim.other_than(&[first]));
            disks.run(&mut sim, 1);
            assert!(sim.running().iter().all(|id| sim.status(*id).keeps_up_with_leader()));
        }
        assert_eq!(sim.clients.reads_done, 10 * ELECTION_TICKS);
        assert!(sim.running().iter().all(|id| sim.status(*id).is_stalled));

        Disks::new(&mut sim, |id| if id == first { 3 } else { 0 }).run(&mut sim, STALL_TICKS);
        assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1));
        assert!(sim.running().iter().all(|id| !sim.status(*id).is_stalled));
    }
}

#[test]
fn slow_leader_that_is_cut_off_steps_down_and_confirms_nothing() {
    for has_etcd_peers in [false, true] {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        sim.step(leader, |core, effects| {
            core.inbound(vec![RaftInbound::EtcdPeers(has_etcd_peers)], effects)
        });
        let mut disks = Disks::new(&mut sim, |_| 22).with_writes(1);
        disks.run(&mut sim, 5 * ELECTION_TICKS);
        sim.isolate(leader);
        sim.read(leader);
        disks.run(&mut sim, 2 * ELECTION_TICKS);
        assert_eq!(sim.status(leader).is_leader, has_etcd_peers);
        assert!(!sim.status(leader).is_quorum_overdue, "etcd is silent for a whole sync");
        disks.run(&mut sim, 2 * ELECTION_TICKS);
        assert_eq!(sim.status(leader).is_quorum_overdue, has_etcd_peers);
        disks.run(&mut sim, STALL_TICKS);
        assert!(!sim.status(leader).is_leader);
        assert_eq!(sim.clients.reads_done, 0);
    }
}

#[test]
fn leader_steps_down_when_it_owes_its_quorum_to_a_hung_disk() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4, 5]] {
        let (mut sim, leader) = settled(15, voters);
        let followers: Vec<u64> = voters.iter().copied().filter(|id| *id != leader).collect();
        let (reached, cut_off) = followers.split_at(followers.len() / 2);
        let hung = if reached.len() == 1 { leader } else { reached[0] };
        for id in cut_off {
            sim.cut_link(leader, *id);
        }
        let disks = Disks::new(&mut sim, |id| if id == hung { HUNG } else { 0 });
        disks.with_writes(2).run(&mut sim, STALL_TICKS + 5 * ELECTION_TICKS);
        let write = sim.write(cut_off[0]);
        sim.run_until_idle();
        assert!(sim.clients.is_acknowledged(write), "{voters:?}");
    }
}

#[test]
fn leader_steps_down_beside_a_hung_disk_when_its_links_work_in_one_direction() {
    let (mut sim, leader) = settled(15, &[1, 2, 3, 4, 5]);
    let [hung, healthy, first, second] = sim.followers(leader).try_into().unwrap();
    for id in [first, second] {
        sim.cut.insert((id, leader));
        sim.cut_link(id, hung);
    }
    let disks = Disks::new(&mut sim, |id| if id == hung { HUNG } else { 0 });
    disks.with_writes(2).run(&mut sim, STALL_TICKS + 10 * ELECTION_TICKS);
    let write = sim.write(healthy);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));
}

/// An append can outlast a request timeout on a working disk, if it waits for a new segment.
#[test]
fn leader_stays_beside_dead_followers_and_a_slow_or_hung_disk() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4], &[1, 2, 3, 4, 5]] {
        for sync_ticks in [STALL_TICKS - 5, 2 * STALL_TICKS, HUNG] {
            let (mut sim, leader) = settled(15, voters);
            let followers = sim.followers(leader);
            for &id in &followers[voters.len() / 2..] {
                sim.crash(id, 0);
            }
            let disks = Disks::new(&mut sim, |id| if id == followers[0] { sync_ticks } else { 0 });
            disks.with_writes(2).run(&mut sim, 4 * STALL_TICKS);
            let outcome = (sim.leader(), sim.leaders.len());
            assert_eq!(outcome, (Some(leader), 1), "{voters:?}, {sync_ticks}");
        }
    }
}

#[test]
fn transfer_waits_for_slow_disks_only_if_the_leader_is_slow_too() {
    for (own, of_target) in [(6, 6), (13, 13), (0, 25), (6, HUNG)] {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        let target = sim.other_than(&[leader]);
        let disks = Disks::new(&mut sim, |id| if id == target { of_target } else { own });
        let mut disks = disks.with_writes(1);
        disks.run(&mut sim, 4 * ELECTION_TICKS);
        let mut transfer = sim.transfer_leader(leader, target);
        let should_succeed = own == of_target;
        disks.run(&mut sim, if should_succeed { 5 * own } else { ELECTION_TICKS });
        assert_eq!(transfer.try_recv().unwrap().is_ok(), should_succeed, "{own} to {of_target}");
        assert_eq!(sim.leader(), Some(if should_succeed { target } else { leader }));
    }
}

#[test]
fn quick_sync_of_the_target_does_not_cut_a_transfer_short() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    let target = sim.other_than(&[leader]);
    for id in [leader, target] {
        sim.members.get_mut(&id).unwrap().is_disk_stalled = true;
    }
    sim.write(leader);
    sim.run_until_idle();
    sim.write(leader);
    let mut transfer = sim.transfer_leader(leader, target);
    // The target syncs the two entries, and then its vote.
    for sync_ticks in [8, 1, 8] {
        sim.run_ticks(sync_ticks);
        store_writes(&mut sim, target, 1);
        sim.run_until_idle();
    }
    sim.members.get_mut(&target).unwrap().is_disk_stalled = false;
    sim.run_until_idle();
    assert_eq!(transfer.try_recv(), Ok(Ok(())));
}

#[test]
fn hung_follower_is_left_behind_and_holds_no_further_messages() {
    for (write_interval, value_bytes) in [(1, 0), (HUNG, 0), (1, 128 << 10)] {
        let (mut sim, leader) = settled(15, &[1, 2, 3]);
        let hung = sim.other_than(&[leader]);
        let disks = Disks::new(&mut sim, |id| if id == hung { HUNG } else { 0 });
        let mut disks = disks.with_writes(write_interval);
        sim.write_padded(leader, value_bytes);
        disks.run(&mut sim, STALL_TICKS - 1);
        assert!(sim.status(hung).keeps_up_with_leader());
        disks.run(&mut sim, 2);
        let held = |sim: &Sim| sim.members[&hung].core.as_ref().unwrap().waiting_messages();
        let held_at_first = held(&sim);
        for _ in 0..3 * STALL_TICKS {
            assert!(sim.status(hung).is_left_behind, "{write_interval}, {value_bytes}");
            disks.run(&mut sim, 1);
        }
        assert_eq!(held(&sim), held_at_first);

        Disks::new(&mut sim, |_| 0).run(&mut sim, ELECTION_TICKS);
        assert!(sim.status(hung).keeps_up_with_leader());
        sim.check_acknowledged_writes(&[1, 2, 3]);
    }
}

#[test]
fn hung_follower_that_is_cut_off_reports_no_leader() {
    let (mut sim, leader) = settled(15, &[1, 2, 3]);
    let hung = sim.other_than(&[leader]);
    sim.write(leader);
    let mut disks = Disks::new(&mut sim, |id| if id == hung { HUNG } else { 3 });
    disks.run(&mut sim, 1);
    sim.isolate(hung);
    disks.run(&mut sim, STALL_TICKS + 2 * ELECTION_TICKS);
    assert_eq!(sim.status(hung).leader, MemberId::NONE);
}

#[test]
fn last_voter_campaigns_only_after_its_log_is_synced() {
    let (mut sim, leader) = settled(15, &[1, 2]);
    let last = sim.other_than(&[leader]);
    for member in sim.members.values_mut() {
        member.is_apply_stalled = true;
    }
    sim.change_members(leader, ConfChangeType::RemoveNode, leader);
    sim.run_until_idle();
    sim.members.get_mut(&last).unwrap().is_disk_stalled = true;
    sim.write(leader);
    sim.run_until_idle();
    sim.crash(leader, 0);
    sim.members.get_mut(&last).unwrap().is_apply_stalled = false;
    sim.run_ticks(2 * STALL_TICKS);
    assert_eq!((sim.status(last).voters, sim.leader()), (1, None));

    sim.members.get_mut(&last).unwrap().is_disk_stalled = false;
    assert_eq!(sim.wait_for_leader(), last);
}
