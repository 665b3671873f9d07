//! Applies committed membership changes to the list of members, and translates them for raft.

use castd_storage::cluster::{ClusterState, MemberChange};
use castd_storage::log_entry::{conf_change, decode_member_change};
use castd_storage::mvcc::OperationName;
use castd_storage::{Error, InjectedFault, LogIndex, MemberId, is_injected};
use raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType};

/// The result of a committed membership change, which was either applied or refused.
#[derive(Debug)]
pub(super) struct AppliedChange {
    /// The operation's name, for metrics.
    pub name: OperationName,
    /// The member that is changed.
    pub member_id: MemberId,
    /// The change to pass to raft. If the change was refused or only updates peer URLs, its
    /// `node_id` is 0, which makes raft leave its configuration as it is.
    pub conf_change: ConfChange,
    /// The answer to the proposer.
    pub outcome: Result<(), Error>,
}

/// Applies the membership change in `entry`.
///
/// # Errors
/// When the entry cannot be decoded, or is a joint membership change.
pub(super) fn apply_change(
    cluster: &mut ClusterState,
    entry: &Entry,
) -> Result<AppliedChange, String> {
    if entry.entry_type() != EntryType::EntryConfChange {
        return Err("it is a joint membership change, which castd never proposes".to_owned());
    }
    let change = decode_member_change(&entry.data).map_err(|error| error.to_string())?;
    let outcome = cluster.apply_change(LogIndex::new(entry.index), &change);
    let member_id = change.member_id().to_string();
    match outcome {
        Ok(()) => tracing::info!({ "member-id" = member_id, ?change }, "applied membership change"),
        Err(error) => {
            tracing::warn!({ "member-id" = member_id, ?change, %error }, "refused membership change");
        }
    }
    let name = match change {
        MemberChange::Add { .. } => OperationName::ClusterMemberAdd,
        MemberChange::Promote { .. } => OperationName::ClusterMemberPromote,
        MemberChange::Remove { .. } => OperationName::ClusterMemberRemove,
        MemberChange::Update { .. } => OperationName::ClusterMemberUpdate,
    };
    // Encode the change again, for raft. The proposal id is 0, because no proposer waits for raft's
    // copy.
    let mut conf_change = conf_change(0, &change);
    let keeps_raft_configuration =
        outcome.is_err() || matches!(change, MemberChange::Update { .. });
    if keeps_raft_configuration {
        // raft ignores a change with this id.
        conf_change.node_id = raft::INVALID_ID;
    }
    // Fault injection: add a learner as a voter, to prove that the tests detect this bug.
    if conf_change.change_type() == ConfChangeType::AddLearnerNode
        && is_injected(InjectedFault::LearnerInQuorum)
    {
        conf_change.set_change_type(ConfChangeType::AddNode);
    }
    Ok(AppliedChange { name, member_id: change.member_id(), conf_change, outcome })
}
