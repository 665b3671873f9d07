//! Decides what this member does after it has compared its store with the stores of its peers.
//!
//! This comparison serves as the initial corruption check. It also runs periodically on every
//! member while a peer runs etcd. Unlike the checks in `corruption`, it raises no alarm, because
//! one diverged member must not stop the whole cluster.
//!
//! | [`Verdict`] | at a start with the initial check | otherwise |
//! |---|---|---|
//! | `Confirmed` | serves | serves |
//! | `Unopposed` | serves | keeps its quarantine state |
//! | `Undecided` | waits for a majority, like a quarantined member | keeps its quarantine state |
//! | `Outvoted` | exits | is quarantined |
//!
//! A member in the state `Quarantine::Active` or `Quarantine::Lifted` stays in that state until the
//! verdict is `Confirmed`.

use std::collections::BTreeSet;

use castd_storage::MemberId;
use castd_storage::majority::{Digests, Verdict};

use crate::messages::cluster_monitor::Quarantine;
use crate::messages::peer_transport::PeerStatus;

/// The outcome of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The comparison has found a new difference, and must be repeated. A difference counts only if
    /// two comparisons in a row show it.
    Repeat,
    /// A majority of the voters have the same hash. This member's hash may or may not equal it.
    Decided,
    /// No hash is shared by a majority of the voters, so the next comparison should come soon.
    Open,
    /// The initial corruption check has failed, so the member must exit.
    Exit,
}

/// Remembers how this member's store compared with its peers' stores, and derives the quarantine
/// state from these results.
#[derive(Debug)]
pub(super) struct Divergence {
    own_id: MemberId,
    quarantine: Quarantine,
    /// Whether the initial corruption check is running.
    is_in_initial_check: bool,
    /// Whether this member still waits for a majority to confirm its data. Becomes true when the
    /// data is imported from etcd, and when the initial corruption check begins.
    needs_majority: bool,
    /// The verdict and the differing peers of the last comparison.
    last: Option<(Verdict, BTreeSet<MemberId>)>,
    /// Number of peers whose store matched this member's store in the last comparison.
    agreeing: usize,
    /// The peers whose store differed from this member's store when it was last compared.
    differing: BTreeSet<MemberId>,
}

impl Divergence {
    /// Creates the state at startup. `stored` is the quarantine state from before the restart.
    /// `is_taken_over` says whether the data was imported from etcd at this start.
    pub(super) fn new(own_id: MemberId, stored: Quarantine, is_taken_over: bool) -> Self {
        Self {
            own_id,
            quarantine: stored,
            is_in_initial_check: false,
            needs_majority: is_taken_over || stored == Quarantine::Undecided,
            last: None,
            agreeing: 0,
            differing: BTreeSet::new(),
        }
    }

    /// Discards the state `Quarantine::Undecided`, so that the member no longer waits for a
    /// majority. Called at startup if the initial corruption check is turned off.
    pub(super) fn end_wait(&mut self) {
        if self.quarantine == Quarantine::Undecided {
            self.quarantine = Quarantine::None;
        }
    }

    /// Begins the initial corruption check, in which the member exits if a majority disagrees with
    /// its data. Returns whether the check has begun.
    ///
    /// The check is skipped if the quarantine is `Active` or `Lifted`. The data is then already
    /// known to differ, and an exit would only cost the cluster a voter.
    pub(super) fn begin_initial_check(&mut self) -> bool {
        self.is_in_initial_check =
            matches!(self.quarantine, Quarantine::None | Quarantine::Undecided);
        self.needs_majority = true;
        self.is_in_initial_check
    }

    pub(super) fn quarantine(&self) -> Quarantine {
        self.quarantine
    }

    pub(super) fn agreeing_peers(&self) -> usize {
        self.agreeing
    }

    pub(super) fn differing_peers(&self) -> usize {
        self.differing.len()
    }

