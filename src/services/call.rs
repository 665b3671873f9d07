//! A request in progress: what is known of its caller, and what every handler needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_actors::auth::{Access, Caller, Secret, split_token};
use castd_actors::watch_hub::CreatedRevision;
use castd_actors::{Applied, Error, Term};
use castd_proto::etcdserverpb::ResponseHeader;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use futures::FutureExt;

use super::Services;
use crate::auth::Tokens;
use crate::diagnostics::{CallRecord, Stage};
use crate::methods::Rule;
use crate::metrics::{RequestKind, ServiceMetrics};

/// Bytes that a proposal adds to the request in it: header, tag and length.
const PROPOSAL_OVERHEAD_BYTES: usize = 15;

/// The services, and what is known of the caller.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) services: Arc<Services>,
    /// The stages of the call, and what it is about.
    pub(crate) record: Arc<CallRecord>,
    /// Whether this member is a learner that refuses most requests.
    pub(crate) is_learner: bool,
    /// The client's timeout, if it has set one.
    pub(crate) timeout: Option<Duration>,
    /// Whether the wait for a lock or an election ends when this member has no leader.
    pub(crate) waits_only_with_leader: bool,
    /// The token that the client has sent.
    pub(crate) token: Option<Secret>,
    /// The revision that the client expects in the `created` response of a watch.
    pub(crate) created_revision: CreatedRevision,
}

impl Call {
    /// A request that this member makes itself.
    pub(crate) fn internal(services: &Arc<Services>) -> Self {
        let record = CallRecord::unreported(&services.observer);
        Self {
            services: Arc::clone(services),
            record,
            is_learner: false,
            timeout: None,
            waits_only_with_leader: false,
            token: None,
            created_revision: CreatedRevision::default(),
        }
    }

    /// # Errors
    /// `NotSupportedForLearner` when this member is a learner.
    pub(super) fn reject_learner(&self) -> Result<(), Error> {
        if self.is_learner { Err(Error::NotSupportedForLearner) } else { Ok(()) }
    }

    /// The authenticated user. The caller is anonymous while auth is disabled, or if the client has
    /// neither a token nor a certificate.
    ///
    /// # Errors
    /// `InvalidAuthToken`, or the error of a read index.
    pub(super) async fn caller(&self) -> Result<Caller, Error> {
        let view = self.services.actors.view();
        if !view.cluster().auth.is_enabled() {
            return Ok(Caller::default());
        }
        let Some(token) = &self.token else {
            let certified = self.services.common_name.clone();
            return Ok(certified.map_or_else(Caller::default, Caller::current));
        };
        let caller = match &*self.services.options.tokens {
            Tokens::Jwt(key) => key.verify(token.reveal()),
            Tokens::Disabled => None,
            Tokens::Simple => {
                let username = || self.services.actors.use_token(token.reveal());
                // A token ends with the index of the log entry that created it, or with the index
                // before.
                let index = split_token(token.reveal()).map(|(_, index)| index);
                let applied = Some(view.applied_index());
                let mut found = username().await;
                if index > applied || (index == applied && found.is_none()) {
                    Box::pin(self.read_index()).await?;
                    found = username().await;
                }
                found.map(Caller::current)
            }
        };
        let Some(caller) = caller else {
            let remote = self.services.observer.remote_address();
            tracing::warn!({ "remote-addr" = remote }, "invalid auth token");
            return Err(Error::InvalidAuthToken);
        };
        self.record.set_user(&caller.username);
        Ok(caller)
    }

    /// Whether the client's token names a log entry that this member has not applied.
    pub(super) fn is_token_ahead(&self) -> bool {
        let parts = self.token.as_ref().and_then(|token| split_token(token.reveal()));
        parts.is_some_and(|(_, index)| index > self.services.actors.view().applied_index())
    }

