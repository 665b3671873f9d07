//! Collects the input of one divergence check: the digests (hashes with their revisions) of this
//! member's store and of its peers' stores.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_proto::castdpb::answer;
use castd_storage::cluster::quorum;
use castd_storage::majority::{Digest, Digests, Verdict};
use castd_storage::mvcc::HashKv;
use castd_storage::{Error, MemberId};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::checks::Checks;
use super::peers::Answers;
use super::revisions::Revisions;
use crate::messages::cluster_monitor::Quarantine;
use crate::messages::compactor::NEWEST_REVISION;

/// The minimum time to wait for a peer to answer a hash request, as in etcd.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_secs(7);
/// A peer may take this many times as long to compute its hash as this member took. The timeout is
/// at least [`ANSWER_TIMEOUT_MIN`].
const ANSWER_TIMEOUT_FACTOR: u32 = 10;

/// What a peer's answer to a hash request says about the peer's data.
#[derive(Debug, PartialEq, Eq)]
enum Reading {
    /// The peer's digest, which can be compared with this member's digest.
    Digest(Digest),
    /// The peer has diverged: its revision differs from this member's, and a read index has ruled
    /// out lag. The caller then asks for the peer's newest hash, to find out which members agree
    /// with that peer.
    OtherRevision,
    /// The answer proves neither agreement nor a difference.
    NotComparable,
}

/// The revision to put in the hash requests to the peers, so that their answers can be compared
/// with this member's hash `own`.
///
/// That is normally `own.hash_revision`. But if the store was compacted at exactly that revision, a
/// peer would answer with its stored hash from before the compaction. In that case the peers are
/// asked for their newest revision instead.
fn revision_to_request(own: &HashKv) -> i64 {
    if own.hash_revision == own.compact_revision { NEWEST_REVISION } else { own.hash_revision }
}

fn own_digest(own: &HashKv) -> Digest {
    Digest { revision: own.hash_revision, compact_revision: own.compact_revision, hash: own.hash }
}

/// Interprets a peer's answer by comparing it with this member's hash `own`. `newest` has this
/// member's revisions. The caller must read them after the answer has arrived, and after catching
/// up through a read index.
fn interpret_answer(
    own: &HashKv,
    newest: Revisions,
    answer: &Result<answer::HashKv, Error>,
) -> Reading {
    let answer = match answer {
        Ok(answer) => answer,
        Err(Error::FutureRevision) => return Reading::OtherRevision,
        // The peer has compacted the requested revision. This member has caught up and has not
        // applied such a compaction, so the two histories differ.
        Err(Error::Compacted) if newest.compact_revision < own.hash_revision => {
            return Reading::OtherRevision;
        }
        Err(_) => return Reading::NotComparable,
    };
    let digest = Digest::new(answer, revision_to_request(own));
    let has_other_hash = own.contradicts(digest.hash, digest.compact_revision);
    let has_unknown_compaction = digest.compact_revision > newest.compact_revision;
    let differs = has_other_hash || has_unknown_compaction;
    let differs_at_same_revision = differs && digest.revision == own.hash_revision;
    if differs_at_same_revision {
        Reading::Digest(digest)
    } else if answer.revision > newest.revision {
        // The peer is ahead, although this member caught up after the answer arrived. A healthy
        // peer cannot be ahead then.
        Reading::OtherRevision
    } else if digest == own_digest(own) {
        Reading::Digest(digest)
    } else {
        Reading::NotComparable
    }
}

/// Whether a comparison at an `older` revision can replace the `newest` comparison, which found no
/// majority of equal hashes.
///
/// It can if two conditions hold at the older revision. First, a majority has the same data as this
/// member. Second, the peers that differ now already differed then. A peer that only lags is
/// exempt, but at least one peer must have differed.
///
/// If a majority disagrees with this member at the older revision, the answer is `false`. This
/// member then keeps waiting instead of exiting, because the other members need its hash to reach
/// their own majority.
fn can_use_older_digests(
    older: &Digests,
    newest: &Digests,
    own_id: MemberId,
    voters: &[MemberId],
) -> bool {
    let Some(own_older) = older.get(&own_id) else { return false };
    let Some(own_newest) = newest.get(&own_id) else { return false };
    if Verdict::of(*own_older, older, voters) != Verdict::Confirmed {
        return false;
    }
    let mut shows_difference = false;
    for (id, peer_newest) in newest {
        if peer_newest == own_newest {
            continue;
        }
        let differed_already = older.get(id).is_some_and(|peer_older| peer_older != own_older);
        let is_lagging = peer_newest.revision < own_newest.revision;
        if differed_already {
            shows_difference = true;
        } else if !is_lagging {
            // This peer diverged after the older revision.
            return false;
        }
    }
    shows_difference
}

