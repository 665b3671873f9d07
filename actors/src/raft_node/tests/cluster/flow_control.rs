//! Clusters in which one member cannot keep up.

use castd_storage::MemberId;
use raft::eraftpb::{Message, MessageType};

use super::{BACKLOG_BYTES_MAX, Sim};

const VALUE_BYTES: usize = 4 << 10;

fn has_entries_for(message: &Message, to: u64) -> bool {
    message.to == to && message.msg_type() == MessageType::MsgAppend && !message.entries.is_empty()
}

#[test]
fn follower_drops_entries_beyond_its_backlog_when_its_disk_stalls() {
    let mut sim = Sim::new(60, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let slow = sim.other_than(&[leader]);
    sim.members.get_mut(&slow).unwrap().is_disk_stalled = true;
    for _ in 0..60 {
        // Each read triggers a round of heartbeats, so there are several heartbeat responses per
        // tick.
        for _ in 0..10 {
            sim.write_padded(leader, VALUE_BYTES);
            sim.read(leader);
            sim.run_until_idle();
        }
        sim.run_tick();
        let bytes = log_bytes(&sim, slow);
        // The follower can exceed its limit by one message, which holds at most the entries that
        // were proposed in one tick.
        assert!(bytes <= BACKLOG_BYTES_MAX + 16 * VALUE_BYTES as u64, "{bytes} bytes");
    }
    assert!(sim.status(slow).refused_appends > 0, "the status counts them");
    sim.members.get_mut(&slow).unwrap().is_disk_stalled = false;
    sim.run_ticks(60);
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

#[test]
fn entries_are_resent_with_only_one_heartbeat_response_per_tick() {
    let mut sim = Sim::new(61, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let slow = sim.other_than(&[leader]);
    // The slow follower receives everything, but its acknowledgements are lost.
    let is_lost = |message: &Message| {
        message.from == slow && message.msg_type() == MessageType::MsgAppendResponse
    };
    sim.write(leader);
    sim.run_tick_dropping(is_lost);
    sim.step(leader, |core, effects| {
        core.inbound(vec![super::RaftInbound::Unreachable(MemberId::new(slow))], effects);
    });
    for _ in 0..10 {
        let mut sent = 0;
        sim.run_tick_dropping(|message| {
            sent += usize::from(has_entries_for(message, slow));
            is_lost(message)
        });
        for _ in 0..20 {
            sim.read(leader);
            sim.run_until_idle_dropping(|message| {
                sent += usize::from(has_entries_for(message, slow));
                is_lost(message)
            });
        }
        assert!(sent <= 2, "the same entries were sent {sent} times in a tick");
    }
    assert_eq!(sim.clients.reads_done, 200, "every response counts for the reads");
    sim.write(leader);
    sim.run_ticks(3);
    sim.check_acknowledged_writes(&[1, 2, 3]);
}

/// Bytes of a member's entries in memory, including entries that are not in the log store yet.
fn log_bytes(sim: &Sim, id: u64) -> u64 {
    let log = &sim.members[&id].core.as_ref().unwrap().node.raft.raft_log;
    log.store.bytes() + log.unstable.entries_size as u64
}

/// Creates a cluster whose former leader is cut off. That member has more uncommitted entries than
/// a follower's backlog limit allows. Returns the cluster and the former leader's id.
fn with_overloaded_former_leader(seed: u64) -> (Sim, u64) {
    let mut sim = Sim::new(seed, &[1, 2, 3]);
    let old = sim.wait_for_leader();
    sim.isolate(old);
    for _ in 0..2 * BACKLOG_BYTES_MAX / VALUE_BYTES as u64 {
        sim.write_padded(old, VALUE_BYTES);
    }
    sim.run_until_idle();
    assert!(log_bytes(&sim, old) > BACKLOG_BYTES_MAX);
    sim.run_until("a new leader", |sim| sim.leader().is_some_and(|new| new != old));
    (sim, old)
}

/// Reconnects the former leader, and checks that it follows the new leader.
fn check_recovery(mut sim: Sim, former: u64) {
    sim.heal();
    let leader = sim.leader().unwrap();
    sim.run_until("the former leader to catch up", |sim| {
        sim.status(former).applied == sim.status(leader).applied
    });
    let other = sim.other_than(&[leader, former]);
    sim.crash(other, 0);
    let write = sim.write(leader);
    sim.run_until("a write to be acknowledged by both", |sim| sim.clients.is_acknowledged(write));
    sim.run_ticks(3);
    sim.check_acknowledged_writes(&[leader, former]);
}

#[test]
fn overloaded_former_leader_follows_new_leader() {
    let (sim, former) = with_overloaded_former_leader(62);
    check_recovery(sim, former);
}

#[test]
fn overloaded_former_leader_follows_new_leader_after_restart() {
    let (mut sim, former) = with_overloaded_former_leader(63);
    sim.crash(former, usize::MAX);
    sim.start(former);
    check_recovery(sim, former);
}

#[test]
fn heartbeat_responses_of_unknown_members_are_not_recorded() {
    let mut sim = Sim::new(64, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let term = sim.status(leader).term.get();
    for from in 100..200 {
        let msg_type = MessageType::MsgHeartbeatResponse.into();
        let response = Message { msg_type, from, to: leader, term, ..Message::default() };
        sim.deliver(response, false);
    }
    let responded = &sim.members[&leader].core.as_ref().unwrap().flow_control.responded;
    assert!(responded.len() <= 2, "{responded:?}");
}

#[test]
fn large_probe_is_repeated_only_when_it_is_known_to_be_lost() {
    let mut sim = Sim::new(65, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let far = sim.other_than(&[leader]);
    sim.write_padded(leader, 8 * VALUE_BYTES);
    let mut sent = 0;
    for _ in 0..20 {
        sim.run_tick_dropping(|message| {
            sent += usize::from(has_entries_for(message, far));
            message.to == far && message.msg_type() == MessageType::MsgAppend
        });
    }
    assert!(sent <= 2, "the entry was sent {sent} times");
    sim.run_ticks(2);
    sim.check_acknowledged_writes(&[1, 2, 3]);
}
