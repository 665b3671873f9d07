//! The steps of one comparison: hash this member's store, and collect the digests of its peers.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_proto::castdpb::answer;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::Quarantine;
use super::checks::Checks;
use super::hashes::Revisions;
use super::majority::{Digest, Digests, Verdict};
use super::peers::Answers;
use crate::MemberId;
use crate::cluster::quorum;
use crate::framework::Error;
use crate::mvcc::HashKv;

/// The shortest timeout for a peer's hash, as in etcd.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);
/// A peer may take this many times as long as this member took for its own hash.
const ANSWER_FACTOR: u32 = 10;

/// The interpretation of a peer's answer.
#[derive(Debug, PartialEq, Eq)]
enum Reading {
    /// The peer's digest, which can be compared with this member's digest.
    Digest(Digest),
    /// The peer's revision differs even after a read index, so the peer has diverged. Its newest
    /// hash must be requested, to find the members that agree with it.
    OtherRevision,
    /// The answer proves neither agreement nor a difference.
    NotComparable,
}

/// The revision to ask the peers for. If the store is compacted up to the hashed revision, this is
/// 0, for the newest revision: asked for its compact revision, a peer would answer with the hash
/// from before the compaction.
fn asked_revision(own: &HashKv) -> i64 {
    if own.hash_revision == own.compact_revision { 0 } else { own.hash_revision }
}

fn own_digest(own: &HashKv) -> Digest {
    Digest { revision: own.hash_revision, compact_revision: own.compact_revision, hash: own.hash }
}

/// Interprets a peer's answer. `newest` has this member's revisions from a read index after the
/// answer.
fn read(own: &HashKv, newest: Revisions, answer: &Result<answer::HashKv, Error>) -> Reading {
    let answer = match answer {
        Ok(answer) => answer,
        Err(Error::FutureRevision) => return Reading::OtherRevision,
        // If the peer had the same history, this member would have applied the same compaction.
        Err(Error::Compacted) if newest.compact_revision < own.hash_revision => {
            return Reading::OtherRevision;
        }
        Err(_) => return Reading::NotComparable,
    };
    let digest = Digest::new(answer, asked_revision(own));
    let differs = own.contradicts(digest.hash, digest.compact_revision)
        || digest.compact_revision > newest.compact_revision;
    if differs && digest.revision == own.hash_revision {
        Reading::Digest(digest)
    } else if answer.revision > newest.revision {
        Reading::OtherRevision
    } else if digest == own_digest(own) {
        Reading::Digest(digest)
    } else {
        Reading::NotComparable
    }
}

