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
    /// The revision from which the history was hashed.
    pub compact_revision: i64,
    /// The hash of that history.
    pub hash: u32,
}

impl Digest {
    /// Builds the digest from a member's `answer` to a request for its hash at `revision`. If
    /// `revision` is 0, the member has hashed its newest revision, which the answer names.
    pub fn new(answer: &answer::HashKv, revision: i64) -> Self {
        let revision = if revision == 0 { answer.revision } else { revision };
        Self { revision, compact_revision: answer.compact_revision, hash: answer.hash }
    }
}

/// The digests of the members that have answered, by member id.
pub type Digests = BTreeMap<MemberId, Digest>;

/// What the voters' digests say about one member's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A majority of the voters have the same data as the member.
    Confirmed,
    /// All voters that have answered have the same data as the member, but they are not a majority.
    Unopposed,
    /// At least one voter has different data than the member, and no majority of the voters agree
    /// with each other.
    Undecided,
    /// A majority of the voters agree with each other, and their data differs from the member's
    /// data.
    Outvoted,
}

impl Verdict {
    /// Whether a majority of the voters agree with each other, either with the member or against
    /// it.
    pub fn is_decided(self) -> bool {
        matches!(self, Self::Confirmed | Self::Outvoted)
    }

    /// Judges the member whose digest is `own`. `digests` must also contain that member's digest.
    pub fn of(own: Digest, digests: &Digests, voters: &[MemberId]) -> Self {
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
