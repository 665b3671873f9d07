//! The state of raft that other actors and the metrics see.

use std::collections::BTreeSet;
use std::sync::Arc;

use castd_storage::{Error, LogIndex, MemberId, Term};
use raft::{Raft, StateRole};

use super::log_store::LogStore;
use super::typed::TypedRaft;
use crate::framework::Published;

/// Maximum number of committed entries that may wait to be applied. Above this number, client
/// requests are refused, as in etcd.
const APPLY_BACKLOG_MAX: u64 = 5000;

/// The state of raft on this member. RaftNode publishes it after each change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The leader's member id; [`MemberId::NONE`] when no leader is known.
    pub leader: MemberId,
    /// Whether this member leads.
    pub is_leader: bool,
    /// Whether this member is the leader and was elected before its election timeout would have
    /// expired. Such an early election starts when the previous leader is reported as gone.
    pub is_elected_early: bool,
    /// Whether this member leads, and has put off its quorum check for longer than a sync takes.
    pub is_quorum_overdue: bool,
    /// Whether this member is a learner, or otherwise not a voter.
    pub is_learner: bool,
    /// The current term.
    pub term: Term,
    /// The last committed index.
    pub committed: LogIndex,
    /// The last index that the state machine has applied.
    pub applied: LogIndex,
    /// Number of leader elections seen, the first one included.
    pub leader_changes: u64,
    /// Number of voters, as of the last applied membership change.
    pub voters: u64,
    /// Number of learners, as of the last applied membership change.
    pub learners: u64,
    /// Number of read index requests that timed out, plus the number of answers that came too late.
    pub slow_read_indexes: u64,
    /// Number of read index requests that failed because the leader changed.
    pub failed_read_indexes: u64,
    /// Number of append messages dropped because this member's disk or state machine was too
    /// far behind.
    pub refused_appends: u64,
    /// Whether this member, while it was the leader, committed its own removal, and is still
    /// telling a follower about that commit.
    pub is_repeating_removal: bool,
    /// Whether appends wait for this member's disk, and none has finished for a request timeout.
    pub is_stalled: bool,
    /// Whether this member is stalled while the other members commit entries.
    pub is_left_behind: bool,
    /// Whether this member refuses writes, because it is the only voter and its directory is gone.
    pub is_directory_lost: bool,
    /// On the leader, the ids of the leases whose revocation is in its log, but not applied yet.
    pub unapplied_revocations: Arc<BTreeSet<i64>>,
}

impl Published<RaftStatus> {
    /// Waits until this member's leader is no longer `leader`. Losing the leader counts as a
    /// change.
    pub(crate) async fn wait_for_leader_change(&self, leader: MemberId) {
        // This cannot fail, because `self` keeps the channel open.
        let _ = self.subscribe().wait_for(|status| status.leader != leader).await;
    }
}

impl RaftStatus {
    /// Whether this member has a leader, and its disk lets it learn of the leader's changes.
    pub fn keeps_up_with_leader(&self) -> bool {
        self.leader != MemberId::NONE && !self.is_left_behind
    }

    /// Whether client requests must be refused because too many committed entries wait to be
    /// applied.
    pub fn is_apply_overloaded(&self) -> bool {
        self.committed > self.applied + APPLY_BACKLOG_MAX
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apply_is_overloaded_when_more_than_5000_committed_entries_wait() {
        let status = |committed| RaftStatus {
            committed: LogIndex::new(committed),
            applied: LogIndex::new(100),
            ..RaftStatus::default()
        };
        assert!(!status(5100).is_apply_overloaded());
        assert!(status(5101).is_apply_overloaded());
    }
}
