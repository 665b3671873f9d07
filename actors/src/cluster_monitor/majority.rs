//! The one rule for wrong data: a majority of the voters agree with each other on other data.

use std::collections::BTreeMap;

use castd_proto::castdpb::answer;

use crate::cluster::quorum;

/// Stands for the data of a member. Members with equal digests have the same data.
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
    /// The digest in the answer to a request for `revision`, where 0 stands for the member's newest.
    pub fn new(answer: &answer::HashKv, revision: i64) -> Self {
        let revision = if revision == 0 { answer.revision } else { revision };
        Self { revision, compact_revision: answer.compact_revision, hash: answer.hash }
    }
}

/// The digests of the members that have answered, by member id.
pub type Digests = BTreeMap<u64, Digest>;

/// What the voters' digests say about one member's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A majority has the same data.
    Confirmed,
    /// No voter has shown other data, but too few have answered.
    Unopposed,
    /// The data differs from a voter's, and no majority agrees on any data.
    Undecided,
    /// A majority agrees on other data.
    Outvoted,
}

impl Verdict {
    /// Whether a majority agrees on any data.
    pub fn is_decided(self) -> bool {
        matches!(self, Self::Confirmed | Self::Outvoted)
    }

    /// Judges the data with the digest `own`. `digests` includes the member that has this data.
    pub fn of(own: Digest, digests: &Digests, voters: &[u64]) -> Self {
        let votes = || voters.iter().filter_map(|id| digests.get(id));
        let has_majority =
            |digest: &&Digest| votes().filter(|it| it == digest).count() >= quorum(voters.len());
        match votes().find(has_majority) {
            Some(digest) if *digest == own => Self::Confirmed,
            Some(_) => Self::Outvoted,
            None if votes().all(|digest| *digest == own) => Self::Unopposed,
            None => Self::Undecided,
        }
    }
}
