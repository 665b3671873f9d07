//! The steps of one comparison: hash this member's store, and collect the digests of its peers.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_proto::castdpb::answer;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::Quarantine;
use super::checks::Checks;
use super::majority::{Digest, Digests, Verdict};
use super::peers::Answers;
use crate::cluster::quorum;
use crate::framework::Error;
use crate::mvcc::HashKv;

/// A peer has this long for its hash, as in etcd, or [`ANSWER_FACTOR`] times as long as this member took.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);
const ANSWER_FACTOR: u32 = 10;

/// What a peer's answer shows.
#[derive(Debug, PartialEq, Eq)]
enum Reading {
    Digest(Digest),
    /// The peer has another revision after a read index. Only its newest hash shows who agrees with it.
    OtherRevision,
    NotComparable,
}

/// The revision to ask the peers for. Asked for its compact revision, a member would answer with the hash
/// from before the compaction.
fn asked_revision(own: &HashKv) -> i64 {
    if own.hash_revision == own.compact_revision { 0 } else { own.hash_revision }
}

fn own_digest(own: &HashKv) -> Digest {
    Digest { revision: own.hash_revision, compact_revision: own.compact_revision, hash: own.hash }
}

/// `newest` is this member's revision and compact revision after the answer and a read index.
fn read(own: &HashKv, newest: (i64, i64), answer: &Result<answer::HashKv, Error>) -> Reading {
    let answer = match answer {
        Ok(answer) => answer,
        Err(Error::FutureRevision) => return Reading::OtherRevision,
        // This member would have applied the same compaction.
        Err(Error::Compacted) if newest.1 < own.hash_revision => return Reading::OtherRevision,
        Err(_) => return Reading::NotComparable,
    };
    let digest = Digest::new(answer, asked_revision(own));
    let differs =
        own.contradicts(digest.hash, digest.compact_revision) || digest.compact_revision > newest.1;
    if differs && digest.revision == own.hash_revision {
        Reading::Digest(digest)
    } else if answer.revision > newest.0 {
        Reading::OtherRevision
    } else if digest == own_digest(own) {
        Reading::Digest(digest)
    } else {
        Reading::NotComparable
    }
}

/// Whether the comparison at an `older` revision may stand in for the `newest` one: a majority confirms this
/// member, and the difference is already there. An outvoted member goes on waiting, because the others need its
/// hash for this conclusion.
fn can_replace(older: &Digests, newest: &Digests, own_id: u64, voters: &[u64]) -> bool {
    let (Some(own_older), Some(own)) = (older.get(&own_id), newest.get(&own_id)) else {
        return false;
    };
    let differing = || newest.iter().filter(|(_, it)| *it != own);
    let differs_in_older = |id: &u64| older.get(id).is_some_and(|it| it != own_older);
    Verdict::of(*own_older, older, voters) == Verdict::Confirmed
        && differing().any(|(id, _)| differs_in_older(id))
        && differing().all(|(id, it)| differs_in_older(id) || it.revision < own.revision)
}

impl Checks {
    /// The digests of this member and of the peers that give a comparable hash in time. Empty if it has
    /// no peers.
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

    /// Compares at the revision of a voter that lags. Members that wait for a majority send no snapshot, so
    /// that voter may never catch up.
    async fn compare_with_lagging_voters(&self, newest: &Digests) -> Option<Digests> {
        let own_id = self.peers.own_id;
        let voters = self.voters();
        let own = *newest.get(&own_id)?;
        if Verdict::of(own, newest, &voters) != Verdict::Undecided {
            return None;
        }
        let answers = self.ask_all(0, ANSWER_TIMEOUT).await.into_iter();
        let revisions = answers.filter_map(|(_, answer)| Some(answer.ok()?.revision));
        let comparable = own.compact_revision.max(0) + 1..own.revision;
        for revision in revisions.filter(|it| comparable.contains(it)).collect::<BTreeSet<i64>>() {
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
            // Asked for its newest hash, the peer has not waited for a read index. Asked for this member's
            // revision, it returns `FutureRevision` if it has diverged. A hash would not be comparable.
            if answer.as_ref().is_ok_and(|it| (1..own.hash_revision).contains(&it.revision)) {
                let again =
                    self.peers.ask_hash(*peer, own.hash_revision, timer.deadline_ms(timeout));
                *answer = again.await.and(Err(Error::Timeout));
            }
        }
        // Without a read index, a peer that is ahead proves nothing.
        let newest = self.newest_revisions().await.unwrap_or((i64::MAX, i64::MAX));
        let digest = async |(peer, answer): &(u64, Result<answer::HashKv, Error>)| {
            let digest = match read(&own, newest, answer) {
                Reading::Digest(digest) => digest,
                Reading::OtherRevision => {
                    let newest = self.peers.ask_hash(*peer, 0, timer.deadline_ms(timeout)).await;
                    // After a compaction at 0, the answer is the hash of that compaction.
                    Digest::new(&newest.ok().filter(|it| it.revision > 0)?, 0)
                }
                Reading::NotComparable => return None,
            };
            Some((*peer, digest))
        };
        let digests = join_all(answers.iter().map(digest)).await.into_iter().flatten();
        Ok(digests.chain([(self.peers.own_id, own_digest(&own))]).collect())
    }

