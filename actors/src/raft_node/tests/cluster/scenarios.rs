//! Clusters with at most one fault at a time.

use castd_storage::Error;
use raft::eraftpb::{ConfChangeType, Message, MessageType};

use super::{ELECTION_TICKS, REQUEST_TIMEOUT_TICKS, Sim};
use crate::messages::raft_node::APPEND_WINDOW;

#[test]
fn every_member_serves_reads_and_writes_after_election() {
    let mut sim = Sim::new(1, &[1, 2, 3]);
    sim.wait_for_leader();
    for id in [1, 2, 3] {
        let write = sim.write(id);
        sim.run_until_idle();
        assert!(sim.clients.is_acknowledged(write), "a commit needs no tick");
        for reader in [1, 2, 3] {
            sim.read(reader);
        }
        sim.run_until_idle();
    }
    assert_eq!((sim.clients.reads_done, sim.clients.pending()), (9, 0));
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn same_seed_gives_same_messages() {
    let run = |seed| {
        let mut sim = Sim::new(seed, &[1, 2, 3]);
        for n in 0..30 {
            sim.write(1 + n % 3);
            sim.run_tick();
        }
        // Isolate all members so that elections fail. From then on, the election timeouts are
        // random.
        for id in 1..=3 {
            sim.isolate(id);
        }
        sim.run_ticks(10 * ELECTION_TICKS);
        sim.heal();
        sim.wait_for_leader();
        sim.trace
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6), "the seed determines the election timeouts");
}

#[test]
fn leader_is_elected_within_one_election_timeout() {
    for seed in 0..20 {
        let mut sim = Sim::new(seed, &[1, 2, 3]);
        let mut ticks = 0;
        while sim.leader().is_none() {
            sim.run_tick();
            ticks += 1;
        }
        assert!(ticks <= 4, "the first election took {ticks} ticks");
        let leader = sim.wait_for_leader();
        sim.crash(leader, 0);
        let mut ticks = 0;
        while sim.leader().is_none() {
            sim.run_tick();
            ticks += 1;
        }
        assert!(ticks <= ELECTION_TICKS + 1, "the next election took {ticks} ticks");
    }
}

#[test]
fn requests_wait_for_the_first_leader() {
    let mut sim = Sim::new(2, &[1, 2, 3]);
    let writes: Vec<u64> = (0..6).map(|n| sim.write(1 + n % 3)).collect();
    for id in [1, 2, 3] {
        sim.read(id);
    }
    sim.wait_for_leader();
    sim.run_ticks(2);
    assert!(writes.iter().all(|id| sim.clients.is_acknowledged(*id)));
    assert_eq!((sim.clients.reads_done, sim.clients.pending()), (3, 0));
}

#[test]
fn new_leader_is_elected_when_leader_crashes() {
    let mut sim = Sim::new(3, &[1, 2, 3]);
    let first = sim.wait_for_leader();
    let before = sim.write(first);
    sim.run_until_idle();
    sim.crash(first, 0);
    let follower = sim.other_than(&[first]);
    let second = sim.wait_for_leader();
    assert_ne!(first, second);
    let after = sim.write(follower);
    sim.run_ticks(2);
    assert!(sim.clients.is_acknowledged(before) && sim.clients.is_acknowledged(after));
    sim.start(first);
    sim.wait_for_leader();
    sim.run_ticks(3);
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn request_to_isolated_leader_times_out() {
    let mut sim = Sim::new(4, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.isolate(leader);
    let early = sim.write(leader);
    sim.read(leader);
    let timeout = REQUEST_TIMEOUT_TICKS as usize;
    sim.run_ticks(timeout);
    // The isolated leader has stepped down by now, so the error is `Timeout` rather than
    // `TimeoutConnectionLost`.
    assert_eq!(sim.clients.failure(early), Some(Error::Timeout));
    assert_eq!(sim.clients.read_failures, [Error::Timeout]);

    let other = sim.other_than(&[leader]);
    let write = sim.write(other);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));
}

