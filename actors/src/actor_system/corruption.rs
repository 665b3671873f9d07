//! Compares the stores of members, with the rules of etcd.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use castd_proto::castdpb::{answer, question};
use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{AlarmRequest, AlarmType};
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::handle::ActorSystem;
use crate::auth::Caller;
use crate::cluster::quorum;
use crate::mvcc::HashKv;
use crate::shared::{Error, run_blocking};

/// Pause before a member is asked again that is not connected yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The answers of other members, by member id.
type Answers = Vec<(u64, Result<answer::HashKv, Error>)>;

impl ActorSystem {
    /// The hash of the history before the compaction at `revision`. Members know it of the last
    /// compactions, if they hash them.
    pub fn compaction_hash(&self, revision: i64) -> Option<HashKv> {
        let hashes = self.compaction_hashes.get();
        // 0 stands for the newest revision, also after a compaction at 0.
        let found = hashes.iter().find(|hash| hash.hash_revision == revision && revision != 0)?;
        Some(HashKv { revision: self.view().revision(), ..*found })
    }

    /// The hash of this member's history up to `revision`, 0 for the newest.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Stopped`].
    pub(super) async fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        if let Some(hash) = self.compaction_hash(revision).filter(|hash| hash.is_comparable) {
            return Ok(hash);
        }
        let view = self.view();
        run_blocking(move |wait| view.hash_kv(revision, wait)).await?
    }

    /// Checks before this member serves clients that its store equals that of the others. Members
    /// that do not answer within `timeout`, or were compacted at another revision, are skipped.
    ///
    /// # Errors
    /// With etcd's text when a hash differs.
    pub async fn check_hashes(&self, timeout: Duration) -> Result<(), String> {
        let own_id = self.identity.member_id;
        tracing::info!(
            { "local-member-id" = format!("{own_id:x}") },
            "starting initial corruption check"
        );
        let own = self.hash_kv(0).await.map_err(|error| error.to_string())?;
        let mut is_equal = true;
        for (id, answer) in self.ask_hashes(own.hash_revision, timeout).await {
            let remote = format!("{id:x}");
            match answer {
                Ok(answer) if answer.compact_revision != own.compact_revision => tracing::warn!(
                    { "remote-peer-id" = remote, "local-member-compact-revision" = own.compact_revision,
                      "remote-peer-compact-revision" = answer.compact_revision },
                    "found different compact revision values from remote peer"
                ),
                Ok(answer) if own.contradicts(answer.hash, answer.compact_revision) => {
                    is_equal = false;
                    tracing::warn!(
                        { "remote-peer-id" = remote, "local-member-revision" = own.hash_revision,
                          "local-member-hash" = own.hash, "remote-peer-hash" = answer.hash },
                        "found different hash values from remote peer"
                    );
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(
                    { "remote-peer-id" = remote, %error }, "failed to get hash from remote peer"
                ),
            }
        }
        if !is_equal {
            return Err(format!("{own_id:x} found data inconsistency with peers"));
        }
        tracing::info!("initial corruption checking passed; no corruption");
        Ok(())
    }

    /// While this member leads, compares the newest state of all members at this interval, and
    /// raises the CORRUPT alarm for one that differs.
    pub async fn check_hashes_periodically(&self, interval: Duration) -> Infallible {
        tracing::info!(?interval, "enabled corruption checking");
        loop {
            sleep(interval).await;
            if self.may_accuse_peers()
                && let Err(error) = self.compare_newest_hashes(interval).await
            {
                tracing::warn!(%error, "failed to check hash KV");
            }
        }
    }

    fn may_accuse_peers(&self) -> bool {
        self.raft_status().is_leader && !self.is_quarantined()
    }

    async fn compare_newest_hashes(&self, timeout: Duration) -> Result<(), Error> {
        let own = self.hash_kv(0).await?;
        let answers = self.ask_hashes(own.hash_revision, timeout).await;
        // What the others had applied is applied here, too.
        self.read_index().await?;
        let (view, asked) = (self.view(), answers.len());
        let newest = (view.revision(), view.compact_revision());
        let differs = |(id, answer): (u64, Result<answer::HashKv, Error>)| {
            let reason = difference(&own, newest, &answer.ok()?)?;
            Some((id, reason))
        };
        if let Some((id, reason)) = answers.into_iter().find_map(differs) {
            tracing::warn!({ "remote-peer-id" = format!("{id:x}") }, "{reason}");
            self.raise_corrupt_alarm(id).await?;
        }
        tracing::info!({ "number-of-peers" = asked }, "finished peer corruption check");
        Ok(())
    }

    /// While this member leads, compares the hashes of compactions at this interval, and raises the
    /// CORRUPT alarm for members that differ.
    pub async fn check_compactions_periodically(&self, interval: Duration) -> Infallible {
        let mut checked = 0;
        loop {
            sleep(interval).await;
            if !self.may_accuse_peers() {
                continue;
            }
            match self.compare_compactions(interval, &mut checked).await {
                Ok(()) => tracing::info!("finished compaction hash check"),
                Err(error) => tracing::warn!(%error, "failed to check compaction hashes"),
            }
        }
    }

    /// Compares the hash of the newest compaction after `checked` that all members know.
    async fn compare_compactions(&self, timeout: Duration, checked: &mut i64) -> Result<(), Error> {
        let hashes = self.compaction_hashes.get();
        let comparable = hashes.iter().filter(|hash| hash.is_comparable);
        for own in comparable.rev().take_while(|hash| hash.hash_revision > *checked) {
            let answers = self.ask_hashes(own.hash_revision, timeout).await;
            let own_id = self.identity.member_id;
            match compare_compaction(own_id, own, &answers) {
                Comparison::Incomplete => tracing::warn!(
                    revision = own.hash_revision,
                    "skipped revision in compaction hash check; was not able to check all peers"
                ),
                Comparison::Equal => {
                    tracing::info!(
                        revision = own.hash_revision,
                        "successfully checked hash on whole cluster"
                    );
                    *checked = own.hash_revision;
                    return Ok(());
                }
                Comparison::Corrupt(members) => {
                    tracing::error!(
                        { revision = own.hash_revision, members = format!("{members:x?}") },
                        "Detected compaction hash mismatch"
                    );
                    for member in members {
                        self.raise_corrupt_alarm(member).await?;
                    }
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    async fn raise_corrupt_alarm(&self, member_id: u64) -> Result<(), Error> {
        let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Corrupt as i32);
        let request = AlarmRequest { action, member_id, alarm };
        self.propose(&Caller::internal(), Op::Alarm(request)).await.map(drop)
    }

    /// Asks all other members for their hash at `revision`.
    async fn ask_hashes(&self, revision: i64, timeout: Duration) -> Answers {
        let deadline = Instant::now() + timeout;
        let view = self.view();
        let others = view.cluster().members.keys().filter(|id| **id != self.identity.member_id);
        let asking = others.map(|id| async { (*id, self.ask_hash(*id, revision, deadline).await) });
        join_all(asking).await
    }

    pub(super) async fn ask_hash(
        &self,
        member: u64,
        revision: i64,
        deadline: Instant,
    ) -> Result<answer::HashKv, Error> {
        loop {
            let question = question::Question::HashKv(question::HashKv { revision });
            let answer = tokio::select! {
                answer = self.ask_peer(member, question) => answer,
                () = sleep_until(deadline) => Err(Error::Timeout),
            };
            match answer.map(|answer| answer.answer) {
                Ok(Some(answer::Answer::HashKv(hash))) => return Ok(hash),
                Ok(_) => return Err(Error::NotCapable),
                Err(error @ (Error::Compacted | Error::FutureRevision | Error::NotCapable)) => {
                    return Err(error);
                }
                Err(error) if Instant::now() + RETRY_INTERVAL >= deadline => return Err(error),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}

/// Why the answer of another member shows that it is corrupt. `own` is the leader's hash at the
/// same revision, and `newest` its revision and compact revision after the answer.
pub(super) fn difference(
    own: &HashKv,
    newest: (i64, i64),
    answer: &answer::HashKv,
) -> Option<&'static str> {
    if answer.revision > newest.0 {
        return Some("revision from follower must be less than or equal to leader's");
    }
    if answer.compact_revision > newest.1 {
        return Some("compact revision from follower must be less than or equal to leader's");
    }
    let differs = own.contradicts(answer.hash, answer.compact_revision);
    differs.then_some("same compact revision then hashes must match")
}

/// The result of comparing the hashes of a compaction.
#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    /// All members have the same.
    Equal,
    /// Some members do not know the hash; those that do have the same.
    Incomplete,
    /// These members differ from a quorum. Without a quorum it is 0, for the whole cluster.
    Corrupt(Vec<u64>),
}

fn compare_compaction(own_id: u64, own: &HashKv, answers: &Answers) -> Comparison {
    let mut members = BTreeMap::from([(own.hash, vec![own_id])]);
    let mut is_complete = true;
    for (id, answer) in answers {
        match answer {
            Ok(answer) if answer.compact_revision == own.compact_revision => {
                members.entry(answer.hash).or_default().push(*id);
            }
            _ => is_complete = false,
        }
    }
    match (members.len(), is_complete) {
        (1, true) => return Comparison::Equal,
        (1, false) => return Comparison::Incomplete,
        _ => {}
    }
    let majority = quorum(answers.len() + 1);
    let correct = members.iter().find(|(_, ids)| ids.len() >= majority).map(|(hash, _)| *hash);
    match correct {
        None => Comparison::Corrupt(vec![0]),
        Some(correct) => {
            members.remove(&correct);
            Comparison::Corrupt(members.into_values().flatten().collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: HashKv = HashKv {
        hash: 7,
        compact_revision: 10,
        hash_revision: 20,
        revision: 25,
        is_comparable: true,
        has_keys: true,
    };

    fn answer(hash: u32, compact_revision: i64, revision: i64) -> answer::HashKv {
        answer::HashKv { hash, compact_revision, revision }
    }

    #[test]
    fn follower_with_other_hash_or_ahead_of_leader_is_corrupt() {
        let cases = [
            (answer(7, 10, 25), false),
            (answer(8, 10, 25), true),
            // Hashes are comparable only after the same compaction.
            (answer(8, 9, 25), false),
            (answer(7, 10, 31), true),
            (answer(7, 13, 25), true),
        ];
        for (answer, is_corrupt) in cases {
            assert_eq!(difference(&OWN, (30, 12), &answer).is_some(), is_corrupt, "{answer:?}");
        }
    }

    #[test]
    fn other_hash_of_an_emptied_store_is_no_difference() {
        let emptied = HashKv { has_keys: false, ..OWN };
        assert_eq!(difference(&emptied, (30, 12), &answer(8, 10, 25)), None);
        let never_compacted = HashKv { compact_revision: -1, ..emptied };
        assert!(difference(&never_compacted, (30, 12), &answer(8, -1, 25)).is_some());
    }

    #[test]
    fn members_that_differ_from_a_quorum_are_corrupt() {
        let compare = |answers: &[(u64, Option<u32>)]| {
            let answer = |hash: Option<u32>| hash.map(|hash| answer(hash, 10, 25));
            let answers =
                answers.iter().map(|(id, hash)| (*id, answer(*hash).ok_or(Error::Timeout)));
            compare_compaction(1, &OWN, &answers.collect())
        };
        assert_eq!(compare(&[(2, Some(7)), (3, Some(7))]), Comparison::Equal);
        assert_eq!(compare(&[(2, Some(7)), (3, None)]), Comparison::Incomplete);
        assert_eq!(compare(&[(2, Some(7)), (3, Some(8))]), Comparison::Corrupt(vec![3]));
        assert_eq!(compare(&[(2, Some(8)), (3, Some(8))]), Comparison::Corrupt(vec![1]));
        assert_eq!(compare(&[(2, Some(8)), (3, None)]), Comparison::Corrupt(vec![0]));
    }
}
