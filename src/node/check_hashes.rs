//! The part of `castd check` that compares the data of the members.

use std::io;
use std::time::Duration;

use castd_actors::cluster_monitor::{Digest, Digests, Verdict};
use castd_actors::etcd::{EtcdError, StoredHistory};
use castd_actors::peer_transport::{hash_answer, hash_request};
use castd_actors::{Error, MemberInfo};
use castd_client::{Client, ClientOptions};
use castd_proto::castdpb::answer::HashKv;
use castd_proto::etcdserverpb::HashKvRequest;
use futures::future::try_join_all;
use http::StatusCode;

use super::remote::{self, Requests};
use crate::config::Url;

/// A member reads its whole database for a hash.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);
/// Members are asked again when they lag, or a compaction comes between their answers.
const ATTEMPTS: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Why the members are not known to have the same data.
#[derive(Debug, thiserror::Error)]
pub(super) enum HashProblem {
    #[error("{0:?} gives no hash: {1}")]
    NoHash(String, io::Error),
    #[error(
        "the members differ at revision {revision}, unless one lags or an etcd is compacting: {}",
        .members.join("; ")
    )]
    Differ { revision: i64, members: Vec<String> },
    #[error(transparent)]
    Database(#[from] EtcdError),
}

/// The outcome of a comparison without a difference.
pub(super) enum Compared {
    Equal(String),
    /// The peers cannot compute a hash that is comparable with that of the stopped member.
    Compacted,
}

/// Compares the hashes of the members that answer.
pub(super) struct HashCheck<'a> {
    /// Each with the peer URL at which it answers.
    pub(super) members: Vec<(&'a MemberInfo, Url)>,
    pub(super) voters: Vec<u64>,
    pub(super) requests: Requests<'a>,
    /// For early releases of etcd 3.4, which give a hash only to clients.
    pub(super) client: ClientOptions,
}

impl HashCheck<'_> {
    pub(super) async fn run(&self) -> Result<String, HashProblem> {
        with_attempts(async || self.compare().await).await
    }

    /// Compares the database of a stopped member with the members that answer.
    pub(super) async fn run_for_stopped(
        &self,
        stopped: &MemberInfo,
        history: &StoredHistory,
    ) -> Result<Compared, HashProblem> {
        with_attempts(async || self.compare_stopped(stopped, history).await).await
    }

    /// Compares the hashes at the newest revision of any member.
    async fn compare(&self) -> Result<String, HashProblem> {
        let mut digests = self.digests(0).await?;
        let revision = digests.values().map(|it| it.revision).max().unwrap_or_default();
        if digests.values().any(|it| it.revision != revision) {
            digests = self.digests(revision).await?;
        }
        self.judge(&digests, revision, None)?;
        Ok(format!("{} members agree at revision {revision}", digests.len()))
    }

    /// Compares the hashes at the revision of the stopped member, which may have missed compactions.
    async fn compare_stopped(
        &self,
        stopped: &MemberInfo,
        history: &StoredHistory,
    ) -> Result<Compared, HashProblem> {
        let revision = history.revision();
        // Asked for the revision of a compaction, etcd gives the hash that it had before that compaction.
        let mut digests = self.digests(0).await?;
        if digests.values().any(|it| it.revision != revision) {
            digests = self.digests(revision).await?;
        }
        let compactions = digests.values().map(|it| it.compact_revision);
        let compact_revision = compactions.fold(history.compact_revision(), i64::max);
        let covers_other_range =
            |it: &Digest| it.revision > revision || it.compact_revision != compact_revision;
        let is_incomparable = digests.values().any(covers_other_range);
        let hash = history.hash(compact_revision)?;
        digests.insert(stopped.id, Digest { revision, compact_revision, hash });
        match self.judge(&digests, revision, Some(stopped)) {
            Ok(()) => Ok(Compared::Equal(format!(
                "the stopped member agrees with its peers at revision {revision}"
            ))),
            Err(_) if is_incomparable || compact_revision > 0 && !history.has_keys() => {
                Ok(Compared::Compacted)
            }
            Err(problem) => Err(problem),
        }
    }

    /// # Errors
    /// When the digests are not all equal.
    fn judge(
        &self,
        digests: &Digests,
        revision: i64,
        stopped: Option<&MemberInfo>,
    ) -> Result<(), HashProblem> {
        if digests.values().all(|it| Some(it) == digests.values().next()) {
            return Ok(());
        }
        let describe = |member: &MemberInfo| {
            let digest @ Digest { revision, compact_revision, hash } = digests[&member.id];
            let verdict = match Verdict::of(digest, digests, &self.voters) {
                Verdict::Confirmed => "agrees with a majority",
                Verdict::Outvoted => "differs from a majority",
                Verdict::Unopposed | Verdict::Undecided => "has no majority",
            };
            let name = &member.name;
            format!(
                "{name:?} {verdict} (hash {hash} at revision {revision}, compacted at {compact_revision})"
            )
        };
        let members = self.members.iter().map(|(member, _)| *member).chain(stopped);
        Err(HashProblem::Differ { revision, members: members.map(describe).collect() })
    }

    /// A member that lacks `revision`, or has compacted it, gives the digest of its newest revision.
    async fn digests(&self, revision: i64) -> Result<Digests, HashProblem> {
        let digest = async |(member, url): &(&MemberInfo, Url)| {
            let no_hash = |error| HashProblem::NoHash(member.name.clone(), error);
            let digest = match self.ask(member, url, revision).await.map_err(no_hash)? {
                Err(Error::FutureRevision | Error::Compacted) => {
                    self.ask(member, url, 0).await.map_err(no_hash)?.map(|it| Digest::new(&it, 0))
                }
                answer => answer.map(|it| Digest::new(&it, revision)),
            };
            Ok((member.id, digest.map_err(io::Error::other).map_err(no_hash)?))
        };
        try_join_all(self.members.iter().map(digest)).await.map(Digests::from_iter)
    }

    /// The inner error is the member's answer.
    async fn ask(
        &self,
        member: &MemberInfo,
        url: &Url,
        revision: i64,
    ) -> io::Result<Result<HashKv, Error>> {
        let requests = Requests { response: HASH_TIMEOUT, ..self.requests };
        let response = remote::send(url, hash_request(revision), requests).await?;
        // etcd without that path takes it for the path of a member.
        if ![StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED].contains(&response.status()) {
            return Ok(hash_answer(response));
        }
        let options =
            ClientOptions { endpoints: member.client_urls.clone(), ..self.client.clone() };
        let client = Client::new(options).map_err(io::Error::other)?;
        match tokio::time::timeout(HASH_TIMEOUT, client.call(HashKvRequest { revision })).await? {
            Ok(found) => Ok(Ok(HashKv {
                hash: found.hash,
                compact_revision: found.compact_revision,
                revision: found.header.map_or(0, |header| header.revision),
            })),
            Err(status) => Error::from_text(status.message())
                .map(Err)
                .ok_or_else(|| io::Error::other(status.message().to_owned())),
        }
    }
}

/// Repeats a comparison that fails.
async fn with_attempts<T>(
    compare: impl AsyncFn() -> Result<T, HashProblem>,
) -> Result<T, HashProblem> {
    for _ in 1..ATTEMPTS {
        if let Ok(outcome) = compare().await {
            return Ok(outcome);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    compare().await
}
