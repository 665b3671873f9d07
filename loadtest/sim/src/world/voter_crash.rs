//! Kills the leader, and then the first member that votes, as soon as its vote was received. The
//! candidate is cut off, so that the others elect a leader in a term in which one of them has
//! already voted: it must remember its vote. By chance this is rare even in thousands of worlds.
//!
//! An only voter sends no vote. It loses power instead while its vote for itself waits for the disk.

use raft::eraftpb::{Message, MessageType};
use rand::RngExt;

use super::processes::Termination;
use super::{Event, World};
use crate::fault::Fault;
use crate::time::{MS, Nanos, SECOND};

#[derive(Debug, Default)]
pub(super) enum VoterCrash {
    #[default]
    Inactive,
    /// The leader was killed; the next voter will be.
    Armed,
    /// The voter was killed, and these directions are cut.
    Done(Vec<(u64, u64)>),
}

impl World {
    pub(super) fn start_voter_crash(&mut self, downtime: Nanos) {
        let Some(leader) = self.leader() else { return };
        self.end_voter_crash();
        if self.process(leader).is_some_and(|process| process.actors.raft_status().voters == 1) {
            self.apply_fault(Fault::StallDisk { member: leader, duration: downtime + SECOND });
            let power_cut = Fault::PowerCut { member: leader, downtime: SECOND };
            self.schedule(downtime + SECOND / 2, Event::Fault(power_cut));
        }
        self.terminate_for(leader, Termination::Kill, "process killed", downtime);
        self.network.voter_crash = VoterCrash::Armed;
    }

    pub(super) fn end_voter_crash(&mut self) {
        if let VoterCrash::Done(directions) = std::mem::take(&mut self.network.voter_crash) {
            self.network.cut.remove(&directions);
        }
    }

    /// Handles a received vote.
    pub(super) fn on_vote(&mut self, voter: u64, candidate: u64) {
        let VoterCrash::Armed = self.network.voter_crash else { return };
        let directions = self.all_directions(candidate);
        self.network.cut.add(&directions);
        self.network.voter_crash = VoterCrash::Done(directions);
        let downtime = self.rng.random_range(10 * MS..200 * MS);
        self.terminate_for(voter, Termination::Kill, "voter killed", downtime);
    }
}

/// The voter and the candidate of the first granted vote among the messages.
pub(super) fn granted_vote(messages: &[Message]) -> Option<(u64, u64)> {
    let is_granted = |message: &&Message| {
        message.msg_type() == MessageType::MsgRequestVoteResponse && !message.reject
    };
    messages.iter().find(is_granted).map(|message| (message.from, message.to))
}