    /// Whether this member must compare its store with its peers' stores.
    pub(super) fn needs_comparison(&self, peers: &PeerStatus) -> bool {
        let has_etcd_peer = peers.oldest_etcd().is_some();
        let has_differing_peer = !self.differing.is_empty();
        has_etcd_peer
            || has_differing_peer
            || self.needs_majority
            || self.quarantine != Quarantine::None
    }

    /// Removes the peers that have left the cluster from the set of differing peers.
    pub(super) fn retain_peers(&mut self, is_member: impl Fn(&MemberId) -> bool) {
        self.differing.retain(is_member);
    }

    /// Records the result of one comparison. `digests` includes this member's digest, unless the
    /// member has no peers.
    pub(super) fn record(&mut self, digests: &Digests, voters: &[MemberId]) -> Outcome {
        let own = digests.get(&self.own_id);
        let verdict = match own {
            Some(own) => Verdict::of(*own, digests, voters),
            // This member has no peers that could disagree.
            None => Verdict::Confirmed,
        };
        let differing_digests = digests.iter().filter(|(_, digest)| Some(*digest) != own);
        let differing: BTreeSet<MemberId> = differing_digests.map(|(id, _)| *id).collect();
        let previous = self.last.replace((verdict, differing.clone()));
        // A difference counts only if two comparisons in a row give the same result.
        let is_new_difference = !differing.is_empty() && previous != self.last;
        if is_new_difference {
            return Outcome::Repeat;
        }
        let is_first_comparison = previous.is_none();
        self.log(digests, &differing, is_first_comparison);
        let answered_peers = digests.len().saturating_sub(1);
        self.agreeing = answered_peers.saturating_sub(differing.len());
        // A peer that gave no digest this time keeps its previous result.
        self.differing.retain(|peer| !digests.contains_key(peer));
        self.differing.extend(differing);
        let is_only_voter = voters == [self.own_id];
        self.apply_verdict(verdict, is_only_voter)
    }

    /// Updates the quarantine state according to the verdict of a comparison. The table at the top
    /// of this file lists the cases.
    fn apply_verdict(&mut self, verdict: Verdict, is_only_voter: bool) -> Outcome {
        self.quarantine = match (self.quarantine, verdict) {
            // A sole voter always agrees with itself. That does not prove that its data, which was
            // found to be wrong, has become right.
            (Quarantine::Active | Quarantine::Lifted, _) if is_only_voter => self.quarantine,
            (_, Verdict::Confirmed) => Quarantine::None,
            (_, Verdict::Outvoted) if self.is_in_initial_check => return Outcome::Exit,
            (Quarantine::None, Verdict::Outvoted) => Quarantine::Active,
            (Quarantine::None, Verdict::Undecided) if self.is_in_initial_check => {
                Quarantine::Undecided
            }
            _ => self.quarantine,
        };
        // The initial check goes on only while this member waits for a majority.
        if self.quarantine != Quarantine::Undecided {
            self.is_in_initial_check = false;
        }
        if verdict == Verdict::Confirmed {
            self.needs_majority = false;
        }
        if verdict.is_decided() { Outcome::Decided } else { Outcome::Open }
    }

    /// Logs each peer whose data differs. A peer with equal data is logged only in the first
    /// comparison, or if its data differed before.
    fn log(&self, digests: &Digests, differing: &BTreeSet<MemberId>, is_first: bool) {
        let Some(own) = digests.get(&self.own_id) else { return };
        for (peer, digest) in digests {
            if *peer == self.own_id {
                continue;
            }
            let differed_before = self.differing.contains(peer);
            let id = format_args!("{peer}");
            let revision = own.revision;
            if differing.contains(peer) {
                tracing::error!(
                    { "remote-peer-id" = %id, revision, "local-member-hash" = own.hash,
                      "remote-peer-revision" = digest.revision, "remote-peer-hash" = digest.hash },
                    "data differs from that of remote peer"
                );
            } else if is_first || differed_before {
                tracing::info!({ "remote-peer-id" = %id, revision }, "data equals that of remote peer");
            }
        }
    }
}

#[cfg(test)]
#[path = "divergence_tests.rs"]
mod tests;