#[test]
fn forwarded_write_waits_for_the_request_timeout_when_its_leader_is_silent() {
    let mut sim = Sim::new(50, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    sim.isolate(leader);
    // The follower forwards this write to the leader, which is cut off.
    let lost = sim.write(follower);
    sim.run_ticks(REQUEST_TIMEOUT_TICKS as usize - 1);
    assert_eq!(sim.clients.failure(lost), None);
    sim.run_tick();
    assert_eq!(sim.clients.failure(lost), Some(Error::TimeoutLeaderFailed));
}

#[test]
fn requests_after_leader_crash_wait_for_next_leader() {
    let mut sim = Sim::new(51, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    sim.crash(leader, 0);
    sim.run_ticks(1);
    assert_eq!(sim.status(follower).leader.get(), leader, "only the connection is lost yet");
    let write = sim.write(follower);
    sim.read(follower);
    sim.run_ticks(ELECTION_TICKS + 2);
    assert!(sim.clients.is_acknowledged(write));
    assert_eq!(sim.clients.reads_done + sim.clients.read_failures.len(), 1);
}

#[test]
fn write_fails_with_connection_lost_when_follower_cannot_reach_leader() {
    let mut sim = Sim::new(6, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.run_ticks(3 * ELECTION_TICKS);
    let follower = sim.other_than(&[leader]);
    // Cut only the direction from the follower to the leader.
    sim.cut.insert((follower, leader));
    let lost = sim.write(follower);
    sim.run_ticks(REQUEST_TIMEOUT_TICKS as usize + 1);
    assert_eq!(sim.clients.failure(lost), Some(Error::TimeoutConnectionLost));
}

#[test]
fn write_fails_with_leader_changed_when_new_leader_overwrites_it() {
    let mut sim = Sim::new(7, &[1, 2, 3]);
    let old = sim.wait_for_leader();
    sim.isolate(old);
    let write = sim.write(old);
    sim.run_until_idle();
    let other = sim.other_than(&[old]);
    sim.run_until("another leader", |sim| sim.leader().is_some_and(|id| id != old));
    sim.write(other);
    sim.run_until_idle();
    assert_eq!(sim.clients.failure(write), None, "its leader may still win the next election");
    sim.heal();
    sim.wait_for_leader();
    sim.run_ticks(2);
    assert_eq!(sim.clients.failure(write), Some(Error::LeaderChanged));
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn overwritten_write_is_acknowledged_when_another_leader_restores_it() {
    let mut sim = Sim::new(17, &[1, 2, 3, 4, 5]);
    let old = sim.wait_for_leader();
    let ally = sim.other_than(&[old]);
    let others: Vec<u64> =
        sim.running().into_iter().filter(|id| ![old, ally].contains(id)).collect();
    // Cut `old` and `ally` off from the other members, so that the write reaches only `ally`. Two
    // of five members are not a quorum, so the write is not committed.
    for (from, to) in
        others.iter().flat_map(|id| [(old, *id), (*id, old), (ally, *id), (*id, ally)])
    {
        sim.cut.insert((from, to));
    }
    let write = sim.write(old);
    sim.run_until_idle();
    // One of `others` becomes leader. Its entries will reach only the old leader, where they
    // overwrite the write.
    sim.isolate(old);
    let mut is_lost = |message: &Message| {
        message.msg_type() == MessageType::MsgAppend && others.contains(&message.to)
    };
    while !sim.leader().is_some_and(|id| others.contains(&id)) {
        sim.run_tick_dropping(&mut is_lost);
    }
    let new = sim.leader().unwrap();
    sim.cut.retain(|(from, to)| ![(old, new), (new, old)].contains(&(*from, *to)));
    for _ in 0..3 {
        sim.run_tick_dropping(&mut is_lost);
    }
    assert_eq!(sim.status(old).leader.get(), new);
    assert_eq!(sim.clients.failure(write), None, "the entry that overwrote it is not committed");
    // `ally` still has the write in its log. Crash the new leader, so that `ally` wins the next
    // election.
    sim.crash(new, 0);
    sim.heal();
    sim.isolate(old);
    sim.run_until("the ally to lead", |sim| sim.leader() == Some(ally));
    sim.heal();
    sim.start(new);
    sim.run_ticks(3 * ELECTION_TICKS);
    assert!(sim.clients.is_acknowledged(write));
    sim.check_acknowledged_writes(&[1, 2, 3, 4, 5]);
}

#[test]
fn pending_read_fails_with_leader_changed_when_new_leader_is_elected() {
    let mut sim = Sim::new(8, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    sim.isolate(leader);
    sim.read(follower);
    sim.run_until("another leader", |sim| sim.leader().is_some_and(|id| id != leader));
    sim.run_ticks(1);
    assert_eq!(sim.clients.read_failures, [Error::LeaderChanged]);
    assert_eq!(sim.status(follower).failed_read_indexes, 1);
}

#[test]
fn lost_read_index_request_is_repeated() {
    let mut sim = Sim::new(9, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    sim.cut.insert((follower, leader));
    sim.read(follower);
    sim.run_until_idle();
    sim.heal();
    sim.run_ticks(5);
    assert_eq!(sim.clients.reads_done, 1);
    assert_eq!(sim.status(follower).slow_read_indexes, 0, "it was answered in time");
}

#[test]
fn leadership_transfer_needs_no_election_timeout() {
    let mut sim = Sim::new(10, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    let mut response = sim.transfer_leader(leader, follower);
    // All members delay these writes until the new leader is elected.
    let writes: Vec<u64> = [1, 2, 3].into_iter().map(|id| sim.write(id)).collect();
    sim.run_until_idle();
    assert_eq!(response.try_recv(), Ok(Ok(())));
    assert_eq!(sim.leader(), Some(follower));
    assert!(writes.iter().all(|id| sim.clients.is_acknowledged(*id)));

    let mut response = sim.transfer_leader(follower, 0);
    sim.run_until_idle();
    assert_eq!(response.try_recv(), Ok(Ok(())));
    assert_ne!(sim.leader(), Some(follower));
}

#[test]
fn impossible_leadership_transfer_fails() {
    let mut sim = Sim::new(11, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    let cases = [
        (follower, leader, Err(Error::NotLeader)),
        (leader, 9, Err(Error::BadLeaderTransferee)),
        (leader, leader, Ok(())),
    ];
    for (member, to, outcome) in cases {
        assert_eq!(sim.transfer_leader(member, to).try_recv(), Ok(outcome));
    }
    sim.crash(follower, 0);
    let mut response = sim.transfer_leader(leader, follower);
    sim.run_ticks(2 * ELECTION_TICKS);
    assert_eq!(response.try_recv(), Ok(Err(Error::TimeoutLeaderTransfer)));
    let write = sim.write(leader);
    sim.run_ticks(2);
    assert!(sim.clients.is_acknowledged(write), "the leader still leads");
}

#[test]
fn leader_transfers_leadership_when_its_disk_stalls() {
    let mut sim = Sim::new(12, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.members.get_mut(&leader).unwrap().is_disk_stalled = true;
    let write = sim.write(leader);
    sim.run_until_idle();
    assert!(
        !sim.clients.is_acknowledged(write),
        "the leader does not apply an entry before it is durable"
    );
    sim.run_ticks(2 * ELECTION_TICKS + 1);
    assert_ne!(sim.leader(), Some(leader), "it transfers after two election timeouts");
    sim.run_ticks(20 * ELECTION_TICKS);
    assert_ne!(sim.leader(), Some(leader), "it does not campaign while its disk stalls");
    let follower = sim.other_than(&[leader]);
    let write = sim.write(follower);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));
    sim.members.get_mut(&leader).unwrap().is_disk_stalled = false;
    sim.run_ticks(3);
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn leader_with_stalled_disk_steps_down_when_transfer_fails() {
    let mut sim = Sim::new(13, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.members.get_mut(&leader).unwrap().is_disk_stalled = true;
    sim.write(leader);
    // Drop each `MsgTimeoutNow`, so that the transfer fails. All other messages are delivered.
    for _ in 0..4 * ELECTION_TICKS {
        sim.run_tick_dropping(|message| message.msg_type() == MessageType::MsgTimeoutNow);
    }
    assert!(!sim.status(leader).is_leader);
    sim.run_until("another leader", |sim| sim.leader().is_some_and(|id| id != leader));
}

#[test]
fn members_are_added_and_removed() {
    let mut sim = Sim::new(14, &[1]);
    sim.wait_for_leader();
    for id in [2, 3] {
        sim.start_new_member(id);
        sim.change_members(1, ConfChangeType::AddNode, id);
        sim.run_until("the new member to be added", |sim| {
            sim.members[&id].state.conf.voters.contains(&id)
        });
        sim.run_ticks(2);
    }
    let leader = sim.wait_for_leader();
    assert_eq!(sim.status(leader).voters, 3);
    let write = sim.write(3);
    sim.run_ticks(1);
    assert!(sim.clients.is_acknowledged(write));

    // Propose two membership changes at once. The second change must wait for the first.
    sim.start_new_member(4);
    let follower = sim.other_than(&[leader, 4]);
    let changes = [
        sim.change_members(leader, ConfChangeType::AddLearnerNode, 4),
        sim.change_members(follower, ConfChangeType::AddNode, 4),
    ];
    sim.run_ticks(5);
    assert!(changes.iter().all(|id| sim.clients.is_acknowledged(*id)));
    assert_eq!(sim.status(leader).voters, 4);

    // The removed leader steps down, and the others elect a new leader.
    sim.change_members(leader, ConfChangeType::RemoveNode, leader);
    sim.run_ticks(2);
    assert!(!sim.status(leader).is_leader);
    sim.crash(leader, 0);
    let next = sim.wait_for_leader();
    let write = sim.write(next);
    sim.run_ticks(1);
    assert!(sim.clients.is_acknowledged(write));
    let remaining = sim.running();
    sim.check_acknowledged_writes(&remaining);
}

#[test]
fn last_remaining_voter_becomes_leader() {
    let mut sim = Sim::new(15, &[1, 2]);
    let leader = sim.wait_for_leader();
    let other = sim.other_than(&[leader]);
    sim.change_members(leader, ConfChangeType::RemoveNode, leader);
    sim.run_until_idle();
    sim.run_ticks(1);
    assert_eq!(sim.leader(), Some(other));
    let write = sim.write(other);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));
    assert!(!sim.status(leader).is_repeating_removal);
}

#[test]
fn removed_leader_repeats_the_commit_until_the_remaining_voter_has_it() {
    let mut sim = Sim::new(15, &[1, 2]);
    let leader = sim.wait_for_leader();
    let other = sim.other_than(&[leader]);
    let committed = sim.status(leader).committed.get();
    let has_commit = |message: &Message| message.from == leader && message.commit > committed;
    sim.change_members(other, ConfChangeType::RemoveNode, leader);
    sim.run_until_idle_dropping(has_commit);
    for _ in 0..3 {
        sim.run_tick_dropping(has_commit);
    }
    assert!(!sim.status(leader).is_leader && sim.status(leader).is_repeating_removal);
    sim.read(leader);
    sim.run_ticks(2);
    assert_eq!(sim.leader(), Some(other));
    assert!(!sim.status(leader).is_repeating_removal);
    assert_eq!(sim.clients.reads_done, 0);
}

/// Proposes the removal of `removed` through `remaining`, whose disk stalls once it has the entry.
fn remove_with_stalling_disk(sim: &mut Sim, removed: u64, remaining: u64) -> u64 {
    sim.run_ticks(2);
    sim.members.get_mut(&remaining).unwrap().is_disk_stalled = true;
    let removal = sim.change_members(remaining, ConfChangeType::RemoveNode, removed);
    sim.run_until_idle();
    sim.members.get_mut(&remaining).unwrap().is_disk_stalled = false;
    assert!(sim.write_next(remaining));
    sim.members.get_mut(&remaining).unwrap().is_disk_stalled = true;
    sim.run_until_idle();
    removal
}

#[test]
fn remaining_voter_leads_after_a_crash_that_follows_an_acknowledged_removal() {
    for removes_leader in [false, true] {
        let mut sim = Sim::new(15, &[1, 2]);
        let leader = sim.wait_for_leader();
        let removed = if removes_leader { leader } else { sim.other_than(&[leader]) };
        let remaining = sim.other_than(&[removed]);
        let removal = remove_with_stalling_disk(&mut sim, removed, remaining);
        assert!(!sim.clients.is_acknowledged(removal), "the commit index is not on the disk");
        assert_eq!(sim.status(removed).is_repeating_removal, removes_leader);

        sim.members.get_mut(&remaining).unwrap().is_disk_stalled = false;
        sim.run_until_idle();
        assert!(sim.clients.is_acknowledged(removal));
        sim.crash(removed, 0);
        sim.crash(remaining, 0);
        sim.start(remaining);
        assert_eq!(sim.wait_for_leader(), remaining);
    }
}

#[test]
fn follower_learns_of_its_removal_only_after_the_leader_has_synced_the_commit() {
    for later_writes in [0, 1, 2 * APPEND_WINDOW] {
        let mut sim = Sim::new(15, &[1, 2]);
        let leader = sim.wait_for_leader();
        let removed = sim.other_than(&[leader]);
        sim.run_ticks(2);
        sim.members.get_mut(&removed).unwrap().is_disk_stalled = true;
        let removal = sim.change_members(removed, ConfChangeType::RemoveNode, removed);
        sim.run_until_idle();
        sim.members.get_mut(&leader).unwrap().is_disk_stalled = true;
        for _ in 0..later_writes {
            sim.write(leader);
        }
        sim.members.get_mut(&removed).unwrap().is_disk_stalled = false;
        sim.run_until_idle();
        sim.run_ticks(2);
        assert_eq!(sim.members[&removed].state.conf.voters, [1, 2], "{later_writes} writes");

        sim.members.get_mut(&leader).unwrap().is_disk_stalled = false;
        sim.run_until_idle();
        assert!(sim.clients.is_acknowledged(removal), "{later_writes} writes");
    }
}

/// Commits a removal. The leader's disk stores the entry, but stalls on the commit index.
fn remove_and_stall_leader(sim: &mut Sim, removed: u64) {
    let leader = sim.wait_for_leader();
    sim.run_ticks(2);
    for (id, member) in &mut sim.members {
        member.is_disk_stalled = *id != leader;
    }
    sim.change_members(leader, ConfChangeType::RemoveNode, removed);
    sim.run_until_idle();
    for (id, member) in &mut sim.members {
        member.is_disk_stalled = *id == leader;
    }
    sim.run_until_idle();
}

#[test]
fn writes_succeed_when_the_leaders_disk_stalls_on_a_committed_removal() {
    for removed in 1..=4 {
        let mut sim = Sim::new(15, &[1, 2, 3, 4]);
        let leader = sim.wait_for_leader();
        remove_and_stall_leader(&mut sim, removed);
        sim.crash(removed, 0);
        let healthy = sim.other_than(&[leader, removed]);
        let write = sim.write(healthy);
        sim.run_until_idle();
        assert!(sim.clients.is_acknowledged(write), "removal of {removed}");

        sim.run_ticks(2 * ELECTION_TICKS + 1);
        assert_ne!(sim.wait_for_leader(), leader, "removal of {removed}");
    }
}

#[test]
fn removal_completes_after_all_disks_have_stalled_on_it() {
    let mut sim = Sim::new(15, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let removed = sim.other_than(&[leader]);
    remove_and_stall_leader(&mut sim, removed);
    for is_stalled in [true, false] {
        for member in sim.members.values_mut() {
            member.is_disk_stalled = is_stalled;
        }
        sim.run_ticks(5 * ELECTION_TICKS);
    }
    assert_eq!(sim.status(leader).voters, 2);
    let write = sim.write(leader);
    sim.run_until_idle();
    assert!(sim.clients.is_acknowledged(write));
}

#[test]
fn read_overlaps_an_unanswered_request_only_when_it_is_allowed() {
    let mut sim = Sim::new(9, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.read(leader);
    sim.network.clear();
    sim.read(leader);
    assert!(sim.network.is_empty());
    sim.step(leader, |core, _| core.overlap_reads());
    sim.run_until_idle();
    assert_eq!(sim.clients.reads_done, 2);
}

#[test]
fn rejected_membership_change_has_no_effect() {
    let mut sim = Sim::new(16, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.change_members(leader, ConfChangeType::AddNode, 2);
    sim.change_members(leader, ConfChangeType::RemoveNode, 9);
    sim.run_ticks(1);
    assert_eq!((sim.status(leader).voters, sim.clients.pending()), (3, 0));
}

#[test]
fn removed_leader_transfers_to_follower_that_has_not_applied_the_removal() {
    let mut sim = Sim::new(16, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.change_members(leader, ConfChangeType::RemoveNode, leader);
    // Stall the followers' state machines. `MsgTimeoutNow` arrives together with the commit of the
    // removal, so it arrives before the removal is applied.
    let others: Vec<u64> = sim.running().into_iter().filter(|id| *id != leader).collect();
    for id in &others {
        sim.members.get_mut(id).unwrap().is_apply_stalled = true;
    }
    sim.run_until_idle();
    assert!(!sim.status(leader).is_leader);
    for id in &others {
        sim.members.get_mut(id).unwrap().is_apply_stalled = false;
    }
    sim.run_until_idle();
    let has_leader = others.iter().any(|id| sim.status(*id).is_leader);
    assert!(has_leader, "a follower takes over without an election timeout");
}
