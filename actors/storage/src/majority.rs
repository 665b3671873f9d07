//! Judges a member's data by majority. Data counts as wrong only if a majority of the voters agree
//! with each other on different data.

use std::collections::BTreeMap;

use castd_proto::castdpb::answer;

use crate::MemberId;
use crate::cluster::quorum;

/// A hash of a member's data, with the revisions that it covers. Members with equal digests have
/// the same data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The revision up to which the history was hashed.
    pub revision: i64,
    /// The store's compact revision, at which the hashed history begins.
    pub compact_revision: i64,
    /// The hash of the key-value history from `compact_revision` to `revision`.
    pub hash: u32,
}

impl Digest {
    /// Builds a digest from a member's `answer` to a hash request. `requested_revision` is the
    /// revision in that request. The value 0 asks for the member's newest revision, which is then
    /// taken from the answer.
    pub fn new(answer: &answer::HashKv, requested_revision: i64) -> Self {
        let revision = if requested_revision == 0 { answer.revision } else { requested_revision };
        Self { revision, compact_revision: answer.compact_revision, hash: answer.hash }
    }
}

/// The digests of the members that have answered, by member id.
pub type Digests = BTreeMap<MemberId, Digest>;

/// The result of comparing one member's hash with the hashes of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A majority of the voters have the same data as the member.
    Confirmed,
    /// All voters that have answered have the same data as the member, but they are not a majority.
    Unopposed,
    /// At least one voter has different data than the member, and no hash is shared by a majority
    /// of the voters.
    Undecided,
    /// A majority of the voters agree with each other, and their data differs from the member's
    /// data.
    Outvoted,
}

impl Verdict {
    /// Whether a majority of the voters have the same hash, regardless of the member's own hash.
    pub fn is_decided(self) -> bool {
        matches!(self, Self::Confirmed | Self::Outvoted)
    }

    /// Compares one member's digest, `own`, with the digests of the voters. `digests` must include
    /// `own`.
    pub fn of(own: Digest, digests: &Digests, voters: &[MemberId]) -> Self {
        // Each voter that has answered votes for its own digest.
        let votes = || voters.iter().filter_map(|id| digests.get(id));
        for digest in votes() {
            let agreeing = votes().filter(|other| *other == digest).count();
            if agreeing >= quorum(voters.len()) {
                return if *digest == own { Self::Confirmed } else { Self::Outvoted };
            }
        }
        if votes().all(|digest| *digest == own) { Self::Unopposed } else { Self::Undecided }
    }
}
