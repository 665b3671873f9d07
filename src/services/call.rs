//! The context of a request in progress: information about its caller, and helpers that the
//! handlers share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_actors::messages::apply_loop::split_token;
use castd_actors::messages::watch_hub::CreatedRevision;
use castd_proto::etcdserverpb::ResponseHeader;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::auth::{Access, Caller, Secret};
use castd_storage::mvcc::Applied;
use castd_storage::{Error, Term};
use futures_util::FutureExt;

use super::Services;
use crate::auth::Tokens;
use crate::diagnostics::{CallRecord, Stage};
use crate::limits::{Demand, Identity};
use crate::methods::Rule;
use crate::metrics::{RequestKind, ServiceMetrics};

/// The number of bytes that a proposal adds to the request that it wraps: the proposal's header,
/// and the protobuf tag and length of the request.
const PROPOSAL_OVERHEAD_BYTES: usize = 15;

/// The context of one request: the shared services, and information about the caller.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) services: Arc<Services>,
    /// Diagnostics of this call: a summary of the request, and the time spent in each stage.
    pub(crate) record: Arc<CallRecord>,
    /// Whether this member is a learner that refuses most requests.
    pub(crate) is_learner: bool,
    /// The client's timeout, if it has set one.
    pub(crate) timeout: Option<Duration>,
    /// Whether a waiting `Lock` or `Campaign` request fails if this member loses its leader.
    pub(crate) waits_only_with_leader: bool,
    /// The auth token that the client has sent with the request.
    pub(crate) token: Option<Secret>,
    /// Selects the revision in the header of a watch's `created` response. Clients differ in which
    /// revision they expect there.
    pub(crate) created_revision: CreatedRevision,
    /// False for the member's own requests, and for the steps of a call that has passed its limits.
    pub(crate) is_limited: bool,
}

