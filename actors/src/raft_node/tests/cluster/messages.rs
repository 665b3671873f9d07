//! The number of messages that a call needs, and what happens when one of them is lost.

use raft::eraftpb::MessageType;

use super::Sim;
use crate::messages::raft_node::RaftInbound;

fn count_messages(sim: &mut Sim) -> usize {
    let mut count = 0;
    sim.run_until_idle_dropping(|_| {
        count += 1;
        false
    });
    count
}

#[test]
fn followers_do_not_acknowledge_a_commit() {
    let mut sim = Sim::new(1, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    sim.write(leader);
    assert_eq!(
        count_messages(&mut sim),
        6,
        "an append, its response and a commit for each follower"
    );
}

#[test]
fn follower_acknowledges_a_batch_of_appends_once() {
    let mut sim = Sim::new(1, &[1, 2]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    for _ in 0..8 {
        sim.write(leader);
    }
    let appends: Vec<_> = sim.network.drain(..).collect();
    assert_eq!(appends.len(), 8);
    sim.step(follower, |core, effects| core.inbound(vec![RaftInbound::Step(appends)], effects));
    while sim.write_next(follower) {}
    assert_eq!(sim.network.len(), 1);
}

#[test]
fn lost_acknowledgement_of_a_committed_entry_is_repeated() {
    let mut sim = Sim::new(2, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    sim.write(leader);
    sim.run_until_idle_dropping(|message| message.from == follower);
    let mut is_repeated = false;
    sim.run_tick_dropping(|message| {
        is_repeated |=
            message.from == follower && message.msg_type() == MessageType::MsgAppendResponse;
        false
    });
    assert!(is_repeated);
}

#[test]
fn read_at_follower_needs_heartbeats_only_if_two_members_are_no_quorum() {
    for (voters, messages) in [(&[1, 2, 3][..], 2), (&[1, 2, 3, 4], 8), (&[1, 2, 3, 4, 5], 10)] {
        let mut sim = Sim::new(3, voters);
        let leader = sim.wait_for_leader();
        sim.read(sim.other_than(&[leader]));
        assert_eq!(count_messages(&mut sim), messages, "{voters:?}");
        assert_eq!(sim.clients.reads_done, 1);
    }
}

#[test]
fn follower_in_a_later_term_ignores_the_old_leaders_read_index() {
    let mut sim = Sim::new(4, &[1, 2, 3]);
    let leader = sim.wait_for_leader();
    let follower = sim.other_than(&[leader]);
    sim.read(follower);
    sim.step(follower, |core, _| core.node.raft.become_follower(core.node.raft.term + 1, 0));
    sim.run_until_idle();
    assert_eq!(sim.clients.reads_done, 0);
}
