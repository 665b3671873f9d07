//! Decides what this member does after it has compared its store with the stores of its peers.
//!
//! The comparison is the initial corruption check, and it runs on every member while a peer runs etcd.
//! Unlike the checks in `corruption`, it raises no alarm: one member must not stop the others.
//!
//! | [`Verdict`] | at a start with the initial check | otherwise |
//! |---|---|---|
//! | `Confirmed` | serves | serves |
//! | `Unopposed` | serves | goes on as before |
//! | `Undecided` | waits for a majority, like a quarantined member | goes on as before |
//! | `Outvoted` | exits | is quarantined |
//!
//! A member whose quarantine is active or lifted stays so until it is confirmed.

use std::collections::BTreeSet;

use super::Quarantine;
use super::majority::{Digests, Verdict};
use crate::peer_transport::PeerStatus;

/// What follows from a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Nothing yet: a difference counts only if the next comparison shows it too.
    Repeat,
    /// A majority has decided.
    Decided,
    /// No majority has decided, so the next comparison should come soon.
    Open,
    /// The initial corruption check has failed.
    Exit,
}

/// What the comparisons so far say about this member's store.
#[derive(Debug)]
pub(super) struct Divergence {
    own_id: u64,
    quarantine: Quarantine,
    /// Whether the initial corruption check is running.
    is_on_trial: bool,
    /// Whether no majority has agreed since the data was taken over from etcd, or the initial check began.
    is_unproven: bool,
    /// The verdict and the differing peers of the last comparison.
    last: Option<(Verdict, BTreeSet<u64>)>,
    /// Number of peers whose store equalled this member's in the last comparison.
    agreeing: usize,
    /// The peers whose store differed from this member's at their last comparison.
    differing: BTreeSet<u64>,
}

impl Divergence {
    /// Continues the `stored` quarantine.
    pub(super) fn new(own_id: u64, stored: Quarantine, is_taken_over: bool) -> Self {
        Self {
            own_id,
            quarantine: stored,
            is_on_trial: false,
            is_unproven: is_taken_over || stored == Quarantine::Undecided,
            last: None,
            agreeing: 0,
            differing: BTreeSet::new(),
        }
    }

    /// Ends a stored wait for a majority, at a start without the initial corruption check.
    pub(super) fn end_wait(&mut self) {
        if self.quarantine == Quarantine::Undecided {
            self.quarantine = Quarantine::None;
        }
    }

    /// Makes the next comparisons the initial corruption check. Returns false if a difference is known
    /// already: an exit would only cost the cluster a vote.
    pub(super) fn begin_initial_check(&mut self) -> bool {
        self.is_on_trial = matches!(self.quarantine, Quarantine::None | Quarantine::Undecided);
        self.is_unproven = true;
        self.is_on_trial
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

    /// Whether a peer runs etcd, or an earlier question is open.
    pub(super) fn needs_comparison(&self, peers: &PeerStatus) -> bool {
        peers.oldest_etcd().is_some()
            || !self.differing.is_empty()
            || self.is_unproven
            || self.quarantine != Quarantine::None
    }

    /// Forgets the differences from members that were removed.
    pub(super) fn retain_peers(&mut self, is_member: impl Fn(&u64) -> bool) {
        self.differing.retain(is_member);
    }

    /// Takes the result of one comparison. `digests` includes this member's, unless it has no peers.
    pub(super) fn record(&mut self, digests: &Digests, voters: &[u64]) -> Outcome {
        let own = digests.get(&self.own_id);
        let verdict = own.map_or(Verdict::Confirmed, |own| Verdict::of(*own, digests, voters));
        let differing = digests.iter().filter(|(_, digest)| Some(*digest) != own);
        let differing: BTreeSet<u64> = differing.map(|(id, _)| *id).collect();
        let result = Some((verdict, differing.clone()));
        let last = std::mem::replace(&mut self.last, result);
        if !differing.is_empty() && last != self.last {
            return Outcome::Repeat;
        }
        self.log(digests, &differing, last.is_none());
        self.agreeing = digests.len().saturating_sub(differing.len() + 1);
        self.differing.retain(|peer| !digests.contains_key(peer));
        self.differing.extend(differing);
        self.follow(verdict, voters == [self.own_id])
    }

    fn follow(&mut self, verdict: Verdict, is_only_voter: bool) -> Outcome {
        use Quarantine::{Active, Lifted, None, Undecided};
        self.quarantine = match (self.quarantine, verdict) {
            // Its own vote does not show that known wrong data has become right.
            (known @ (Active | Lifted), _) if is_only_voter => known,
            (_, Verdict::Confirmed) => None,
            (_, Verdict::Outvoted) if self.is_on_trial => return Outcome::Exit,
            (None, Verdict::Outvoted) => Active,
            (None, Verdict::Undecided) if self.is_on_trial => Undecided,
            (unchanged, _) => unchanged,
        };
        self.is_on_trial &= self.quarantine == Undecided;
        self.is_unproven &= verdict != Verdict::Confirmed;
        if verdict.is_decided() { Outcome::Decided } else { Outcome::Open }
    }

    fn log(&self, digests: &Digests, differing: &BTreeSet<u64>, is_first: bool) {
        let Some(own) = digests.get(&self.own_id) else { return };
        for (peer, digest) in digests.iter().filter(|(peer, _)| **peer != self.own_id) {
            let id = format_args!("{peer:x}");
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
