//! The state of raft that other actors and the metrics see.

use castd_storage::{Error, LogIndex, MemberId, Term};
use raft::{Raft, StateRole};

use super::log_store::LogStore;
use super::typed::TypedRaft;
use crate::messages::raft_node::RaftStatus;

impl RaftStatus {
    /// Computes the next status from raft's state. Logs a change of the leader as etcd does.
    pub(super) fn next(&self, raft: &Raft<LogStore>, leader: MemberId, applied: LogIndex) -> Self {
        let has_leader_changed = leader != self.leader;
        if has_leader_changed {
            log_leader(raft.own_id(), self.leader, leader, raft.current_term());
        }
        let has_new_leader = has_leader_changed && leader != MemberId::NONE;
        let members = raft.prs().conf();
        Self {
            leader,
            is_leader: raft.state == StateRole::Leader,
            is_learner: !raft.promotable(),
            term: raft.current_term(),
            committed: raft.committed_index(),
            applied,
            leader_changes: self.leader_changes + u64::from(has_new_leader),
            voters: members.voters().ids().len() as u64,
            learners: members.learners().len() as u64,
            ..self.clone()
        }
    }
}

/// Logs that the leader has changed from `before` to `leader`. `own` is the id of this member.
fn log_leader(own: MemberId, before: MemberId, leader: MemberId, term: Term) {
    let change = match (before, leader) {
        (_, MemberId::NONE) => format!("lost leader {before}"),
        (MemberId::NONE, _) => format!("elected leader {leader}"),
        _ => format!("changed leader from {before} to {leader}"),
    };
    tracing::info!(logger = "raft", "raft.node: {own} {change} at term {term}");
}

/// Returns each peer's id and the last log index that it is known to have. Fails if this member is
/// not the leader.
pub(super) fn replication_progress(
    raft: &Raft<LogStore>,
) -> Result<Vec<(MemberId, LogIndex)>, Error> {
    if raft.state != StateRole::Leader {
        return Err(Error::NotLeader);
    }
    let mut peers = Vec::new();
    for (id, progress) in raft.prs().iter() {
        if *id != raft.id {
            peers.push((MemberId::new(*id), LogIndex::new(progress.matched)));
        }
    }
    Ok(peers)
}
