//! `--force-new-cluster`: turns one member into a cluster of its own, when the other members are
//! lost.

use castd_storage::checkpoint::CheckpointInfo;
use castd_storage::cluster::{ClusterState, MemberChange, MemberInfo};
use castd_storage::log_entry::{conf_change, decode_member_change};
use castd_storage::mvcc::StoreMeta;
use castd_storage::wal::{Append, Wal};
use castd_storage::{LogIndex, MemberId};
use prost::Message;
use raft::eraftpb::{Entry, EntryType};

use super::directories::{Log, OpenError};

/// Makes this member the only voter, by appending membership changes to the log and marking them as
/// committed. The changes are durable on return, and a second call appends nothing. `initial`
/// supplies the member's peer URLs in case the cluster does not know the member.
///
/// Entries beyond the commit index on disk are kept, because that index may lag behind writes that
/// were acknowledged to clients. The exception is a membership change beyond the commit index: that
/// change and all later entries are dropped.
///
/// # Errors
/// When the member was removed from its cluster or has not joined it yet, or when the log
/// cannot be read or written.
pub(super) fn force_new_cluster(
    wal: &mut Wal,
    log: &mut Log,
    checkpoint: &CheckpointInfo,
    meta: &StoreMeta,
    initial: &ClusterState,
) -> Result<(), OpenError> {
    let applied = checkpoint.applied_index.get();
    let commit = log.hard_state.commit.max(applied);
    let has_joined = commit > 0;
    if !has_joined {
        return Err(OpenError::Mismatch(
            "this member has not joined its cluster yet, so it cannot become a new cluster"
                .to_owned(),
        ));
    }
    // Drop the first uncommitted membership change, and all entries after it.
    let is_uncommitted_change =
        |entry: &Entry| entry.index > commit && entry.entry_type() != EntryType::EntryNormal;
    let kept_count =
        log.entries.iter().position(is_uncommitted_change).unwrap_or(log.entries.len());
    let last_kept_index = log.entries[..kept_count].last().map_or(applied, |entry| entry.index);
    let truncated_count = log.entries.len() - kept_count;
    log.entries.truncate(kept_count);
    // Build the entries that leave this member as the only one.
    let cluster = cluster_after_changes(&meta.cluster, &log.entries)?;
    let changes = changes_to_single_member(cluster, meta.member_id, initial)?;
    let mut added: Vec<Entry> = changes.iter().map(conf_change_entry).collect();
    if added.is_empty() && truncated_count > 0 {
        // The WAL drops entries only when a new entry overwrites them. So append an empty entry at
        // the index of the first dropped entry.
        added.push(Entry::default());
    }
    if added.is_empty() {
        return Ok(());
    }
    let term = log.hard_state.term;
    let new_indexes = last_kept_index + 1..;
    for (entry, index) in added.iter_mut().zip(new_indexes) {
        entry.index = index;
        entry.term = term;
    }
    // Mark the whole log as committed, and make it durable.
    log.hard_state.commit = last_kept_index + added.len() as u64;
    wal.append(&Append {
        entries: added.clone(),
        hard_state: Some(log.hard_state),
        must_sync: true,
        ..Append::default()
    })?;
    wal.write()?;
    wal.sync()?;
    log.entries.extend(added);
    tracing::warn!(
        members_changed = changes.len(),
        entries_truncated = truncated_count,
        commit_index = log.hard_state.commit,
        "made this member the only one of its cluster"
    );
    Ok(())
}

/// Returns a copy of `cluster` with the membership changes in `entries` applied.
fn cluster_after_changes(
    cluster: &ClusterState,
    entries: &[Entry],
) -> Result<ClusterState, OpenError> {
    let mut cluster = cluster.clone();
    for entry in entries {
        if entry.entry_type() != EntryType::EntryConfChange || entry.data.is_empty() {
            continue;
        }
        let change = decode_member_change(&entry.data).map_err(|error| {
            OpenError::Mismatch(format!("entry {} cannot be read: {error}", entry.index))
        })?;
        // Ignore the error: an invalid change has no effect, just as in a running member.
        let _ = cluster.apply_change(LogIndex::new(entry.index), &change);
    }
    Ok(cluster)
}

/// Returns the membership changes that leave `own_id` as the only member. The first change makes
/// `own_id` a voter, if necessary. The other members are removed only afterwards, so that the
/// cluster always has a voter.
fn changes_to_single_member(
    mut cluster: ClusterState,
    own_id: MemberId,
    initial: &ClusterState,
) -> Result<Vec<MemberChange>, OpenError> {
    if cluster.removed.contains(&own_id) {
        let reason =
            format!("member {own_id} was removed from its cluster: it cannot become a new one");
        return Err(OpenError::Mismatch(reason));
    }
    let mut changes = Vec::new();
    match cluster.members.get(&own_id) {
        Some(member) if !member.is_learner => {}
        Some(_learner) => changes.push(MemberChange::Promote { id: own_id }),
        None => {
            let configured = initial.members.get(&own_id);
            let peer_urls = configured.map(|member| member.peer_urls.clone()).unwrap_or_default();
            let member = MemberInfo { id: own_id, peer_urls, ..MemberInfo::default() };
            changes.push(MemberChange::Add { member, max_learners: 0 });
        }
    }
    let others = cluster.members.keys().filter(|id| **id != own_id);
    changes.extend(others.map(|id| MemberChange::Remove { id: *id }));
    // Check now that none of the changes will be refused later. `cluster` is only a copy.
    for change in &changes {
        cluster.change(change).map_err(|error| {
            OpenError::Mismatch(format!(
                "member {own_id} cannot become the only one of its cluster: {error}"
            ))
        })?;
    }
    Ok(changes)
}

fn conf_change_entry(change: &MemberChange) -> Entry {
    Entry {
        entry_type: EntryType::EntryConfChange.into(),
        // The proposal id is 0, because no proposer waits for the outcome of this change.
        data: conf_change(0, change).encode_to_vec().into(),
        ..Entry::default()
    }
}
