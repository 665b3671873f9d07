//! All changes to raft-rs that `RawNode` has no method for.
//!
//! The fields of `Raft` are public, but raft-rs promises nothing about changing them. Each function
//! names the behaviour that it relies on, and a test checks that behaviour. Read this file before
//! updating raft-rs.

use raft::eraftpb::Message;
use raft::{INVALID_ID, ProgressState, RawNode, ReadState};

use super::log_store::LogStore;
use super::tick::Ticks;
use crate::MemberId;

type Node = RawNode<LogStore>;

/// Ticks a follower or candidate with this election timeout. Returns whether the timeout has
/// passed.
///
/// Relies on: a tick draws no new timeout before it compares, and a timeout resets
/// `election_elapsed`.
pub(super) fn tick_with_timeout(node: &mut Node, timeout: Ticks) -> bool {
    node.raft.set_randomized_election_timeout(timeout.to_raft());
    node.tick();
    node.raft.promotable() && node.raft.election_elapsed == 0
}

/// Advances the election timer to `elapsed`, without a campaign.
///
/// Relies on: only a tick starts a campaign, and `election_elapsed` also ends the leader lease,
/// during which a follower ignores vote requests.
pub(super) fn advance_election_timer(node: &mut Node, elapsed: Ticks) {
    node.raft.election_elapsed = node.raft.election_elapsed.max(elapsed.to_raft());
}

/// Lets a follower answer vote requests at once.
///
/// Relies on: a follower ignores vote requests only while `leader_id` is set, and a heartbeat sets
/// it again.
pub(super) fn forget_leader(node: &mut Node) {
    node.raft.leader_id = INVALID_ID;
}

/// Makes this member a follower without a leader, and restarts its election timer.
///
/// Relies on: the vote is kept within the same term.
pub(super) fn step_down(node: &mut Node) {
    let term = node.raft.term;
    node.raft.become_follower(term, INVALID_ID);
}

/// Tells a voter to campaign at once.
///
/// Relies on: `MsgTimeoutNow` is sent even if the voter lacks entries, unlike in a transfer.
pub(super) fn order_campaign(node: &mut Node, voter: MemberId) {
    node.raft.send_timeout_now(voter.get());
}

/// Ends a transfer of the leadership.
///
/// Relies on: the leader then accepts proposals again.
pub(super) fn abort_transfer(node: &mut Node) {
    node.raft.abort_leader_transfer();
}

/// The messages of the next ready, which may be taken or shortened.
///
/// Relies on: new messages are appended, and raft does not read them again.
pub(super) fn unsent_messages(node: &mut Node) -> &mut Vec<Message> {
    &mut node.raft.msgs
}

/// Takes the confirmed read indexes without a ready.
///
/// Relies on: raft keeps no other record of them, so no ready repeats them.
pub(super) fn take_read_states(node: &mut Node) -> Vec<ReadState> {
    std::mem::take(&mut node.raft.read_states)
}

/// Passes a heartbeat response to a leader, which sends no entries in return.
///
/// Relies on: raft sends no entries to a follower in the state `Snapshot`, but counts its
/// responses.
pub(super) fn step_without_resending(node: &mut Node, response: Message) {
    let from = response.from;
    let mut before = None;
    if let Some(progress) = node.raft.mut_prs().get_mut(from)
        && progress.state != ProgressState::Snapshot
    {
        before = Some((progress.state, progress.paused));
        progress.state = ProgressState::Snapshot;
    }
    // Ignore step errors: raft retransmits.
    let _ = node.step(response);
    if let Some((state, paused)) = before
        && let Some(progress) = node.raft.mut_prs().get_mut(from)
        && progress.state == ProgressState::Snapshot
    {
        progress.state = state;
        progress.paused = paused;
    }
}

/// Lets a leader send its next probe to a follower.
///
/// Relies on: only `paused` holds a probe back.
pub(super) fn resume_probing(node: &mut Node, follower: MemberId) {
    if let Some(progress) = node.raft.mut_prs().get_mut(follower.get()) {
        progress.resume();
    }
}

#[cfg(test)]
#[path = "internals_tests.rs"]
mod tests;
