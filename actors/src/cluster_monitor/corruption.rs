//! Judges the hashes of other members, with the rules of etcd's periodic corruption checks.

use std::collections::BTreeMap;

use castd_proto::castdpb::answer;
use castd_storage::MemberId;
use castd_storage::cluster::quorum;
use castd_storage::mvcc::HashKv;

use super::peers::Answers;
use super::revisions::Revisions;

/// Returns a log message if a peer's `answer` to the leader's hash request proves that the peer is
/// corrupt.
///
/// `own` is the leader's hash at the requested revision. `newest` has the leader's revisions, which
/// must be read after the answer has arrived.
pub(super) fn difference(
    own: &HashKv,
    newest: Revisions,
    answer: &answer::HashKv,
) -> Option<&'static str> {
    if answer.revision > newest.revision {
        return Some("revision from follower must be less than or equal to leader's");
    }
    if answer.compact_revision > newest.compact_revision {
        return Some("compact revision from follower must be less than or equal to leader's");
    }
    let differs = own.contradicts(answer.hash, answer.compact_revision);
    differs.then_some("same compact revision then hashes must match")
}

/// The result of comparing the hashes of a compaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// All members have the same hash.
    Equal,
    /// Some members gave no comparable hash. The remaining members all have the same hash.
    Incomplete,
    /// Lists the members whose hash differs from the majority's hash. If no hash has a majority,
    /// the list holds only the member id 0, which stands for the whole cluster.
    Corrupt(Vec<MemberId>),
}

/// Compares this member's hash of a compaction with the answers of all peers.
pub(super) fn compare_compaction(own_id: MemberId, own: &HashKv, answers: &Answers) -> Comparison {
    let mut members_by_hash = BTreeMap::from([(own.hash, vec![own_id])]);
    let mut is_complete = true;
    for (id, answer) in answers {
        match answer {
            Ok(answer) if answer.compact_revision == own.compact_revision => {
                members_by_hash.entry(answer.hash).or_default().push(*id);
            }
            _ => is_complete = false,
        }
    }
    if members_by_hash.len() == 1 {
        return if is_complete { Comparison::Equal } else { Comparison::Incomplete };
    }
    let member_count = answers.len() + 1;
    let majority = quorum(member_count);
    let majority_group = members_by_hash.iter().find(|(_, ids)| ids.len() >= majority);
    let Some((&majority_hash, _)) = majority_group else {
        // Without a majority, the whole cluster counts as corrupt.
        return Comparison::Corrupt(vec![MemberId::NONE]);
    };
    members_by_hash.remove(&majority_hash);
    let minority = members_by_hash.into_values().flatten().collect();
    Comparison::Corrupt(minority)
}

#[cfg(test)]
mod tests {
    use castd_storage::Error;

    use super::*;

    const OWN: HashKv =
        HashKv { hash: 7, compact_revision: 10, hash_revision: 20, revision: 25, has_keys: true };

    const NEWEST: Revisions = Revisions { revision: 30, compact_revision: 12 };

    fn answer(hash: u32, compact_revision: i64, revision: i64) -> answer::HashKv {
        answer::HashKv { hash, compact_revision, revision }
    }

    #[test]
    fn follower_with_other_hash_or_ahead_of_leader_is_corrupt() {
        let cases = [
            (answer(7, 10, 25), false),
            (answer(8, 10, 25), true),
            // Two hashes are comparable only if both members have the same compact revision.
            (answer(8, 9, 25), false),
            (answer(7, 10, 31), true),
            (answer(7, 13, 25), true),
        ];
        for (answer, is_corrupt) in cases {
            assert_eq!(difference(&OWN, NEWEST, &answer).is_some(), is_corrupt, "{answer:?}");
        }
    }

    #[test]
    fn other_hash_of_an_emptied_store_is_no_difference() {
        let emptied = HashKv { has_keys: false, ..OWN };
        assert_eq!(difference(&emptied, NEWEST, &answer(8, 10, 25)), None);
        let never_compacted = HashKv { compact_revision: -1, ..emptied };
        assert!(difference(&never_compacted, NEWEST, &answer(8, -1, 25)).is_some());
    }

    #[test]
    fn members_that_differ_from_a_quorum_are_corrupt() {
        let compare = |answers: &[(u64, Option<u32>)]| {
            let answer = |hash: Option<u32>| hash.map(|hash| answer(hash, 10, 25));
            let answers = answers
                .iter()
                .map(|(id, hash)| (MemberId::new(*id), answer(*hash).ok_or(Error::Timeout)));
            compare_compaction(MemberId::new(1), &OWN, &answers.collect())
        };
        assert_eq!(compare(&[(2, Some(7)), (3, Some(7))]), Comparison::Equal);
        assert_eq!(compare(&[(2, Some(7)), (3, None)]), Comparison::Incomplete);
        assert_eq!(
            compare(&[(2, Some(7)), (3, Some(8))]),
            Comparison::Corrupt(vec![MemberId::new(3)])
        );
        assert_eq!(
            compare(&[(2, Some(8)), (3, Some(8))]),
            Comparison::Corrupt(vec![MemberId::new(1)])
        );
        assert_eq!(compare(&[(2, Some(8)), (3, None)]), Comparison::Corrupt(vec![MemberId::NONE]));
    }
}
