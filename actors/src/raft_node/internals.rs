//! Functions that change the state of raft-rs directly, where `RawNode` offers no method.
//!
//! The fields of `Raft` are public, but raft-rs promises nothing about changing them. So each
//! function states what it assumes about raft-rs, and a test checks that assumption. Read this file
//! before updating raft-rs.

use castd_storage::MemberId;
use raft::eraftpb::Message;
use raft::{INVALID_ID, ProgressState, Raft, RawNode, ReadOnlyOption, ReadState, StateRole};

use super::log_store::LogStore;
use super::tick::Ticks;

type Node = RawNode<LogStore>;

/// Advances the clock of a follower or candidate by one tick, with `timeout` as its election
/// timeout. Returns whether the timeout has expired.
///
/// Assumes that raft does not choose a new random timeout before it checks the timer, and that it
/// resets `election_elapsed` when the timeout expires.
pub(super) fn tick_with_timeout(node: &mut Node, timeout: Ticks) -> bool {
    node.raft.set_randomized_election_timeout(timeout.to_raft());
    node.tick();
    // Only a member that can become leader times out.
    node.raft.promotable() && node.raft.election_elapsed == 0
}

/// Advances the election timer to `elapsed`, without starting a campaign.
///
/// Assumes that raft checks for an election timeout only in a tick. Also assumes that
/// `election_elapsed` measures the leader lease, which is the time during which a follower ignores
/// vote requests.
pub(super) fn advance_election_timer(node: &mut Node, elapsed: Ticks) {
    node.raft.election_elapsed = node.raft.election_elapsed.max(elapsed.to_raft());
}

/// Clears a follower's leader, so that the follower answers vote requests at once.
///
/// Assumes that a follower ignores vote requests only while `leader_id` is set, and that the
/// leader's next heartbeat sets `leader_id` again.
pub(super) fn forget_leader(node: &mut Node) {
    node.raft.leader_id = INVALID_ID;
}

/// Makes this member a follower without a leader, and restarts its election timer.
///
/// Assumes that raft keeps this member's vote, since the term does not change.
pub(super) fn step_down(node: &mut Node) {
    let term = node.raft.term;
    node.raft.become_follower(term, INVALID_ID);
}

/// The members that have granted their votes to this candidate.
pub(super) fn supporters(raft: &Raft<LogStore>) -> Vec<MemberId> {
    let granted = raft.prs().votes().iter().filter(|(_, is_granted)| **is_granted);
    granted.map(|(id, _)| MemberId::new(*id)).collect()
}

/// Makes a pre-candidate a candidate of its current term again, with the votes of `supporters`.
///
/// Assumes that a candidate which begins a pre-vote changes only its role and its tally of votes.
pub(super) fn resume_candidacy(node: &mut Node, supporters: &[MemberId]) {
    node.raft.state = StateRole::Candidate;
    node.raft.mut_prs().reset_votes();
    for id in supporters {
        node.raft.mut_prs().record_vote(id.get(), true);
    }
}

/// Tells a voter to campaign at once.
///
/// Assumes that raft sends `MsgTimeoutNow` even if the voter lacks entries. A regular leadership
/// transfer would wait until the voter has caught up.
pub(super) fn order_campaign(node: &mut Node, voter: MemberId) {
    node.raft.send_timeout_now(voter.get());
}

/// Aborts a leadership transfer.
///
/// Assumes that the leader then accepts proposals again.
pub(super) fn abort_transfer(node: &mut Node) {
    node.raft.abort_leader_transfer();
}

/// The messages that raft would put into its next `Ready`. The caller may remove messages, or
/// remove entries from a message.
///
/// Assumes that raft only adds new messages at the end, and never reads earlier messages again.
pub(super) fn unsent_messages(node: &mut Node) -> &mut Vec<Message> {
    &mut node.raft.msgs
}

/// Takes the confirmed read indexes directly from raft, instead of from its next `Ready`.
///
/// Assumes that raft keeps no other copy of these read indexes, so that no later `Ready` repeats
/// them.
pub(super) fn take_read_states(node: &mut Node) -> Vec<ReadState> {
    std::mem::take(&mut node.raft.read_states)
}

/// Passes a heartbeat response to raft on the leader, but prevents raft from sending entries to
/// that follower. To achieve this, the follower's progress is temporarily set to the state
/// `Snapshot`.
///
/// Assumes that raft sends no entries to a follower in the state `Snapshot`, but still counts that
/// follower's heartbeat responses.
pub(super) fn step_without_resending(node: &mut Node, response: Message) {
    let from = response.from;
    let mut saved = None;
    if let Some(progress) = node.raft.mut_prs().get_mut(from)
        && progress.state != ProgressState::Snapshot
    {
        saved = Some((progress.state, progress.paused));
        progress.state = ProgressState::Snapshot;
    }
    // Ignore step errors: raft retransmits.
    let _ = node.step(response);
    // Restore the follower's progress, unless raft has changed its state during the step.
    if let Some((state, paused)) = saved
        && let Some(progress) = node.raft.mut_prs().get_mut(from)
        && progress.state == ProgressState::Snapshot
    {
        progress.state = state;
        progress.paused = paused;
    }
}

/// Makes a leader answer a read index request without a round of heartbeats.
///
/// Assumes that the option `LeaseBased` skips only that round: the leader still answers only after
/// it has committed an entry of its term, and the response carries that term.
pub(super) fn answer_read_index(node: &mut Node, request: Message) {
    node.raft.read_only.option = ReadOnlyOption::LeaseBased;
    // Ignore step errors: the follower retries.
    let _ = node.step(request);
    node.raft.read_only.option = ReadOnlyOption::Safe;
}

/// Lets a leader send its next probe to a follower. A probe is an append message that finds out
/// where the follower's log ends.
///
/// Assumes that only the flag `paused` keeps raft from sending the probe.
pub(super) fn resume_probing(node: &mut Node, follower: MemberId) {
    if let Some(progress) = node.raft.mut_prs().get_mut(follower.get()) {
        progress.resume();
    }
}

#[cfg(test)]
#[path = "internals_tests.rs"]
mod tests;