    /// The client's current permissions.
    ///
    /// # Errors
    /// As [`Self::caller`].
    pub(super) async fn access(&self) -> Result<Access, Error> {
        let caller = self.caller().await?;
        Ok(self.services.actors.view().cluster().auth.access(&caller))
    }

    /// Returns the call if the client may make a request with this rule.
    ///
    /// # Errors
    /// `UserEmpty`, `UserNotFound`, `PermissionDenied`, or as [`Self::caller`].
    pub(crate) async fn authorize(self, rule: Rule) -> Result<Self, Error> {
        match rule {
            Rule::Anyone | Rule::Keys => {}
            Rule::User => self.require_user().await?,
            Rule::Admin => self.require_admin().await?,
        }
        Ok(self)
    }

    pub(super) async fn require_user(&self) -> Result<(), Error> {
        let is_unknown = self.caller().await?.revision == 0;
        let is_enabled = self.services.actors.view().cluster().auth.is_enabled();
        if is_unknown && is_enabled { Err(Error::UserEmpty) } else { Ok(()) }
    }

    pub(super) async fn require_admin(&self) -> Result<(), Error> {
        self.access().await?.check_admin()
    }

    /// Checks whether the store has room for a request that costs `cost_bytes`. If not, raises the
    /// NOSPACE alarm, unless the client is unauthenticated: the alarm blocks the writes of all
    /// clients.
    ///
    /// # Errors
    /// `NoSpace`, or as [`Self::authorize`].
    pub(super) async fn check_quota(&self, cost_bytes: u64) -> Result<(), Error> {
        let actors = &self.services.actors;
        if actors.has_room(cost_bytes) {
            return Ok(());
        }
        self.require_user().await?;
        actors.raise_no_space_alarm(cost_bytes).await;
        Err(Error::NoSpace)
    }

    /// As [`Self::check_quota`], for a request that may put keys. Also checks that the memory for
    /// keys is not used up. A lack of memory raises no alarm, because other members may have more
    /// memory.
    ///
    /// # Errors
    /// `KeysExceedMemory`, or as [`Self::check_quota`].
    pub(super) async fn check_room_for_keys(&self, cost_bytes: u64) -> Result<(), Error> {
        let Services { actors, options, .. } = &*self.services;
        let memory = actors.view().key_memory();
        let room_bytes = actors.key_budget(options.budgets.keys).room_bytes(memory);
        if cost_bytes > 0 && memory.used_bytes > room_bytes {
            return Err(Error::KeysExceedMemory);
        }
        self.check_quota(cost_bytes).await
    }

    /// Replicates and applies a write, with the permissions that the client has when the entry is
    /// applied.
    ///
    /// # Errors
    /// `RequestTooLarge`, `Timeout`, or the error of the proposal.
    pub(super) async fn propose(&self, kind: RequestKind, op: Op) -> Result<Applied, Error> {
        let services = &*self.services;
        if op.encoded_len() + PROPOSAL_OVERHEAD_BYTES > services.options.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        let view = services.actors.view();
        let is_enabled = view.cluster().auth.is_enabled();
        let revision = view.cluster().auth.revision();
        drop(view);
        let caller = match &op {
            // A login does not depend on an older token, which may have expired.
            Op::Authenticate(_) => Caller::default(),
            _ if !is_enabled => Caller::default(),
            _ => self.caller().await?,
        };
        // If users or roles change before the entry is applied, the client has to retry.
        let caller = caller.at(revision);
        let (started, committed) = self.record.enter_raft();
        let mut pending = PendingProposal::new(&services.metrics.services);
        // Raft gives up a proposal that is not committed in time. A physical compaction is
        // answered when its work is done, however long that takes.
        let is_physical = matches!(&op, Op::Compaction(request) if request.physical);
        let proposing = services.actors.propose_with_notice(&caller, op, Some(committed));
        let result = if is_physical { proposing.await } else { self.with_timeout(proposing).await };
        let failed = matches!(&result, Err(error) if is_proposal_failure(*error));
        pending.has_failed = failed && !matches!(result, Err(Error::TooManyRequests));
        self.record_latency(kind, !failed, started);
        result
    }

