//! Begins each transfer of the leadership.
//!
//! The module of each [`Reason`] decides when the leader gives way, and which voters are suitable.
//! [`Handover`] chooses among them, so that no reason tries the same failed successor for ever.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castd_storage::MemberId;
use raft::{Raft, RawNode};

use super::internals;
use super::log_store::LogStore;
use super::tick::Tick;
use super::typed::TypedRaft;
use super::voters::voters;

/// Why the leader gives way.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// A client, the stop or StorageMonitor has asked for it; see `elections`.
    Requested,
    /// The leader has lost its vote; see `elections`.
    Removed,
    /// The leader's data differs from the majority's data; see `quarantine`.
    Quarantined,
    /// The leader's log is too slow; see `slow_disks`.
    SlowDisk,
    /// The leader applies nothing; see `slow_disks`.
    StalledStore,
}

#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The successors that this member has chosen by itself, and has not seen leading since. The
    /// latest comes last.
    tried: Vec<MemberId>,
}

impl Handover {
    /// Begins a transfer to one of `candidates`, of which the best comes first. Returns false if there
    /// is none.
    pub(super) fn begin(
        &mut self,
        node: &mut RawNode<LogStore>,
        reason: Reason,
        candidates: &[MemberId],
    ) -> bool {
        let successor = match reason {
            Reason::Requested | Reason::Removed => candidates.first().copied(),
            Reason::Quarantined | Reason::SlowDisk | Reason::StalledStore => {
                self.try_next(candidates)
            }
        };
        let Some(to) = successor else { return false };
        match reason {
            Reason::Requested => {}
            Reason::Removed => {
                // This member steps down at once, so it cannot wait for the successor's log.
                internals::order_campaign(node, to);
                return true;
            }
            Reason::Quarantined => {
                tracing::warn!(%to, "data differs from other members: transferring the leadership");
            }
            Reason::SlowDisk => tracing::warn!(%to, "the disk stalls: transferring the leadership"),
            Reason::StalledStore => {
                tracing::warn!(%to, "the store is stalled: transferring the leadership");
            }
        }
        node.transfer_leader(to.get());
        true
    }

    /// Chooses the best candidate that was not tried, or else the one that was tried longest ago.
    fn try_next(&mut self, candidates: &[MemberId]) -> Option<MemberId> {
        let last_try = |id: &MemberId| self.tried.iter().position(|tried| tried == id);
        let successor = candidates.iter().copied().min_by_key(last_try)?;
        self.forget(successor);
        self.tried.push(successor);
        Some(successor)
    }

    pub(super) fn has_tried(&self, id: MemberId) -> bool {
        self.tried.contains(&id)
    }

    /// Lets `id` count as not tried, because it has become the leader.
    pub(super) fn forget(&mut self, id: MemberId) {
        self.tried.retain(|tried| *tried != id);
    }
}

/// The candidates for the next leader: all connected voters except this member. The most up-to-date
/// voter comes first.
pub(super) fn successors(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
) -> Vec<MemberId> {
    let mut ranked = BTreeSet::new();
    for id in voters(raft) {
        if id != raft.own_id()
            && connected_since.contains_key(&id)
            && let Some(progress) = raft.progress(id)
        {
            // Recently active voters come first, then longer logs, then lower ids.
            let suitability = (progress.recent_active, progress.matched);
            ranked.insert((Reverse(suitability), id));
        }
    }
    ranked.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successors_take_turns_until_one_has_led() {
        let [a, b, c] = [1, 2, 3].map(MemberId::new);
        let mut handover = Handover::default();
        assert_eq!([(); 4].map(|()| handover.try_next(&[a, b, c]).unwrap()), [a, b, c, a]);
        handover.forget(c);
        assert_eq!(handover.try_next(&[a, b, c]), Some(c));
        assert_eq!(handover.try_next(&[]), None);
    }
}
