//! Decides whether this member's store has diverged from the stores of its peers, while a peer runs etcd.
//!
//! Unlike the checks in `corruption`, this comparison is always on, runs on every member, and raises no
//! alarm: a member on trial must not stop the others. A member that differs from a majority quarantines
//! itself. A member that differs from a voter, while no majority agrees with it, is in doubt: it serves, but
//! sends no snapshot, which could make wrong data the majority's.

use std::collections::BTreeSet;

use castd_proto::castdpb::answer;

use super::Quarantine;
use super::corruption::difference;
use crate::cluster::{ClusterState, quorum};
use crate::mvcc::HashKv;
use crate::peer_transport::PeerStatus;
use crate::raft_node::Trust;
use crate::shared::Error;

/// The result of a comparison with one peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Verdict {
    pub(super) peer: u64,
    pub(super) revision: i64,
    pub(super) differs: bool,
}

/// The revision to ask the peers for. Asked for its compact revision, a member would answer with the hash
/// from before the compaction.
pub(super) fn asked_revision(own: &HashKv) -> i64 {
    if own.hash_revision == own.compact_revision { 0 } else { own.hash_revision }
}

/// Whether a peer's answer differs from this member's hash; `None` if the two cannot be compared. `newest` is
/// this member's revision and compact revision after the answer.
pub(super) fn judge(
    own: &HashKv,
    newest: (i64, i64),
    answer: Result<answer::HashKv, Error>,
) -> Option<bool> {
    match answer {
        Ok(answer) if answer.revision > newest.0 => Some(true),
        Ok(answer) if asked_revision(own) == 0 && answer.revision != own.hash_revision => None,
        Ok(answer) if difference(own, newest, &answer).is_some() => Some(true),
        Ok(answer)
            if (answer.hash, answer.compact_revision) == (own.hash, own.compact_revision) =>
        {
            Some(false)
        }
        Err(Error::FutureRevision) => Some(true),
        _ => None,
    }
}

/// What the comparisons so far say about this member's store.
#[derive(Debug)]
pub(super) struct Divergence {
    own_id: u64,
    quarantine: Quarantine,
    trust: Trust,
    /// Whether no majority has agreed since the data was taken over from etcd, or since the last new difference.
    is_unproven: bool,
    has_compared: bool,
    /// The peers whose store has equalled this member's since the last new difference.
    agreeing: BTreeSet<u64>,
    /// The peers whose store differed from this member's at their last comparison.
    differing: BTreeSet<u64>,
}

impl Divergence {
    /// Continues the stored `quarantine`.
    pub(super) fn new(own_id: u64, quarantine: Quarantine, is_taken_over: bool) -> Self {
        Self {
            own_id,
            quarantine,
            trust: if quarantine == Quarantine::Active { Trust::None } else { Trust::Full },
            is_unproven: is_taken_over,
            has_compared: false,
            agreeing: BTreeSet::new(),
            differing: BTreeSet::new(),
        }
    }

    pub(super) fn quarantine(&self) -> Quarantine {
        self.quarantine
    }

    pub(super) fn trust(&self) -> Trust {
        self.trust
    }

    pub(super) fn agreeing_peers(&self) -> usize {
        self.agreeing.len()
    }

    pub(super) fn differing_peers(&self) -> usize {
        self.differing.len()
    }

    /// Whether a peer runs etcd, or an earlier doubt remains.
    pub(super) fn needs_comparison(&self, peers: &PeerStatus) -> bool {
        peers.oldest_etcd().is_some()
            || !self.differing.is_empty()
            || self.is_unproven
            || self.trust != Trust::Full
            || self.quarantine != Quarantine::None
    }

    /// Takes the results of one round of comparisons.
    pub(super) fn record(
        &mut self,
        verdicts: &[Verdict],
        cluster: &ClusterState,
        peers: &PeerStatus,
    ) {
        for &Verdict { peer, revision, differs } in verdicts {
            let id = format!("{peer:x}");
            if differs {
                if self.differing.insert(peer) {
                    self.agreeing.clear();
                    self.is_unproven = true;
                }
                tracing::error!({ "remote-peer-id" = id, revision }, "data differs from that of remote peer");
            } else if self.differing.remove(&peer) || !self.has_compared {
                tracing::info!({ "remote-peer-id" = id, revision }, "data equals that of remote peer");
            }
        }
        self.has_compared |= !verdicts.is_empty();
        self.agreeing.extend(verdicts.iter().filter(|it| !it.differs).map(|it| it.peer));
        self.differing.retain(|peer| peers.programs.contains_key(peer));
        let voters = BTreeSet::from_iter(cluster.conf_state().voters);
        self.is_unproven &= !self.is_with_majority(&voters);
        self.quarantine = self.next_quarantine(verdicts, &voters);
        self.trust = self.next_trust(&voters, peers);
    }

