//! Tracks membership changes from their commit until they are applied.
//!
//! ApplyLoop validates each committed change first. The valid changes are then passed to raft.

use std::collections::VecDeque;

use castd_storage::{InjectedFault, LogIndex, MemberId, is_injected};
use prost::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType};
use raft::{Raft, RawNode, StateRole};

use super::log_store::LogStore;
use super::typed::TypedRaft;
use super::voters::voters;

pub(super) fn is_membership_change(entry: &Entry) -> bool {
    entry.entry_type() != EntryType::EntryNormal
}

/// The member that an entry asks to remove. ApplyLoop may still reject the change.
fn removed_member(entry: &Entry) -> Option<MemberId> {
    if entry.entry_type() != EntryType::EntryConfChange {
        return None;
    }
    let change = ConfChange::decode(entry.data.clone()).ok()?;
    let is_removal = change.change_type() == ConfChangeType::RemoveNode;
    is_removal.then_some(MemberId::new(change.node_id))
}

/// Returns the member that the `committed` entries remove, if the removal must wait until this
/// member has synced the commit index. A removed member exits as soon as it learns of its removal,
/// so the last remaining voter must not forget the removal in a crash.
///
/// A leader waits only if it removes the only other voter. In a larger cluster, the remaining
/// voters form a quorum of the old configuration, and waiting for a stalled disk could stop all
/// writes.
///
/// A follower always waits. It may not have applied earlier changes yet, so it cannot tell whether
/// it is the last remaining voter.
pub(super) fn awaited_removal(raft: &Raft<LogStore>, committed: &[Entry]) -> Option<MemberId> {
    let removed = committed.iter().rev().find_map(removed_member)?;
    let must_wait = raft.state != StateRole::Leader || only_other_voter(raft) == Some(removed);
    must_wait.then_some(removed)
}

/// Whether this member is the leader, and the removal of the only other voter is committed but not
/// applied yet.
pub(super) fn leads_with_awaited_removal(raft: &Raft<LogStore>) -> bool {
    // Return early in the common case, because `next_entries` copies all unapplied entries.
    let leads_with_change = raft.state == StateRole::Leader && raft.has_pending_conf();
    if !leads_with_change || only_other_voter(raft).is_none() {
        return false;
    }
    let unapplied = raft.raft_log.next_entries(None).unwrap_or_default();
    awaited_removal(raft, &unapplied).is_some()
}

/// The other voter, if there is exactly one voter besides this member.
fn only_other_voter(raft: &Raft<LogStore>) -> Option<MemberId> {
    let mut others = voters(raft);
    others.retain(|id| *id != raft.own_id());
    if others.len() == 1 { others.pop() } else { None }
}

/// The configuration that results from a membership change.
#[derive(Debug)]
struct Configuration {
    /// The log index of the membership change.
    index: LogIndex,
    conf_state: ConfState,
}

#[derive(Debug, Default)]
pub(super) struct Membership {
    /// Indexes of the changes that were sent to ApplyLoop and are not validated yet.
    validating: VecDeque<LogIndex>,
    /// Configurations that raft already uses, although the state machine has not reported their log
    /// entries as applied yet. Oldest first.
    unapplied: VecDeque<Configuration>,
}

impl Membership {
    /// Records the indexes of the membership changes in `entries`, which are about to be sent to
    /// ApplyLoop.
    pub(super) fn record_committed(&mut self, entries: &[Entry]) {
        let changes = entries.iter().filter(|entry| is_membership_change(entry));
        self.validating.extend(changes.map(|entry| LogIndex::new(entry.index)));
    }

    /// Forgets all tracked changes. Called when a snapshot is installed, because the snapshot
    /// contains its own configuration.
    pub(super) fn clear(&mut self) {
        self.validating.clear();
        self.unapplied.clear();
    }

    /// The log index of the newest membership change that was passed to raft. `None` once the state
    /// machine has applied that entry too.
    pub(super) fn newest_index(&self) -> Option<LogIndex> {
        self.unapplied.back().map(|newest| newest.index)
    }

    /// Stops tracking the membership changes up to the log index `applied`, and returns the
    /// configuration after the last of them. Returns `None` if there was no such change.
    pub(super) fn conf_state_at(&mut self, applied: LogIndex) -> Option<ConfState> {
        let mut newest = None;
        while let Some(next) = self.unapplied.pop_front_if(|next| next.index <= applied) {
            newest = Some(next.conf_state);
        }
        newest
    }

    /// Passes the changes that ApplyLoop has validated to raft. ApplyLoop marks a rejected change
    /// by setting its node id to 0, and such a change is skipped.
    ///
    /// # Errors
    /// When raft refuses a change that the cluster has accepted. This member must then exit.
    pub(super) fn apply(
        &mut self,
        node: &mut RawNode<LogStore>,
        changes: &[ConfChange],
        applied: LogIndex,
    ) -> Result<(), String> {
        for change in changes {
            let index = self.validating.pop_front().unwrap_or(applied);
            let removes = change.change_type() == ConfChangeType::RemoveNode;
            let is_ignored = removes && is_injected(InjectedFault::RemovedMemberInQuorum);
            let is_rejected = change.node_id == raft::INVALID_ID;
            if is_rejected || is_ignored {
                continue;
            }
            let mut conf_state = node.apply_conf_change(change).map_err(|error| {
                format!(
                    "raft refuses the membership change at {index}, which the cluster has accepted: {error}"
                )
            })?;
            conf_state.voters.sort_unstable();
            conf_state.learners.sort_unstable();
            self.unapplied.push_back(Configuration { index, conf_state });
        }
        Ok(())
    }
}
