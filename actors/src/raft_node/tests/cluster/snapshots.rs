//! Members that are so far behind that they need a snapshot.

use raft::eraftpb::{ConfChangeType, Message, MessageType};

use super::{ELECTION_TICKS, Sim};

/// Creates a cluster with a crashed follower that needs a snapshot, because the leader has
/// compacted the entries that the follower lacks. Returns the cluster, the leader's id and the
/// follower's id.
fn with_follower_behind(seed: u64) -> (Sim, u64, u64) {
    let mut sim = Sim::with_short_logs(seed, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let behind = sim.other_than(&[leader]);
    sim.write(leader);
    sim.run_ticks(1);
    sim.crash(behind, 0);
    for _ in 0..60 {
        sim.write(leader);
        sim.run_until_idle();
    }
    for id in [1, 2, 3] {
        sim.checkpoint(id);
    }
    (sim, leader, behind)
}

#[test]
fn restarted_follower_receives_snapshot_and_follows() {
    let (mut sim, leader, behind) = with_follower_behind(1);
    sim.start(behind);
    sim.run_ticks(5);
    assert_eq!(sim.snapshots_installed, 1);
    sim.check_acknowledged_writes(&[1, 2, 3]);

    // Crash the third member, so that the next write needs the follower's acknowledgement. Then
    // restart the follower, which must recover from the installed snapshot.
    let third = sim.other_than(&[leader, behind]);
    sim.crash(third, 0);
    let write = sim.write(behind);
    sim.run_ticks(2);
    assert!(sim.clients.is_acknowledged(write));
    sim.crash(behind, 0);
    sim.start(behind);
    sim.run_ticks(5);
    assert_eq!(sim.snapshots_installed, 1, "the log continues after the snapshot");
    sim.check_acknowledged_writes(&[leader, behind]);
}

#[test]
fn learner_receives_snapshot_and_is_promoted() {
    let mut sim = Sim::with_short_logs(2, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    for _ in 0..40 {
        sim.write(leader);
        sim.run_until_idle();
    }
    sim.start_new_member(4);
    sim.change_members(leader, ConfChangeType::AddLearnerNode, 4);
    sim.run_ticks(5);
    assert_eq!(sim.snapshots_installed, 1);
    assert!(sim.status(4).is_learner);
    sim.check_acknowledged_writes(&[1, 2, 3, 4]);
    sim.read(4);
    sim.change_members(leader, ConfChangeType::AddNode, 4);
    sim.run_ticks(2);
    assert!(!sim.status(4).is_learner);
    assert_eq!((sim.clients.reads_done, sim.clients.pending()), (1, 0));
}

#[test]
fn member_responds_to_heartbeats_while_it_installs_snapshot() {
    let (mut sim, leader, behind) = with_follower_behind(3);
    let third = sim.other_than(&[leader, behind]);
    sim.start(behind);
    sim.crash(third, 0);
    // Stall the installation of the snapshot. The leader keeps its quorum only if the installing
    // member still responds to heartbeats.
    sim.members.get_mut(&behind).unwrap().is_apply_stalled = true;
    sim.run_ticks(5 * ELECTION_TICKS);
    assert_eq!(sim.snapshots_installed, 0);
    assert_eq!(sim.leader(), Some(leader));
    let write = sim.write(leader);
    sim.run_ticks(5);
    assert!(
        !sim.clients.is_acknowledged(write),
        "the member acknowledges nothing before it has installed"
    );
    sim.members.get_mut(&behind).unwrap().is_apply_stalled = false;
    sim.run_ticks(5);
    assert!(sim.clients.is_acknowledged(write));
    sim.check_acknowledged_writes(&[leader, behind]);
}

#[test]
fn member_recovers_from_crash_between_installed_snapshot_and_marker() {
    let (mut sim, leader, behind) = with_follower_behind(4);
    sim.start(behind);
    sim.members.get_mut(&behind).unwrap().is_disk_stalled = true;
    sim.run_ticks(5);
    assert_eq!(sim.snapshots_installed, 1, "the checkpoint does not wait for the log");
    sim.crash(behind, 0);
    sim.members.get_mut(&behind).unwrap().is_disk_stalled = false;
    sim.start(behind);
    sim.run_ticks(5);
    sim.check_acknowledged_writes(&[leader, behind]);
    assert_eq!(sim.snapshots_installed, 1);
}

#[test]
fn lost_snapshot_is_sent_again() {
    let (mut sim, _, behind) = with_follower_behind(5);
    sim.start(behind);
    let mut lost = 0;
    for _ in 0..5 {
        for id in sim.running() {
            sim.tick(id);
        }
        while let Some(message) = sim.network.pop_front() {
            let lose = lost == 0 && message.msg_type() == MessageType::MsgSnapshot;
            lost += u32::from(lose);
            sim.deliver(message, lose);
        }
        sim.run_until_idle();
    }
    assert_eq!((lost, sim.snapshots_installed), (1, 1));
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn leader_keeps_log_for_follower_that_installs_snapshot() {
    let (mut sim, leader, behind) = with_follower_behind(6);
    sim.start(behind);
    sim.members.get_mut(&behind).unwrap().is_apply_stalled = true;
    sim.run_ticks(3);
    for _ in 0..60 {
        sim.write(leader);
        sim.run_until_idle();
    }
    sim.members.get_mut(&behind).unwrap().is_apply_stalled = false;
    sim.run_ticks(5);
    assert_eq!(sim.snapshots_installed, 1, "later entries are in the log");
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn leader_keeps_log_until_follower_with_installed_snapshot_follows_it() {
    let (mut sim, leader, behind) = with_follower_behind(9);
    sim.start(behind);
    let is_lost =
        |message: &Message| message.to == behind && message.msg_type() == MessageType::MsgAppend;
    for _ in 0..3 {
        sim.run_tick_dropping(is_lost);
    }
    assert_eq!(sim.snapshots_installed, 1);
    for _ in 0..60 {
        sim.write(leader);
        sim.run_until_idle_dropping(is_lost);
    }
    sim.run_ticks(5);
    assert_eq!(sim.snapshots_installed, 1, "later entries are in the log");
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn member_does_not_campaign_before_installed_snapshot_is_durable() {
    let (mut sim, leader, behind) = with_follower_behind(8);
    sim.start(behind);
    sim.members.get_mut(&behind).unwrap().is_disk_stalled = true;
    while sim.snapshots_installed == 0 {
        sim.run_tick();
    }
    let mut timeout_now = Message { from: leader, to: behind, ..Message::default() };
    timeout_now.term = sim.status(behind).term.get();
    timeout_now.set_msg_type(MessageType::MsgTimeoutNow);
    sim.deliver(timeout_now, false);
    sim.members.get_mut(&behind).unwrap().is_disk_stalled = false;
    sim.run_ticks(5);
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn failing_snapshot_is_sent_with_increasing_backoff() {
    let (mut sim, _, behind) = with_follower_behind(31);
    sim.start(behind);
    let mut sent = Vec::new();
    for tick in 0..6 * ELECTION_TICKS {
        sim.run_tick_dropping(|message| {
            let is_snapshot = message.msg_type() == MessageType::MsgSnapshot;
            if is_snapshot {
                sent.push(tick);
            }
            is_snapshot
        });
    }
    assert!(sent.len() >= 6, "sent only at ticks {sent:?}");
    let pauses: Vec<usize> = sent.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(pauses.is_sorted(), "{pauses:?}");
    let longest = pauses.last().copied().unwrap_or_default();
    assert!((ELECTION_TICKS..=ELECTION_TICKS + 2).contains(&longest), "{pauses:?}");
    sim.run_ticks(2 * ELECTION_TICKS);
    assert_eq!(sim.snapshots_installed, 1);
    sim.check_acknowledged_writes(&[1, 2, 3]);
}