    fn voters(&self) -> Vec<u64> {
        self.peers.view.get().cluster().conf_state().voters
    }

    /// Asks all peers. Once a majority of the voters has answered, it waits only for connected peers.
    async fn ask_all(&self, revision: i64, timeout: Duration) -> Answers {
        let peers = &self.peers;
        let deadline_ms = self.peers.timer.deadline_ms(timeout);
        let voters = self.voters();
        let mut missing = peers.ids();
        let ask = async |id: u64| (id, peers.ask_hash(id, revision, deadline_ms).await);
        let mut asking: FuturesUnordered<_> = missing.iter().copied().map(ask).collect();
        let mut answers = Answers::new();
        let is_complete = |missing: &[u64]| {
            let answered = voters.iter().filter(|id| !missing.contains(id)).count();
            let connected = &self.peer_status.get().active_since;
            answered >= quorum(voters.len()) && !missing.iter().any(|id| connected.contains_key(id))
        };
        while !is_complete(&missing)
            && let Some((id, answer)) = asking.next().await
        {
            missing.retain(|it| *it != id);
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

    #[test]
    fn only_comparable_hashes_and_lasting_differences_of_revisions_count() {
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
            let newest = (30, own.compact_revision.max(12));
            assert_eq!(read(&own, newest, &Ok(answer)), reading, "{answer:?}");
        }
        assert_eq!(read(&OWN, (30, 12), &Err(Error::FutureRevision)), Reading::OtherRevision);
        assert_eq!(read(&OWN, (30, 12), &Err(Error::Quarantined)), Reading::NotComparable);
        assert_eq!(read(&OWN, (30, 12), &Err(Error::Compacted)), Reading::OtherRevision);
        assert_eq!(read(&OWN, (30, 20), &Err(Error::Compacted)), Reading::NotComparable);
    }

    #[test]
    fn older_comparison_counts_only_if_it_shows_the_difference_and_decides() {
        let digests = |members: &[(i64, u32)]| -> Digests {
            let digest = |&(revision, hash)| Digest { revision, compact_revision: -1, hash };
            (1..).zip(members.iter().map(digest)).collect()
        };
        let replaces =
            |older, newest| can_replace(&digests(older), &digests(newest), 1, &[1, 2, 3]);
        assert!(replaces(&[(5, 1), (5, 2), (5, 1)], &[(9, 3), (9, 4)]));
        assert!(replaces(&[(5, 1), (5, 2), (5, 1)], &[(9, 3), (8, 4), (5, 1)]));
        assert!(!replaces(&[(5, 1), (5, 2), (5, 2)], &[(9, 3), (9, 4)]), "it is outvoted");
        assert!(!replaces(&[(5, 1), (5, 1), (5, 1)], &[(9, 3), (9, 4)]), "the damage is newer");
        assert!(!replaces(&[(5, 1), (5, 1)], &[(9, 3)]), "the peer that differed has stopped");
        assert!(!replaces(&[(5, 1), (5, 2), (5, 3)], &[(9, 3), (9, 4)]), "all differ");
        assert!(!replaces(&[(5, 1), (5, 1)], &[(9, 3), (5, 1)]), "the peer lacks a write");
    }
}