    /// Whether a majority of the voters is known to have this member's data.
    fn is_with_majority(&self, voters: &BTreeSet<u64>) -> bool {
        let agreeing = voters.iter().filter(|id| **id == self.own_id || self.agreeing.contains(id));
        agreeing.count() >= quorum(voters.len())
    }

    fn next_quarantine(&self, verdicts: &[Verdict], voters: &BTreeSet<u64>) -> Quarantine {
        let of_voters = verdicts.iter().filter(|verdict| voters.contains(&verdict.peer));
        let (differing, equal): (Vec<&Verdict>, _) = of_voters.partition(|verdict| verdict.differs);
        let own_vote = usize::from(voters.contains(&self.own_id));
        let majority = quorum(voters.len());
        match self.quarantine {
            Quarantine::None if differing.len() >= majority => Quarantine::Active,
            _ if !equal.is_empty() && equal.len() + own_vote >= majority => Quarantine::None,
            unchanged => unchanged,
        }
    }

    /// A member in doubt leaves the leadership to a differing etcd, which can send snapshots.
    fn next_trust(&self, voters: &BTreeSet<u64>, peers: &PeerStatus) -> Trust {
        let mut differing = self.differing.intersection(voters).peekable();
        let is_in_doubt = differing.peek().is_some() && self.is_unproven;
        let is_active_etcd = |peer| {
            peers.active_since.contains_key(peer)
                && peers.programs.get(peer).is_some_and(|it| it.etcd_version().is_some())
        };
        match self.quarantine {
            Quarantine::Active => Trust::None,
            Quarantine::None if is_in_doubt && differing.any(is_active_etcd) => Trust::None,
            Quarantine::None if is_in_doubt => Trust::NoSnapshots,
            _ => Trust::Full,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::MemberInfo;
    use crate::mixed::Program;

    /// Records a round on member 1 of three voters that run castd.
    fn record(divergence: &mut Divergence, round: &[(u64, bool)]) -> (Quarantine, Trust) {
        let members = [1, 2, 3].map(|id| (id, MemberInfo { id, ..MemberInfo::default() }));
        let cluster = ClusterState { members: members.into(), ..ClusterState::default() };
        let programs = [(2, Program::Castd), (3, Program::Castd)].into();
        let peers = PeerStatus { programs, ..PeerStatus::default() };
        let verdict = |&(peer, differs): &(u64, bool)| Verdict { peer, revision: 9, differs };
        divergence.record(&Vec::from_iter(round.iter().map(verdict)), &cluster, &peers);
        (divergence.quarantine(), divergence.trust())
    }

    #[test]
    fn member_that_differs_from_majority_is_quarantined_until_majority_agrees() {
        let mut divergence = Divergence::new(1, Quarantine::None, false);
        let quarantined = (Quarantine::Active, Trust::None);
        assert_eq!(record(&mut divergence, &[(2, true), (3, true)]), quarantined);
        assert_eq!(record(&mut divergence, &[]), quarantined);
        assert_eq!(record(&mut divergence, &[(2, false)]), (Quarantine::None, Trust::Full));
    }

    #[test]
    fn member_in_doubt_serves_but_sends_no_snapshots() {
        let mut divergence = Divergence::new(1, Quarantine::None, false);
        assert_eq!(record(&mut divergence, &[(2, true)]), (Quarantine::None, Trust::NoSnapshots));
        let round = [(2, true), (3, false)];
        assert_eq!(record(&mut divergence, &round), (Quarantine::None, Trust::Full));
    }

    #[test]
    fn lifted_quarantine_returns_only_after_an_agreement() {
        let mut divergence = Divergence::new(1, Quarantine::Lifted, false);
        let all_differ = [(2, true), (3, true)];
        assert_eq!(record(&mut divergence, &all_differ), (Quarantine::Lifted, Trust::Full));
        record(&mut divergence, &[(2, false), (3, false)]);
        assert_eq!(record(&mut divergence, &all_differ).0, Quarantine::Active);
    }

    #[test]
    fn data_of_etcd_is_compared_until_majority_agrees() {
        let (mut divergence, peers) = (Divergence::new(1, Quarantine::None, true), <_>::default());
        record(&mut divergence, &[]);
        assert!(divergence.needs_comparison(&peers));
        record(&mut divergence, &[(3, false)]);
        assert!(!divergence.needs_comparison(&peers));
    }
}