/// Whether the comparison at an `older` revision may replace the `newest` comparison. It may if a
/// majority confirms this member at the older revision, and the difference already shows there. A
/// member that is outvoted at the older revision goes on waiting, because the other members need
/// its hash to reach their majority.
fn can_replace(older: &Digests, newest: &Digests, own_id: MemberId, voters: &[MemberId]) -> bool {
    let (Some(own_older), Some(own)) = (older.get(&own_id), newest.get(&own_id)) else {
        return false;
    };
    if Verdict::of(*own_older, older, voters) != Verdict::Confirmed {
        return false;
    }
    let mut shows_difference = false;
    for (id, digest) in newest {
        if digest == own {
            continue;
        }
        let differed_already = older.get(id).is_some_and(|older| older != own_older);
        let is_lagging = digest.revision < own.revision;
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
    /// The digests of this member and of the peers that give a comparable hash in time. Empty if
    /// this member has no peers.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(super) async fn collect_digests(&self) -> Result<Digests, Error> {
        if self.peers.ids().is_empty() {
            return Ok(Digests::new());
        }
        let newest = self.digests_at(0).await?;
        if self.status.get().quarantine != Quarantine::Undecided {
            return Ok(newest);
        }
        Ok(self.compare_with_lagging_voters(&newest).await.unwrap_or(newest))
    }

    /// Compares at the revision of a voter that lags. Members that wait for a majority send no
    /// snapshot, so that voter may never catch up.
    async fn compare_with_lagging_voters(&self, newest: &Digests) -> Option<Digests> {
        let own_id = self.peers.own_id;
        let voters = self.voters();
        let own = *newest.get(&own_id)?;
        if Verdict::of(own, newest, &voters) != Verdict::Undecided {
            return None;
        }
        let comparable = own.compact_revision.max(0) + 1..own.revision;
        let mut lagging_revisions = BTreeSet::new();
        for (_, answer) in self.ask_all(0, ANSWER_TIMEOUT).await {
            if let Ok(answer) = answer
                && comparable.contains(&answer.revision)
            {
                lagging_revisions.insert(answer.revision);
            }
        }
        for revision in lagging_revisions {
            let older = self.digests_at(revision).await.ok()?;
            if can_replace(&older, newest, own_id, &voters) {
                return Some(older);
            }
        }
        None
    }

    /// The digests at `revision`, where 0 stands for this member's newest.
    async fn digests_at(&self, revision: i64) -> Result<Digests, Error> {
        let timer = &self.peers.timer;
        let started_ms = timer.clock.now_ms();
        let own = self.hashes.up_to(revision).await?;
        let took = Duration::from_millis(timer.clock.now_ms() - started_ms);
        let timeout = ANSWER_TIMEOUT.max(ANSWER_FACTOR * took);
        let mut answers = self.ask_all(asked_revision(&own), timeout).await;
        for (peer, answer) in &mut answers {
            // A peer gives its newest hash without a read index, so a lower revision may only be
            // lag. Ask again for this member's revision: a diverged peer returns `FutureRevision`.
            let is_behind =
                answer.as_ref().is_ok_and(|hash| (1..own.hash_revision).contains(&hash.revision));
            if is_behind {
                let deadline_ms = timer.deadline_ms(timeout);
                *answer = match self.peers.ask_hash(*peer, own.hash_revision, deadline_ms).await {
                    // The hash would not be comparable, so it counts as no answer.
                    Ok(_) => Err(Error::Timeout),
                    Err(error) => Err(error),
                };
            }
        }
        // Without a read index, a peer that is ahead proves nothing.
        let newest = self.newest_revisions().await.unwrap_or(Revisions::MAX);
        let digest = async |(peer, answer): &(MemberId, Result<answer::HashKv, Error>)| {
            let digest = match read(&own, newest, answer) {
                Reading::Digest(digest) => digest,
                Reading::OtherRevision => {
                    let deadline_ms = timer.deadline_ms(timeout);
                    let peer_newest = self.peers.ask_hash(*peer, 0, deadline_ms).await.ok()?;
                    // After a compaction at 0, the answer is the hash of that compaction.
                    if peer_newest.revision <= 0 {
                        return None;
                    }
                    Digest::new(&peer_newest, 0)
                }
                Reading::NotComparable => return None,
            };
            Some((*peer, digest))
        };
        let of_peers = join_all(answers.iter().map(digest)).await;
        let mut digests: Digests = of_peers.into_iter().flatten().collect();
        digests.insert(self.peers.own_id, own_digest(&own));
        Ok(digests)
    }

    fn voters(&self) -> Vec<MemberId> {
        self.peers.view.get().cluster().voters().map(|voter| voter.id).collect()
    }

    /// Asks all peers for their hash at `revision`. Once a majority of the voters has answered,
    /// only connected peers are waited for.
    async fn ask_all(&self, revision: i64, timeout: Duration) -> Answers {
        let peers = &self.peers;
        let deadline_ms = self.peers.timer.deadline_ms(timeout);
        let voters = self.voters();
        let mut missing = peers.ids();
        let ask = async |id: MemberId| (id, peers.ask_hash(id, revision, deadline_ms).await);
        let mut asking: FuturesUnordered<_> = missing.iter().copied().map(ask).collect();
        let mut answers = Answers::new();
        let is_complete = |missing: &[MemberId]| {
            let answered = voters.iter().filter(|id| !missing.contains(id)).count();
            let connected = &self.peer_status.get().active_since;
            answered >= quorum(voters.len()) && !missing.iter().any(|id| connected.contains_key(id))
        };
        while !is_complete(&missing)
            && let Some((id, answer)) = asking.next().await
        {
            missing.retain(|peer| *peer != id);
            answers.push((id, answer));
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: HashKv = HashKv {
        hash: 7,
        compact_revision: 10,
        hash_revision: 20,
        revision: 20,
        is_comparable: true,
        has_keys: true,
    };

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
            assert_eq!(read(&own, newest, &Ok(answer)), reading, "{answer:?}");
        }
        assert_eq!(
            read(&OWN, compacted_at(12), &Err(Error::FutureRevision)),
            Reading::OtherRevision
        );
        assert_eq!(read(&OWN, compacted_at(12), &Err(Error::Quarantined)), Reading::NotComparable);
        assert_eq!(read(&OWN, compacted_at(12), &Err(Error::Compacted)), Reading::OtherRevision);
        assert_eq!(read(&OWN, compacted_at(20), &Err(Error::Compacted)), Reading::NotComparable);
    }

    #[test]
    fn older_comparison_counts_only_if_it_shows_the_difference_and_has_a_majority() {
        let digests = |members: &[(i64, u32)]| -> Digests {
            let digest = |&(revision, hash)| Digest { revision, compact_revision: -1, hash };
            (1..).map(MemberId::new).zip(members.iter().map(digest)).collect()
        };
        let voters = [1, 2, 3].map(MemberId::new);
        let replaces =
            |older, newest| can_replace(&digests(older), &digests(newest), voters[0], &voters);
        assert!(replaces(&[(5, 1), (5, 2), (5, 1)], &[(9, 3), (9, 4)]));
        assert!(replaces(&[(5, 1), (5, 2), (5, 1)], &[(9, 3), (8, 4), (5, 1)]));
        assert!(!replaces(&[(5, 1), (5, 2), (5, 2)], &[(9, 3), (9, 4)]), "it is outvoted");
        assert!(!replaces(&[(5, 1), (5, 1), (5, 1)], &[(9, 3), (9, 4)]), "the damage is newer");
        assert!(!replaces(&[(5, 1), (5, 1)], &[(9, 3)]), "the peer that differed has stopped");
        assert!(!replaces(&[(5, 1), (5, 2), (5, 3)], &[(9, 3), (9, 4)]), "all differ");
        assert!(!replaces(&[(5, 1), (5, 1)], &[(9, 3), (5, 1)]), "the peer lacks a write");
    }
}