impl Call {
    /// Creates the context for a request that comes from this member itself, not from a client.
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
            is_limited: false,
        }
    }

    /// Refuses the request if this member is a learner.
    ///
    /// # Errors
    /// `NotSupportedForLearner` when this member is a learner.
    pub(super) fn reject_learner(&self) -> Result<(), Error> {
        if self.is_learner { Err(Error::NotSupportedForLearner) } else { Ok(()) }
    }

    /// The authenticated user. The caller is anonymous while auth is disabled, or if the client has
    /// neither a token nor a certificate.
    ///
    /// # Errors
    /// `InvalidAuthToken` if the token is not valid. If this member has to catch up in order to
    /// check the token, also the errors of [`Self::read_index`].
    pub(super) async fn caller(&self) -> Result<Caller, Error> {
        let view = self.services.actors.view();
        if !view.cluster().auth.is_enabled() {
            return Ok(Caller::default());
        }
        let Some(token) = &self.token else {
            let certificate_user = self.services.common_name.clone();
            return Ok(certificate_user.map_or_else(Caller::default, Caller::current));
        };
        let caller = match &*self.services.options.tokens {
            Tokens::Jwt(key) => key.verify(token.reveal()),
            Tokens::Disabled => None,
            Tokens::Simple => {
                let look_up_user = || self.services.actors.use_token(token.reveal());
                // A simple token ends with the index of the login's log entry, or with that index
                // minus one (etcd's format).
                let token_index = split_token(token.reveal()).map(|(_, index)| index);
                let applied_index = Some(view.applied_index());
                let mut user = look_up_user().await;
                let may_lack_login =
                    token_index > applied_index || (token_index == applied_index && user.is_none());
                // If this member may not have applied the login yet, catch up and look again.
                if may_lack_login {
                    Box::pin(self.read_index()).await?;
                    user = look_up_user().await;
                }
                user.map(Caller::current)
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

    /// The client as the rules of limits see it. Without authentication, its user is the name in its
    /// certificate, as in reports.
    pub(super) fn identity(&self, caller: Caller) -> Identity {
        let user = match &self.services.common_name {
            Some(name) if caller.username.is_empty() => Arc::clone(name),
            _ => caller.username,
        };
        Identity { user, host: self.services.observer.host() }
    }

    /// Counts the call against the limits of its client.
    ///
    /// # Errors
    /// `TooManyRequests` if a limit refuses the call, `RequestTooLarge`, or as [`Self::caller`].
    pub(super) async fn check_limits(&self, demand: Demand) -> Result<(), Error> {
        let limits = &self.services.options.limits;
        if !self.is_limited || !limits.has_rules() {
            return Ok(());
        }
        // Later calls must not pay for a request that can never be written.
        if demand.written_bytes() > self.services.options.max_request_bytes as u64 {
            return Err(Error::RequestTooLarge);
        }
        let caller = self.caller().await?;
        limits.admit(&self.identity(caller), demand)
    }

    /// The context for steps that no limit may refuse.
    pub(super) fn unlimited(self) -> Self {
        Self { is_limited: false, ..self }
    }

    /// Whether this member has not yet applied the login that created the client's token. A simple
    /// token ends with the login's log index, which is compared with the applied index.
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

    /// Checks that the client has the privileges that `rule` requires, and returns the call
    /// unchanged.
    ///
    /// # Errors
    /// `UserEmpty`, `UserNotFound`, `PermissionDenied`, or as [`Self::caller`].
    pub(crate) async fn authorize(self, rule: Rule) -> Result<Self, Error> {
        match rule {
            // Permissions for keys are checked later, by the store.
            Rule::Anyone | Rule::Keys => {}
            Rule::User => self.require_user().await?,
            Rule::Admin => self.require_admin().await?,
        }
        Ok(self)
    }

    /// Fails with `UserEmpty` if auth is enabled and the client is anonymous.
    pub(super) async fn require_user(&self) -> Result<(), Error> {
        // Only an anonymous caller has auth revision 0.
        let is_anonymous = self.caller().await?.revision == 0;
        let is_enabled = self.services.actors.view().cluster().auth.is_enabled();
        if is_anonymous && is_enabled { Err(Error::UserEmpty) } else { Ok(()) }
    }

    pub(super) async fn require_admin(&self) -> Result<(), Error> {
        self.access().await?.check_admin()
    }

    /// Checks that the space quota has room for a request that adds `cost_bytes`. If not, raises
    /// the NOSPACE alarm. An unauthenticated client cannot raise the alarm while auth is enabled,
    /// because the alarm blocks the writes of all clients.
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

    /// Checks that there is room for a request that adds `cost_bytes` to the store. Checks the
    /// client's limits first, then the memory limit for keys, and then the space quota. A lack of memory
    /// raises no alarm, because other members may have more memory.
    ///
    /// # Errors
    /// `KeysExceedMemory`, or as [`Self::check_limits`] and [`Self::check_quota`].
    pub(super) async fn check_room_for_keys(
        &self,
        demand: Demand,
        cost_bytes: u64,
    ) -> Result<(), Error> {
        self.check_limits(demand).await?;
        // A rule must be able to stop the client that has filled the memory.
        let needs_memory = cost_bytes > 0 && demand != Demand::Rules;
        if needs_memory && self.services.actors.member_full_of_keys().is_some() {
            return Err(Error::KeysExceedMemory);
        }
        self.check_quota(cost_bytes).await
    }

    /// Proposes a write, and waits until it is applied. The client's permissions are checked when
    /// the entry is applied, not when it is proposed.
    ///
    /// # Errors
    /// `RequestTooLarge`, `Timeout`, or the error of the proposal.
    pub(super) async fn propose(&self, kind: RequestKind, op: Op) -> Result<Applied, Error> {
        let services = &*self.services;
        if op.encoded_len() + PROPOSAL_OVERHEAD_BYTES > services.options.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        let view = services.actors.view();
        let is_auth_enabled = view.cluster().auth.is_enabled();
        let auth_revision = view.cluster().auth.revision();
        drop(view);
        let caller = match &op {
            // A login ignores any token that the client sends with it, because that token may have
            // expired.
            Op::Authenticate(_) => Caller::default(),
            _ if !is_auth_enabled => Caller::default(),
            _ => self.caller().await?,
        };
        // Record the current auth revision in the entry. If users or roles change before the entry
        // is applied, the entry is refused and the client has to retry.
        let caller = caller.at(auth_revision);
        let (started, commit_notice) = self.record.enter_raft();
        let mut pending = PendingProposal::new(&services.metrics.services);
        // A physical compaction gets no timeout here, because it is answered only when its work is
        // done, however long that takes. Raft still fails the proposal if it is not committed in
        // time.
        let is_physical = matches!(&op, Op::Compaction(request) if request.physical);
        let proposing = services.actors.propose_with_notice(&caller, op, Some(commit_notice));
        let result = if is_physical { proposing.await } else { self.with_timeout(proposing).await };
        let failed_in_raft = matches!(&result, Err(error) if is_proposal_failure(*error));
        let is_overloaded = matches!(result, Err(Error::TooManyRequests));
        // A proposal that was refused because of overload does not count in `proposals_failed`.
        pending.has_failed = failed_in_raft && !is_overloaded;
        self.record_latency(kind, !failed_in_raft, started);
        result
    }

    /// Records the latency of a request in the metrics. Only a successful request advances to
    /// `Stage::Handler`, so that diagnostics show the stage in which a request failed.
    pub(super) fn record_latency(&self, kind: RequestKind, succeeded: bool, started: Instant) {
        let now = if succeeded { self.record.enter(Stage::Handler) } else { Instant::now() };
        self.services.metrics.services.record_request(kind, succeeded, now - started);
    }

    /// Waits until this member has applied every entry that is committed at the time of the call,
    /// so that a following read is linearizable.
    ///
    /// # Errors
    /// `Timeout`, or the error of the read index.
    pub(super) async fn read_index(&self) -> Result<(), Error> {
        self.record.enter(Stage::ReadIndex);
        self.with_timeout(self.services.actors.read_index()).await?;
        self.record.enter(Stage::Handler);
        Ok(())
    }

    /// Waits until this member has applied all committed entries, so that the read is linearizable.
    /// A serializable read does not wait. Returns the start time and the end time of the wait.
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

    /// Builds a response header with the given store revision and raft term.
    pub(super) fn header(&self, revision: i64, term: Term) -> Option<ResponseHeader> {
        Some(self.services.actors.header_at(revision, term))
    }

    /// Builds a response header from the newest view. Call this before reading the response's data,
    /// so that the header's revision is not newer than the data.
    pub(super) fn current_header(&self) -> Option<ResponseHeader> {
        Some(self.services.actors.header(&self.services.actors.view()))
    }

    /// Awaits `work`, but no longer than the timeout of the request.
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

    /// The time limit of this request: the client's timeout or the member's limit, whichever is
    /// shorter. The member's limit is one election timeout longer than the actor system's timeout,
    /// so that the actor system times out first and reports its more precise error.
    fn request_timeout(&self) -> Duration {
        let options = &self.services.options;
        let limit = options.request_timeout() + options.election_timeout;
        self.timeout.map_or(limit, |timeout| timeout.min(limit))
    }
}

/// Whether `error` means that the proposal failed in raft. Other errors, such as a missing lease,
/// come from applying a committed proposal.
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
            | Error::DirectoryLost
    )
}

/// A guard that counts a proposal in the `proposals_pending` metric until the guard is dropped.
struct PendingProposal<'a> {
    metrics: &'a ServiceMetrics,
    /// Whether to count the proposal as failed on drop. It starts as true, so that a proposal whose
    /// client stops waiting counts as failed, as in etcd.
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
