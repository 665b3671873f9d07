//! `--force-new-cluster`: turns one member into a cluster of its own, when the other members are
//! lost.

use prost::Message;
use raft::eraftpb::{Entry, EntryType, HardState};

use super::directories::{Log, OpenError};
use crate::checkpointer::CheckpointInfo;
use crate::cluster::{ClusterState, MemberChange, MemberInfo};
use crate::log_entry::{conf_change, decode_member_change};
use crate::mvcc::StoreMeta;
use crate::wal_writer::{Append, Wal};
use crate::{LogIndex, MemberId};

/// Appends committed membership changes to the log that leave this member as the only voter. The
/// changes are durable on return, and a second call appends nothing. `initial` supplies the
/// member's peer URLs in case the cluster does not know the member.
///
/// Uncommitted writes are kept, since the commit index on disk may be behind acknowledged writes.
/// The log is truncated only at the first membership change that may not be committed.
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
    if commit == 0 {
        return Err(OpenError::Mismatch(
            "this member has not joined its cluster yet, so it cannot become a new cluster"
                .to_owned(),
        ));
    }
    let is_uncommitted_change =
        |e: &Entry| e.index > commit && e.entry_type() != EntryType::EntryNormal;
    let kept = log.entries.iter().position(is_uncommitted_change).unwrap_or(log.entries.len());
    let last = log.entries[..kept].last().map_or(applied, |entry| entry.index);
    let truncated = log.entries.len() - kept;
    log.entries.truncate(kept);
    let cluster = members_at(&meta.cluster, &log.entries)?;
    let changes = changes_to_single_member(cluster, meta.member_id, initial)?;
    let mut added: Vec<Entry> = changes.iter().map(conf_change_entry).collect();
    if added.is_empty() && truncated > 0 {
        // The log on disk is truncated by appending at an earlier index.
        added.push(Entry::default());
    }
    if added.is_empty() {
        return Ok(());
    }
    let term = log.hard_state.term;
    for (entry, index) in added.iter_mut().zip(last + 1..) {
        entry.index = index;
        entry.term = term;
    }
    log.hard_state = HardState { commit: last + added.len() as u64, ..log.hard_state };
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
        entries_truncated = truncated,
        commit_index = log.hard_state.commit,
        "made this member the only one of its cluster"
    );
    Ok(())
}

/// The members after the membership changes in `entries`.
fn members_at(cluster: &ClusterState, entries: &[Entry]) -> Result<ClusterState, OpenError> {
    let mut cluster = cluster.clone();
    let changes = entries.iter().filter(|e| e.entry_type() == EntryType::EntryConfChange);
    for entry in changes.filter(|entry| !entry.data.is_empty()) {
        let change = decode_member_change(&entry.data).map_err(|error| {
            OpenError::Mismatch(format!("entry {} cannot be read: {error}", entry.index))
        })?;
        // A refused change has no effect, as in ApplyLoop.
        let _ = cluster.apply_change(LogIndex::new(entry.index), &change);
    }
    Ok(cluster)
}

/// The changes that leave `own` as the only member. They first make it a voter and then remove the
/// other members, so that there is always a voter.
fn changes_to_single_member(
    mut cluster: ClusterState,
    own: MemberId,
    initial: &ClusterState,
) -> Result<Vec<MemberChange>, OpenError> {
    if cluster.removed.contains(&own) {
        let reason =
            format!("member {own} was removed from its cluster: it cannot become a new one");
        return Err(OpenError::Mismatch(reason));
    }
    let mut changes = Vec::new();
    match cluster.members.get(&own) {
        Some(member) if !member.is_learner => {}
        Some(_) => changes.push(MemberChange::Promote { id: own }),
        None => {
            let peer_urls = initial.members.get(&own).map(|m| m.peer_urls.clone());
            let peer_urls = peer_urls.unwrap_or_default();
            let member = MemberInfo { id: own, peer_urls, ..MemberInfo::default() };
            changes.push(MemberChange::Add { member, max_learners: 0 });
        }
    }
    let others = cluster.members.keys().filter(|id| **id != own);
    changes.extend(others.map(|id| MemberChange::Remove { id: *id }));
    for change in &changes {
        cluster.change(change).map_err(|error| {
            OpenError::Mismatch(format!(
                "member {own} cannot become the only one of its cluster: {error}"
            ))
        })?;
    }
    Ok(changes)
}

fn conf_change_entry(change: &MemberChange) -> Entry {
    Entry {
        entry_type: EntryType::EntryConfChange.into(),
        // No proposer waits for the outcome, so the change needs no proposal id.
        data: conf_change(0, change).encode_to_vec().into(),
        ..Entry::default()
    }
}
