//! Counts the votes that arrive after a candidate's election timeout.
//!
//! A voter syncs its vote before it sends the vote. If that takes longer than the election timeout,
//! the candidate has begun its next pre-vote, and raft would ignore the vote in every election. A
//! pre-vote changes neither the term, the vote nor the log. So the member can become a candidate
//! again, as if its timeout had been longer.

use castd_storage::{InjectedFault, MemberId, Term, is_injected};
use raft::eraftpb::Message;
use raft::{Raft, RawNode, StateRole};

use crate::raft_node::internals;
use crate::raft_node::log_store::LogStore;
use crate::raft_node::typed::TypedRaft;

/// An election of this member that is not decided.
#[derive(Debug)]
struct Candidacy {
    term: Term,
    /// The members that have granted their votes, including this member.
    supporters: Vec<MemberId>,
}

#[derive(Debug, Default)]
pub(crate) struct LateVotes {
    candidacy: Option<Candidacy>,
}

impl LateVotes {
    /// Remembers the votes of a candidate. Call it after each batch of input, before any campaign.
    ///
    /// A leader or a follower forgets the votes. A member must not lead twice in one term, and a
    /// follower's log and configuration can change.
    pub(crate) fn observe(&mut self, raft: &Raft<LogStore>) {
        match raft.state {
            StateRole::Candidate => {
                let supporters = internals::supporters(raft);
                self.candidacy = Some(Candidacy { term: raft.current_term(), supporters });
            }
            StateRole::PreCandidate => {}
            _ if is_injected(InjectedFault::LateVoteAfterLeading) => {}
            StateRole::Leader | StateRole::Follower => self.candidacy = None,
        }
    }

    /// Passes a vote response to raft. A late vote first resumes its election.
    pub(crate) fn step_vote(&mut self, node: &mut RawNode<LogStore>, vote: Message) {
        let raft = &node.raft;
        let is_late = raft.state == StateRole::PreCandidate && vote.term == raft.term;
        if is_late
            && !vote.reject
            && !is_injected(InjectedFault::LateVotesIgnored)
            && let Some(candidacy) = self.candidacy.take()
            && candidacy.term == raft.current_term()
        {
            assert_eq!(raft.vote, raft.id, "a candidate keeps its own vote for the whole term");
            debug_assert!(raft.raft_log.last_term() < raft.term, "the term has had a leader");
            internals::resume_candidacy(node, &candidacy.supporters);
        }
        // An error can be ignored: this member campaigns again after its election timeout.
        let _ = node.step(vote);
    }
}