impl Checks {
    /// Collects the digests (store hashes) of this member and its peers. A peer is left out if it
    /// gives no comparable hash in time. The result is empty if this member has no peers.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(super) async fn collect_digests(&self) -> Result<Digests, Error> {
        if self.peers.ids().is_empty() {
            return Ok(Digests::new());
        }
        let newest = self.digests_at(NEWEST_REVISION).await?;
        if self.status.get().quarantine != Quarantine::Undecided {
            return Ok(newest);
        }
        // This member still waits for a majority. A lagging voter's hash may help to reach one.
        let older = self.compare_with_lagging_voters(&newest).await;
        Ok(older.unwrap_or(newest))
    }

    /// If the `newest` digests have no majority of equal hashes, repeats the comparison at the
    /// older revisions that lagging peers have reached. Returns the digests of the first such
    /// revision at which a majority agrees with this member.
    ///
    /// This member cannot simply wait for a lagging voter to catch up. That voter may need a
    /// snapshot, and members send no snapshots while they wait for a majority.
    async fn compare_with_lagging_voters(&self, newest: &Digests) -> Option<Digests> {
        let own_id = self.peers.own_id;
        let voters = self.voters();
        let own = *newest.get(&own_id)?;
        if Verdict::of(own, newest, &voters) != Verdict::Undecided {
            return None;
        }
        let first_uncompacted = own.compact_revision.max(0) + 1;
        // The older revisions that this member can still hash.
        let hashable_revisions = first_uncompacted..own.revision;
        let mut lagging_revisions = BTreeSet::new();
        // Only the revision in each answer is of interest here, not the hash.
        for (_, answer) in self.ask_all(NEWEST_REVISION, ANSWER_TIMEOUT_MIN).await {
            if let Ok(answer) = answer
                && hashable_revisions.contains(&answer.revision)
            {
                lagging_revisions.insert(answer.revision);
            }
        }
        for revision in lagging_revisions {
            let older = self.digests_at(revision).await.ok()?;
            if can_use_older_digests(&older, newest, own_id, &voters) {
                return Some(older);
            }
        }
        None
    }

    /// Collects the digests of this member and its peers at `revision`. Revision 0 stands for this
    /// member's newest revision.
    async fn digests_at(&self, revision: i64) -> Result<Digests, Error> {
        let timer = &self.peers.timer;
        let started_ms = timer.clock.now_ms();
        let own = self.hashes.up_to(revision).await?;
        let own_hash_time = Duration::from_millis(timer.clock.now_ms() - started_ms);
        let timeout = ANSWER_TIMEOUT_MIN.max(ANSWER_TIMEOUT_FACTOR * own_hash_time);
        let mut answers = self.ask_all(revision_to_request(&own), timeout).await;

        // If a peer has answered with a lower revision, ask it again. Such a peer may lag or may
        // have diverged, because a request for the newest hash does not make a peer catch up. A
        // request for this member's revision does. The peer then returns `FutureRevision` only if
        // it has diverged.
        for (peer, answer) in &mut answers {
            let is_behind =
                answer.as_ref().is_ok_and(|hash| (1..own.hash_revision).contains(&hash.revision));
            if is_behind {
                let deadline_ms = timer.deadline_ms(timeout);
                *answer = match self.peers.ask_hash(*peer, own.hash_revision, deadline_ms).await {
                    // The peer was only lagging. But it has now sent the hash that it stored before
                    // its compaction, which is not comparable. Treat that as a missing answer.
                    Ok(_) => Err(Error::Timeout),
                    Err(error) => Err(error),
                };
            }
        }

        // If the read index fails, this member may itself be lagging, so a higher revision of a
        // peer proves nothing. With `Revisions::MAX`, no peer counts as ahead.
        let newest = self.newest_revisions().await.unwrap_or(Revisions::MAX);

        // Turns an answer into a digest, or into `None` if the answer proves nothing.
        let peer_digest = async |(peer, answer): &(MemberId, Result<answer::HashKv, Error>)| {
            let digest = match interpret_answer(&own, newest, answer) {
                Reading::Digest(digest) => digest,
                Reading::OtherRevision => {
                    let deadline_ms = timer.deadline_ms(timeout);
                    let peer_newest =
                        self.peers.ask_hash(*peer, NEWEST_REVISION, deadline_ms).await.ok()?;
                    // A peer that has compacted at revision 0 answers with the hash of that
                    // compaction instead of its newest hash. That answer is of no use here.
                    if peer_newest.revision <= 0 {
                        return None;
                    }
                    Digest::new(&peer_newest, NEWEST_REVISION)
                }
                Reading::NotComparable => return None,
            };
            Some((*peer, digest))
        };
        let peer_digests = join_all(answers.iter().map(peer_digest)).await;
        let mut digests: Digests = peer_digests.into_iter().flatten().collect();
        digests.insert(self.peers.own_id, own_digest(&own));
        Ok(digests)
    }

    fn voters(&self) -> Vec<MemberId> {
        self.peers.view.get().cluster().voters().map(|voter| voter.id).collect()
    }

    /// Asks all peers for their hash at `revision`. Once a majority of the voters has answered,
    /// this stops waiting for peers that are not connected.
    async fn ask_all(&self, revision: i64, timeout: Duration) -> Answers {
        let peers = &self.peers;
        let deadline_ms = self.peers.timer.deadline_ms(timeout);
        let voters = self.voters();
        let mut unanswered = peers.ids();
        let ask = async |id: MemberId| (id, peers.ask_hash(id, revision, deadline_ms).await);
        let mut requests: FuturesUnordered<_> = unanswered.iter().copied().map(ask).collect();
        let mut answers = Answers::new();
        let can_stop_waiting = |unanswered: &[MemberId]| {
            // If this member is a voter, it counts as having answered.
            let answered_voters = voters.iter().filter(|id| !unanswered.contains(id)).count();
            let has_majority = answered_voters >= quorum(voters.len());
            let peer_status = self.peer_status.get();
            let is_connected = |id: &MemberId| peer_status.active_since.contains_key(id);
            has_majority && !unanswered.iter().any(is_connected)
        };
        while !can_stop_waiting(&unanswered)
            && let Some((id, answer)) = requests.next().await
        {
            unanswered.retain(|peer| *peer != id);
            answers.push((id, answer));
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: HashKv =
        HashKv { hash: 7, compact_revision: 10, hash_revision: 20, revision: 20, has_keys: true };

    fn compacted_at(compact_revision: i64) -> Revisions {
        Revisions { revision: 30, compact_revision }
    }

    #[test]
    fn answer_counts_only_if_hash_is_comparable_or_revision_differs_after_read_index() {
        let digest = |hash, compact_revision| {
            Reading::Digest(Digest { revision: 20, compact_revision, hash })
        };
        let compacted = HashKv { compact_revision: 20, ..OWN };
        let cases = [
            (OWN, (7, 10, 30), digest(7, 10)),
            (OWN, (8, 10, 31), digest(8, 10)),
            (OWN, (7, 10, 31), Reading::OtherRevision),
            (OWN, (8, 9, 30), Reading::NotComparable),
            (OWN, (8, 19, 30), digest(8, 19)),
            (HashKv { has_keys: false, ..OWN }, (8, 10, 30), Reading::NotComparable),
            (compacted, (8, 20, 20), digest(8, 20)),
            (compacted, (8, 20, 21), Reading::NotComparable),
        ];
        for (own, (hash, compact_revision, revision), reading) in cases {
            let answer = answer::HashKv { hash, compact_revision, revision };
            let newest = compacted_at(own.compact_revision.max(12));
            assert_eq!(interpret_answer(&own, newest, &Ok(answer)), reading, "{answer:?}");
        }
        assert_eq!(
            interpret_answer(&OWN, compacted_at(12), &Err(Error::FutureRevision)),
            Reading::OtherRevision
        );
        assert_eq!(
            interpret_answer(&OWN, compacted_at(12), &Err(Error::Quarantined)),
            Reading::NotComparable
        );
        assert_eq!(
            interpret_answer(&OWN, compacted_at(12), &Err(Error::Compacted)),
            Reading::OtherRevision
        );
        assert_eq!(
            interpret_answer(&OWN, compacted_at(20), &Err(Error::Compacted)),
            Reading::NotComparable
        );
    }

    #[test]
    fn older_comparison_counts_only_if_it_shows_the_difference_and_has_a_majority() {
        let digests = |members: &[(i64, u32)]| -> Digests {
            let digest = |&(revision, hash)| Digest { revision, compact_revision: -1, hash };
            (1..).map(MemberId::new).zip(members.iter().map(digest)).collect()
        };
        let voters = [1, 2, 3].map(MemberId::new);
        let replaces = |older, newest| {
            can_use_older_digests(&digests(older), &digests(newest), voters[0], &voters)
        };
        assert!(replaces(&[(5, 1), (5, 2), (5, 1)], &[(9, 3), (9, 4)]));
        assert!(replaces(&[(5, 1), (5, 2), (5, 1)], &[(9, 3), (8, 4), (5, 1)]));
        assert!(!replaces(&[(5, 1), (5, 2), (5, 2)], &[(9, 3), (9, 4)]), "it is outvoted");
        assert!(!replaces(&[(5, 1), (5, 1), (5, 1)], &[(9, 3), (9, 4)]), "the damage is newer");
        assert!(!replaces(&[(5, 1), (5, 1)], &[(9, 3)]), "the peer that differed has stopped");
        assert!(!replaces(&[(5, 1), (5, 2), (5, 3)], &[(9, 3), (9, 4)]), "all differ");
        assert!(!replaces(&[(5, 1), (5, 1)], &[(9, 3), (5, 1)]), "the peer lacks a write");
    }
}
