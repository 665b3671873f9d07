//! Checks the assumptions that `internals` makes about raft-rs, using raft-rs without RaftCore. The
//! tested node is member 1, one of three voters.

use castd_storage::EntryId;
use raft::eraftpb::MessageType::{self, *};
use raft::eraftpb::{ConfState, HardState};
use raft::{Config, StateRole};

use super::*;
use crate::raft_node::logger::logger;

fn message(kind: MessageType, from: u64, term: u64) -> Message {
    Message { msg_type: kind.into(), from, to: 1, term, ..Message::default() }
}

fn sent(node: &mut Node) -> Vec<(MessageType, u64)> {
    unsent_messages(node).drain(..).map(|message| (message.msg_type(), message.to)).collect()
}

/// Returns a node that is a follower in term 1, with member 2 as its leader.
fn follower() -> Node {
    let voters = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
    let log = LogStore::new(EntryId::default(), HardState::default(), voters, Vec::new());
    let config = Config { election_tick: 10, check_quorum: true, pre_vote: true, ..Config::new(1) };
    let mut node = RawNode::new(&config, log, &logger()).unwrap();
    node.step(message(MsgHeartbeat, 2, 1)).unwrap();
    sent(&mut node);
    node
}

/// Returns a node that is the leader of term 2, with one committed entry. Member 3 has not answered
/// the leader's first append message.
fn leader() -> Node {
    let mut node = follower();
    node.campaign().unwrap();
    node.step(message(MsgRequestPreVoteResponse, 2, 2)).unwrap();
    node.step(message(MsgRequestVoteResponse, 2, 2)).unwrap();
    let mut ready = node.ready();
    node.mut_store().append(ready.take_entries());
    node.advance(ready);
    node.step(Message { index: 1, ..message(MsgAppendResponse, 2, 2) }).unwrap();
    assert_eq!((node.raft.state, node.raft.raft_log.committed), (StateRole::Leader, 1));
    sent(&mut node);
    node
}

fn answers_pre_vote(node: &mut Node) -> bool {
    node.step(message(MsgRequestPreVote, 3, 2)).unwrap();
    sent(node).contains(&(MsgRequestPreVoteResponse, 3))
}

#[test]
fn follower_campaigns_exactly_at_the_given_timeout() {
    for timeout in 10..20 {
        let mut node = follower();
        assert_eq!(
            (1..30).find(|_| tick_with_timeout(&mut node, Ticks::new(timeout))),
            Some(timeout)
        );
        assert_eq!(node.raft.state, StateRole::PreCandidate);
    }
}

#[test]
fn advanced_timer_allows_votes_and_starts_no_campaign() {
    let mut node = follower();
    for (elapsed, answers) in [(9, false), (10, true), (100, true)] {
        advance_election_timer(&mut node, Ticks::new(elapsed));
        assert_eq!((answers_pre_vote(&mut node), node.raft.state), (answers, StateRole::Follower));
    }
    assert!(tick_with_timeout(&mut node, Ticks::new(19)));
}

#[test]
fn forgotten_leader_allows_votes_until_its_next_heartbeat() {
    let mut node = follower();
    forget_leader(&mut node);
    assert!(answers_pre_vote(&mut node));
    node.step(message(MsgHeartbeat, 2, 1)).unwrap();
    assert!(!answers_pre_vote(&mut node));
}

#[test]
fn leader_that_steps_down_keeps_term_and_vote() {
    let mut node = leader();
    step_down(&mut node);
    let raft = &node.raft;
    assert_eq!((raft.state, raft.leader_id, raft.term, raft.vote), (StateRole::Follower, 0, 2, 1));
}

#[test]
fn orders_to_campaign_are_sent_in_order_and_once() {
    let mut node = leader();
    order_campaign(&mut node, MemberId::new(3));
    order_campaign(&mut node, MemberId::new(2));
    assert_eq!(sent(&mut node), [(MsgTimeoutNow, 3), (MsgTimeoutNow, 2)]);
    assert!(node.ready().messages().is_empty());
}

#[test]
fn aborted_transfer_allows_proposals() {
    let mut node = leader();
    node.transfer_leader(3);
    assert!(node.propose(Vec::new(), vec![1]).is_err());
    abort_transfer(&mut node);
    assert!(node.propose(Vec::new(), vec![1]).is_ok());
}

#[test]
fn response_without_resending_confirms_a_read_once() {
    let mut node = leader();
    node.read_index(vec![7]);
    sent(&mut node);
    let response = Message { context: vec![7].into(), ..message(MsgHeartbeatResponse, 3, 2) };
    step_without_resending(&mut node, response.clone());
    assert_eq!((sent(&mut node), take_read_states(&mut node).len()), (Vec::new(), 1));
    node.step(response).unwrap();
    assert_eq!(sent(&mut node), [(MsgAppend, 3)], "a plain step resends");
    assert!(node.ready().read_states().is_empty());
}

#[test]
fn resumed_follower_gets_the_next_probe() {
    let mut node = leader();
    for is_resumed in [false, true] {
        node.propose(Vec::new(), vec![1]).unwrap();
        assert_eq!(sent(&mut node).contains(&(MsgAppend, 3)), is_resumed);
        resume_probing(&mut node, MemberId::new(3));
    }
}

#[test]
fn resumed_candidate_wins_its_term_with_a_late_vote() {
    let mut node = follower();
    node.campaign().unwrap();
    node.step(message(MsgRequestPreVoteResponse, 2, 2)).unwrap();
    let supporters = supporters(&node.raft);
    assert_eq!(supporters, [MemberId::new(1)], "a pre-vote is no vote");
    let hard_state = node.raft.hard_state();
    node.campaign().unwrap();
    node.step(message(MsgRequestVoteResponse, 2, 2)).unwrap();
    assert_eq!((node.raft.state, node.raft.hard_state()), (StateRole::PreCandidate, hard_state));

    resume_candidacy(&mut node, &supporters);
    node.step(message(MsgRequestVoteResponse, 2, 2)).unwrap();
    assert_eq!((node.raft.state, node.raft.term), (StateRole::Leader, 2));
}
