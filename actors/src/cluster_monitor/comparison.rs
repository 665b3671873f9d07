//! The steps of one comparison: hash this member's store, and collect the digests of its peers.

use std::time::Duration;

use castd_proto::castdpb::answer;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::checks::Checks;
use super::majority::{Digest, Digests};
use super::peers::Answers;
use crate::cluster::quorum;
use crate::mvcc::HashKv;
use crate::shared::Error;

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
        let timer = &self.peers.timer;
        let started_ms = timer.clock.now_ms();
        let own = self.hashes.up_to(0).await?;
        let took = Duration::from_millis(timer.clock.now_ms() - started_ms);
        let timeout = ANSWER_TIMEOUT.max(ANSWER_FACTOR * took);
        let answers = self.ask_all(asked_revision(&own), timeout).await;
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

    /// Asks all peers. Once a majority of the voters has answered, it waits only for connected peers.
    async fn ask_all(&self, revision: i64, timeout: Duration) -> Answers {
        let (peers, deadline_ms) = (&self.peers, self.peers.timer.deadline_ms(timeout));
        let voters = peers.view.get().cluster().conf_state().voters;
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
    }
}
