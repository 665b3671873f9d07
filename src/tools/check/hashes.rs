//! The part of `castd check` that compares the data of the members.

use std::io;
use std::time::Duration;

use castd_actors::peer_transport::{hash_answer, hash_request};
use castd_client::{Client, ClientOptions};
use castd_proto::castdpb::answer::HashKv;
use castd_proto::etcdserverpb::HashKvRequest;
use castd_storage::cluster::MemberInfo;
use castd_storage::etcd::{EtcdError, StoredHistory};
use castd_storage::majority::{Digest, Digests, Verdict};
use castd_storage::{Error, MemberId};
use futures_util::future::try_join_all;
use http::StatusCode;

use crate::bootstrap::remote::{self, Requests};
use crate::config::Url;

/// Timeout of a hash request. It is long, because the member reads its whole database to answer.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of attempts to compare the hashes. An attempt can fail despite equal data, because a
/// member lags, or because a compaction runs between two responses.
const ATTEMPTS: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// In a hash request, this revision stands for the newest revision of the member.
const NEWEST_REVISION: i64 = 0;

/// Why the check could not confirm that the members have the same data.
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

/// The outcome of comparing a stopped member's hash with its peers' hashes, unless the data was
/// found to differ.
pub(super) enum Compared {
    /// The hashes are equal. The string is the message for the report of `castd check`.
    Equal(String),
    /// The hashes cannot be compared, because the store was compacted.
    Compacted,
}

/// Compares the hashes of the members that answer.
pub(super) struct HashCheck<'a> {
    /// The members that answer, each with the peer URL at which it was reached.
    pub(super) members: Vec<(&'a MemberInfo, Url)>,
    pub(super) voters: Vec<MemberId>,
    pub(super) requests: Requests<'a>,
    /// Options for requesting a hash through the client API. Early releases of etcd 3.4 need this,
    /// because their peer API serves no hashes.
    pub(super) client: ClientOptions,
}

impl HashCheck<'_> {
    /// Compares the hashes of the running members, with retries. Returns the text for the report.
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

    /// Compares the hashes at the highest revision that any member has reached.
    async fn compare(&self) -> Result<String, HashProblem> {
        let mut digests = self.digests(NEWEST_REVISION).await?;
        let revision = digests.values().map(|digest| digest.revision).max().unwrap_or_default();
        if digests.values().any(|digest| digest.revision != revision) {
            digests = self.digests(revision).await?;
        }
        self.check_equal(&digests, revision, None)?;
        Ok(format!("{} members agree at revision {revision}", digests.len()))
    }

    /// Compares the hashes at the revision of the stopped member, which may have missed
    /// compactions.
    async fn compare_stopped(
        &self,
        stopped: &MemberInfo,
        history: &StoredHistory,
    ) -> Result<Compared, HashProblem> {
        let revision = history.revision();
        // Ask for the newest revision first, and request `revision` explicitly only if necessary.
        // The reason: if the requested revision is exactly that of a compaction, etcd returns the
        // hash from before that compaction.
        let mut digests = self.digests(NEWEST_REVISION).await?;
        if digests.values().any(|digest| digest.revision != revision) {
            digests = self.digests(revision).await?;
        }
        // Hash the stopped member's data as if it had the newest compaction of any member.
        let peer_compactions = digests.values().map(|digest| digest.compact_revision);
        let compact_revision = peer_compactions.fold(history.compact_revision(), i64::max);
        let covers_other_range = |digest: &Digest| {
            digest.revision > revision || digest.compact_revision != compact_revision
        };
        let is_incomparable = digests.values().any(covers_other_range);
        let hash = history.hash(compact_revision)?;
        digests.insert(stopped.id, Digest { revision, compact_revision, hash });
        match self.check_equal(&digests, revision, Some(stopped)) {
            Ok(()) => Ok(Compared::Equal(format!(
                "the stopped member agrees with its peers at revision {revision}"
            ))),
            Err(_) if is_incomparable => Ok(Compared::Compacted),
            // If no key exists, etcd's hash also covers compacted records, so the hashes may differ
            // although the data is equal.
            Err(_) if compact_revision > 0 && !history.has_keys() => Ok(Compared::Compacted),
            Err(problem) => Err(problem),
        }
    }

    /// Checks that all members have the same digest: the same hash, revision and compact revision.
    ///
    /// # Errors
    /// When digests differ. The error says for each member whether a majority agrees with it.
    fn check_equal(
        &self,
        digests: &Digests,
        revision: i64,
        stopped: Option<&MemberInfo>,
    ) -> Result<(), HashProblem> {
        let first = digests.values().next();
        if digests.values().all(|digest| Some(digest) == first) {
            return Ok(());
        }
        let describe = |member: &MemberInfo| {
            let digest = digests[&member.id];
            let Digest { revision, compact_revision, hash } = digest;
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

    /// Fetches each member's hash at `revision`. If a member has not reached that revision, or has
    /// compacted it, fetches the hash at the member's newest revision instead.
    async fn digests(&self, revision: i64) -> Result<Digests, HashProblem> {
        let fetch_digest = async |(member, url): &(&MemberInfo, Url)| {
            let no_hash = |error| HashProblem::NoHash(member.name.clone(), error);
            let mut asked_revision = revision;
            let mut answer = self.ask(member, url, asked_revision).await.map_err(no_hash)?;
            if let Err(Error::FutureRevision | Error::Compacted) = answer {
                asked_revision = NEWEST_REVISION;
                answer = self.ask(member, url, asked_revision).await.map_err(no_hash)?;
            }
            let hash = answer.map_err(|error| no_hash(io::Error::other(error)))?;
            Ok((member.id, Digest::new(&hash, asked_revision)))
        };
        let fetched = try_join_all(self.members.iter().map(fetch_digest)).await;
        fetched.map(Digests::from_iter)
    }

    /// Requests a member's hash. The outer `Err` means that the request failed. The inner `Err`
    /// means that the member responded with an error.
    async fn ask(
        &self,
        member: &MemberInfo,
        url: &Url,
        revision: i64,
    ) -> io::Result<Result<HashKv, Error>> {
        let requests = Requests { response: HASH_TIMEOUT, ..self.requests };
        let response = remote::send(url, hash_request(revision), requests).await?;
        // An old etcd has no hash endpoint in its peer API. It mistakes the path for
        // `/members/<id>`, and answers 404 or 405. Such a member is asked through its client API
        // instead.
        let lacks_endpoint =
            [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED].contains(&response.status());
        if !lacks_endpoint {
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
            Err(status) => match Error::from_text(status.message()) {
                Some(error) => Ok(Err(error)),
                None => Err(io::Error::other(status.message().to_owned())),
            },
        }
    }
}

/// Calls `compare` until it succeeds, at most [`ATTEMPTS`] times.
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