    /// Records the latency of a request. The record of a failed request stays in the stage where it
    /// failed.
    pub(super) fn record_latency(&self, kind: RequestKind, succeeded: bool, started: Instant) {
        let now = if succeeded { self.record.enter(Stage::Handler) } else { Instant::now() };
        self.services.metrics.services.record_request(kind, succeeded, now - started);
    }

    /// Waits until the newest view contains everything that is committed now.
    ///
    /// # Errors
    /// `Timeout`, or the error of the read index.
    pub(super) async fn read_index(&self) -> Result<(), Error> {
        self.record.enter(Stage::ReadIndex);
        self.with_timeout(self.services.actors.read_index()).await?;
        self.record.enter(Stage::Handler);
        Ok(())
    }

    /// Prepares a read: a linearizable read waits as in [`Self::read_index`]. Returns when the
    /// preparation began and when it ended.
    ///
    /// # Errors
    /// As [`Self::read_index`]. An error is recorded as a failed request of this `kind`.
    pub(super) async fn begin_read(
        &self,
        kind: RequestKind,
        is_serializable: bool,
    ) -> Result<(Instant, Instant), Error> {
        if is_serializable {
            let now = self.record.enter(Stage::Read);
            return Ok((now, now));
        }
        let started = self.record.enter(Stage::ReadIndex);
        let confirmed = self.with_timeout(self.services.actors.read_index()).await;
        if let Err(error) = confirmed {
            self.record_latency(kind, false, started);
            return Err(error);
        }
        Ok((started, self.record.enter(Stage::Read)))
    }

    /// The header of a response from the view with this applied term.
    pub(super) fn header(&self, revision: i64, term: Term) -> Option<ResponseHeader> {
        Some(self.services.actors.header_at(revision, term))
    }

    /// The header of the newest view. Must be taken before the response's data is read.
    pub(super) fn current_header(&self) -> Option<ResponseHeader> {
        Some(self.services.actors.header(&self.services.actors.view()))
    }

    /// Limits `work` to the timeout of the request.
    ///
    /// # Errors
    /// `Timeout`, or the errors of `work`.
    pub(super) fn with_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        tokio::time::timeout(self.request_timeout(), work)
            .map(|result| result.unwrap_or(Err(Error::Timeout)))
    }

    /// The time limit of this request. The actor system ends late requests itself, with a more
    /// precise error, so this limit is one election timeout longer than the actor system's limit.
    fn request_timeout(&self) -> Duration {
        let options = &self.services.options;
        let limit = options.request_timeout() + options.election_timeout;
        self.timeout.map_or(limit, |timeout| timeout.min(limit))
    }
}

/// Whether the proposal itself failed, and not the operation that it applied.
fn is_proposal_failure(error: Error) -> bool {
    matches!(
        error,
        Error::Timeout
            | Error::TimeoutLeaderFailed
            | Error::TimeoutConnectionLost
            | Error::NeverProposed
            | Error::NoLeader
            | Error::NotLeader
            | Error::LeaderChanged
            | Error::Stopped
            | Error::TooManyRequests
            | Error::Canceled
    )
}

/// Counts a proposal as pending until it is dropped.
struct PendingProposal<'a> {
    metrics: &'a ServiceMetrics,
    /// Stays true if the client stops waiting, which is a failure in etcd, too.
    has_failed: bool,
}

impl<'a> PendingProposal<'a> {
    fn new(metrics: &'a ServiceMetrics) -> Self {
        metrics.proposals_pending.inc();
        Self { metrics, has_failed: true }
    }
}

impl Drop for PendingProposal<'_> {
    fn drop(&mut self) {
        self.metrics.proposals_pending.dec();
        if self.has_failed {
            self.metrics.proposals_failed.inc();
        }
    }
}
