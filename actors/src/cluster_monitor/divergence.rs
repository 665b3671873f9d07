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

use super::Quarantine;
use super::majority::{Digests, Verdict};
use crate::MemberId;
use crate::peer_transport::PeerStatus;

/// The outcome of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The comparison has found a new difference, and must be repeated. A difference counts only if
    /// two comparisons in a row show it.
    Repeat,
    /// A majority of the voters agree on the data, either with this member or against it.
    Decided,
    /// No majority of the voters agree on the data, so the next comparison should come soon.
    Open,
    /// The initial corruption check has failed, so the member must exit.
    Exit,
}

/// The results of past comparisons of this member's store, and the quarantine that follows from
/// them.
#[derive(Debug)]
pub(super) struct Divergence {
    own_id: MemberId,
    quarantine: Quarantine,
    /// Whether the initial corruption check is running.
    is_in_initial_check: bool,
    /// Whether a majority has yet to confirm this member's data. Becomes true when the data is
    /// imported from etcd, and when the initial corruption check begins.
    needs_majority: bool,
    /// The verdict and the differing peers of the last comparison.
    last: Option<(Verdict, BTreeSet<MemberId>)>,
    /// Number of peers whose store equalled this member's in the last comparison.
    agreeing: usize,
    /// The peers whose store differed from this member's at their last comparison.
    differing: BTreeSet<MemberId>,
}

impl Divergence {
    /// Starts with the quarantine that was `stored` before the restart.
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

    /// Ends a wait for a majority (`Quarantine::Undecided`) that was stored before the restart.
    /// Called when the member starts with the initial corruption check turned off.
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

    /// Whether the stores must be compared. They must while a peer runs etcd, a peer is known to
    /// differ, this member's data awaits confirmation by a majority, or a quarantine state is set.
    pub(super) fn needs_comparison(&self, peers: &PeerStatus) -> bool {
        peers.oldest_etcd().is_some()
            || !self.differing.is_empty()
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
        let verdict = own.map_or(Verdict::Confirmed, |own| Verdict::of(*own, digests, voters));
        let other_digests = digests.iter().filter(|(_, digest)| Some(*digest) != own);
        let differing: BTreeSet<MemberId> = other_digests.map(|(id, _)| *id).collect();
        let previous = self.last.replace((verdict, differing.clone()));
        let is_new_difference = !differing.is_empty() && previous != self.last;
        if is_new_difference {
            return Outcome::Repeat;
        }
        self.log(digests, &differing, previous.is_none());
        // The `+ 1` excludes the digest of this member.
        self.agreeing = digests.len().saturating_sub(differing.len() + 1);
        // A peer that gave no digest this time keeps its previous result.
        self.differing.retain(|peer| !digests.contains_key(peer));
        self.differing.extend(differing);
        let is_only_voter = voters == [self.own_id];
        self.apply_verdict(verdict, is_only_voter)
    }

    /// Updates the quarantine as in the table in the documentation of this module.
    fn apply_verdict(&mut self, verdict: Verdict, is_only_voter: bool) -> Outcome {
        use Quarantine::{Active, Lifted, None, Undecided};
        self.quarantine = match (self.quarantine, verdict) {
            // The only voter always agrees with itself. That is no evidence that its data, which
            // was found to be wrong, has become right.
            (known @ (Active | Lifted), _) if is_only_voter => known,
            (_, Verdict::Confirmed) => None,
            (_, Verdict::Outvoted) if self.is_in_initial_check => return Outcome::Exit,
            (None, Verdict::Outvoted) => Active,
            (None, Verdict::Undecided) if self.is_in_initial_check => Undecided,
            (unchanged, _) => unchanged,
        };
        if self.quarantine != Undecided {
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
        for (peer, digest) in digests.iter().filter(|(peer, _)| **peer != self.own_id) {
            let id = format_args!("{peer}");
            let revision = own.revision;
            if differing.contains(peer) {
                tracing::error!(
                    { "remote-peer-id" = %id, revision, "local-member-hash" = own.hash,
                      "remote-peer-revision" = digest.revision, "remote-peer-hash" = digest.hash },
                    "data differs from that of remote peer"
                );
            } else if is_first || self.differing.contains(peer) {
                tracing::info!({ "remote-peer-id" = %id, revision }, "data equals that of remote peer");
            }
        }
    }
}

#[cfg(test)]
#[path = "divergence_tests.rs"]
mod tests;
