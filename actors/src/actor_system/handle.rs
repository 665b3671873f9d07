//! The actor system's API for the network services.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AlarmType, ClusterMemberAttrSetRequest, MemberAttributes, ResponseHeader,
};
use castd_storage::block_file::BlockFiles;
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::service::Routes;

use super::request_batcher::RequestBatcher;
use crate::apply_loop::{ApplyMessage, TokenUse};
use crate::auth::{Caller, SimpleTokens};
use crate::cluster::{Alarm, MemberInfo};
use crate::cluster_monitor::{MonitorMessage, MonitorStatus, ProposalCheck, StoreHashes};
use crate::compactor::CompactorMessage;
use crate::framework::{Error, Mailbox, MailboxRegistry, MailboxStats, Published, SendError};
use crate::lease_manager::{LeaseHandle, LeaseMessage};
use crate::log_entry::{is_shallow, prepare_txn};
use crate::mixed::add_range_guards;
use crate::mvcc::{
    Applied, CommitNotice, KeyBudget, MvccHandle, MvccMessage, Outcome, StoreCounters, View,
    Withdrawal,
};
use crate::peer_transport::{PeerMessage, PeerService, PeerSettings, PeerStatus};
use crate::proposer::Proposer;
use crate::quota::Quota;
use crate::raft_node::{MembershipRules, PromotionMetrics, RaftHandle, RaftMessage, RaftStatus};
use crate::snapshot::Export;
use crate::v2::V2Store;
use crate::wal_writer::Identity;
use crate::watch_hub::{Chunk, LaggingWatchers, WatchHubHandle, WatchStreamHandle};
use crate::{LogIndex, MemberId, Term};

/// Number of records in one step of a defragmentation. A step blocks writes for about a
/// millisecond.
const DEFRAGMENT_RECORDS: usize = 2000;

/// A handle to the running actors. Cheap to clone; usable from any thread.
#[derive(Clone, Debug)]
pub struct ActorSystem {
    pub(super) shared: Arc<Shared>,
    pub(super) proposer: Proposer,
    pub(super) watch_hub: WatchHubHandle,
    /// Serves the requests of other members. `None` only in the handle that the service itself
    /// holds, because that handle is created before the service.
    pub(super) peer_service: Option<PeerService>,
}

/// The fields that all [`ActorSystem`] handles have in common. They are behind an `Arc`, because
/// the handle is cloned for each client connection.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) identity: Identity,
    pub(super) raft_requests: Mailbox<RaftMessage>,
    pub(super) mvcc: MvccHandle,
    pub(super) lease_manager: Mailbox<LeaseMessage>,
    /// Limits the number of keep-alive requests that wait in LeaseManager.
    pub(super) keep_alive_permits: Arc<Semaphore>,
    pub(super) compactor: Mailbox<CompactorMessage>,
    pub(super) peer_transport: Mailbox<PeerMessage>,
    pub(super) view: Published<View>,
    pub(super) hashes: StoreHashes,
    pub(super) raft_status: Published<RaftStatus>,
    pub(super) peer_status: Published<PeerStatus>,
    pub(super) v2: Published<V2Store>,
    pub(super) mailbox_registry: MailboxRegistry,
    pub(super) block_files: Option<Arc<BlockFiles>>,
    pub(super) rules: MembershipRules,
    pub(super) serves_as_learner: bool,
    pub(super) quota: Quota,
    /// Client URLs by member id, read at startup from log entries that may not be committed.
    pub(super) wal_client_urls: BTreeMap<MemberId, Vec<String>>,
    pub(super) promotion_metrics: PromotionMetrics,
    pub(super) store_counters: StoreCounters,
    pub(super) tokens: Published<SimpleTokens>,
    pub(super) apply_loop: Mailbox<ApplyMessage>,
    pub(super) token_uses: Mailbox<TokenUse>,
    pub(super) cluster_monitor: Mailbox<MonitorMessage>,
    pub(super) monitor_status: Published<MonitorStatus>,
    pub(super) lease_ttl_min_s: i64,
    pub(super) request_timeout: Duration,
}

impl ActorSystem {
    /// The ids of this member and its cluster.
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// The newest applied state.
    pub fn view(&self) -> Arc<View> {
        self.shared.view.get()
    }

    /// The store of etcd's v2 API. The returned receiver can wait for changes of that store.
    pub fn v2_store(&self) -> watch::Receiver<Arc<V2Store>> {
        self.shared.v2.subscribe()
    }

    /// The newest status of raft.
    pub fn raft_status(&self) -> Arc<RaftStatus> {
        self.shared.raft_status.get()
    }

    /// The API for changes of the membership and of the leader.
    pub fn raft(&self) -> RaftHandle<'_> {
        RaftHandle {
            member_id: self.shared.identity.member_id,
            request_timeout: self.shared.request_timeout,
            rules: self.shared.rules,
            proposer: &self.proposer,
            view: &self.shared.view,
            raft_status: &self.shared.raft_status,
            peer_status: &self.shared.peer_status,
            peer_transport: &self.shared.peer_transport,
            raft_requests: &self.shared.raft_requests,
            promotion_metrics: &self.shared.promotion_metrics,
        }
    }

    /// The API for lease requests that need no log entry.
    pub fn lease_manager(&self) -> LeaseHandle<'_> {
        LeaseHandle {
            member_id: self.shared.identity.member_id,
            request_timeout: self.shared.request_timeout,
            proposer: &self.proposer,
            mvcc: &self.shared.mvcc,
            view: &self.shared.view,
            raft_status: &self.shared.raft_status,
            peer_status: &self.shared.peer_status,
            peer_transport: &self.shared.peer_transport,
            lease_manager: &self.shared.lease_manager,
            keep_alive_permits: &self.shared.keep_alive_permits,
        }
    }

    fn proposal_check(&self) -> ProposalCheck<'_> {
        ProposalCheck {
            member_id: self.shared.identity.member_id,
            proposer: &self.proposer,
            mvcc: &self.shared.mvcc,
            view: &self.shared.view,
            peer_status: &self.shared.peer_status,
        }
    }

    /// The current status of the connections to other members.
    pub fn peers(&self) -> Arc<PeerStatus> {
        self.shared.peer_status.get()
    }

    /// The members in the applied state. If a member has no client URLs there, they are taken from
    /// the WAL entries that were read at startup, which may not be committed.
    ///
    /// A member that has lost its disk must find out that it has run before. The evidence is that a
    /// peer knows its client URLs. A peer must therefore report these URLs even if that peer has
    /// just restarted and not applied its log yet.
    pub fn members_with_wal_urls(&self) -> Vec<MemberInfo> {
        let mut members: Vec<MemberInfo> =
            self.view().cluster().members.values().cloned().collect();
        for member in members.iter_mut().filter(|member| member.client_urls.is_empty()) {
            member.client_urls =
                self.shared.wal_client_urls.get(&member.id).cloned().unwrap_or_default();
        }
        members
    }

    /// Publishes this member's name and client URLs to the cluster, unless the cluster has them
    /// already. Returns when this member has applied them.
    ///
    /// # Errors
    /// The errors of [`Self::read_index`] and [`Self::propose`].
    pub async fn publish(&self, name: &str, client_urls: &[String]) -> Result<(), Error> {
        self.read_index().await?;
        let member_id = self.shared.identity.member_id;
        let view = self.view();
        let known = view.cluster().members.get(&member_id);
        if known.is_some_and(|member| member.name == name && member.client_urls == client_urls) {
            return Ok(());
        }
        let client_urls = client_urls.to_vec();
        let member_attributes = Some(MemberAttributes { name: name.to_owned(), client_urls });
        let published =
            ClusterMemberAttrSetRequest { member_id: member_id.get(), member_attributes };
        self.propose(&Caller::internal(), Op::ClusterMemberAttrSet(published)).await.map(|_| ())
    }

    /// Whether this member is a learner.
    pub fn is_learner(&self) -> bool {
        let view = self.shared.view.get();
        let own = view.cluster().members.get(&self.shared.identity.member_id);
        own.is_some_and(|member| member.is_learner)
    }

    /// Whether this member is a read replica: a learner that serves all client requests.
    pub fn is_replica(&self) -> bool {
        self.shared.serves_as_learner && self.is_learner()
    }

    /// Whether this member is a learner that refuses most requests, as in etcd.
    pub fn refuses_as_learner(&self) -> bool {
        !self.shared.serves_as_learner && self.is_learner()
    }

    /// The memory budget for keys above which this member refuses puts. `own` is the budget of this
    /// member alone.
    ///
    /// Only the member that receives a put checks a budget, but all members store the key. A read
    /// replica therefore uses the smallest of its own budget and the voters' budgets.
    pub fn key_budget(&self, own: KeyBudget) -> KeyBudget {
        if !self.is_replica() {
            return own;
        }
        let view = self.view();
        let peers = self.peers();
        let mut budget = own;
        for voter in view.cluster().members.values().filter(|member| !member.is_learner) {
            let Some(voter_budget) = peers.key_budgets.get(&voter.id) else { continue };
            budget.used_bytes = budget.used_bytes.min(voter_budget.used_bytes);
            budget.deleting_bytes = budget.deleting_bytes.min(voter_budget.deleting_bytes);
        }
        budget
    }

    /// The size of the value cache, which holds copies of values that are saved on disk.
    pub fn cached_bytes(&self) -> u64 {
        self.shared.block_files.as_ref().map_or(0, |files| files.cached_bytes())
    }

    /// The counters of all mailboxes.
    pub fn mailboxes(&self) -> Vec<Arc<MailboxStats>> {
        self.shared.mailbox_registry.all()
    }

    /// The store's metric counters. Code that reads keys from a view must increment them itself.
    pub fn store_counters(&self) -> &StoreCounters {
        &self.shared.store_counters
    }

    /// The header for a response that was read from `view`. Its `raft_term` is the term of the last
    /// applied entry, so that clients can recognise a stale member.
    pub fn header(&self, view: &View) -> ResponseHeader {
        self.header_at(view.revision(), view.applied_term())
    }

    /// As [`Self::header`], for a caller that has only the revision and the applied term of the
    /// view.
    pub fn header_at(&self, revision: i64, raft_term: Term) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.shared.identity.cluster_id.get(),
            member_id: self.shared.identity.member_id.get(),
            revision,
            raft_term: raft_term.get(),
        }
    }

    /// The simple tokens that are valid on this member.
    pub fn tokens(&self) -> Arc<SimpleTokens> {
        self.shared.tokens.get()
    }

    /// The user to whom a simple token belongs, if the token is valid. Restarts the token's TTL.
    pub async fn use_token(&self, token: &str) -> Option<Arc<str>> {
        let (username, report) = self.shared.tokens.get().check(token)?;
        // If ApplyLoop's mailbox is full, wait for room. Dropping the report of this use would let
        // the token expire early.
        if let Some(report) = report
            && let Err(SendError::Full(report)) = self.shared.token_uses.try_send(report)
        {
            // Fails only when the member stops.
            let _ = Box::pin(self.shared.token_uses.send(report)).await;
        }
        Some(username)
    }

    /// Revokes, on this member only, the simple tokens whose login entry is at or before `index` in
    /// the log.
    pub async fn revoke_tokens_up_to(&self, index: LogIndex) {
        // Fails only when the member stops.
        let _ = self.shared.apply_loop.ask(|done| ApplyMessage::RevokeTokens(index, done)).await;
    }

    /// Replicates and applies a write, if the caller is permitted to make it.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`], without waiting, if too many committed entries are not applied
    /// yet or too many requests are pending. [`Error::NotCapable`] if a member does not support the
    /// operation. Otherwise the error of the write itself.
    pub async fn propose(&self, caller: &Caller, op: Op) -> Result<Applied, Error> {
        self.propose_with_notice(caller, op, None).await
    }

    /// As [`Self::propose`]. In addition, `committed` receives the time at which the entry was
    /// committed.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_with_notice(
        &self,
        caller: &Caller,
        op: Op,
        committed: Option<CommitNotice>,
    ) -> Result<Applied, Error> {
        if self.shared.raft_status.get().is_apply_overloaded() {
            return Err(Error::TooManyRequests);
        }
        // Check that peers that run etcd would apply the operation as castd does. Puts skip this
        // check, because all versions apply them alike and they are the most frequent write.
        if !matches!(op, Op::Put(_)) {
            self.proposal_check().run(caller, &op).await?;
        }
        let mut has_range_guard = false;
        let op = match op {
            Op::LeaseGrant(mut grant) => {
                grant.ttl = grant.ttl.max(self.shared.lease_ttl_min_s);
                Op::LeaseGrant(grant)
            }
            Op::Txn(txn) if !is_shallow(&txn) => return Err(Error::TxnTooDeep),
            Op::Txn(mut txn) => {
                let view = self.view();
                prepare_txn(&mut txn, view.compact_revision());
                has_range_guard = add_range_guards(&mut txn, view.cluster());
                Op::Txn(txn)
            }
            op => op,
        };
        let mut applied = self.proposer.propose_with_notice(caller, op, committed).await?;
        if has_range_guard && let Outcome::Txn(response) = &mut applied.outcome {
            // `add_range_guards` has appended one operation to each branch. The client did not send
            // that operation, so it must not see the response.
            response.responses.pop();
        }
        Ok(applied)
    }

    /// Waits until [`ActorSystem::view`] has everything that was committed at the time of
    /// the call.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] without waiting, if too many reads are pending;
    /// [`Error::Stopped`] when the member stops.
    pub async fn read_index(&self) -> Result<(), Error> {
        self.proposer.read_index().await
    }

    /// This member's space quota.
    pub fn quota(&self) -> Quota {
        self.shared.quota
    }

    /// Whether the space quota has room for a request that adds `cost_bytes` to the store.
    pub fn has_room(&self, cost_bytes: u64) -> bool {
        self.shared.quota.admits(self.view().db_sizes(), cost_bytes)
    }

    /// Raises the NOSPACE alarm for this member, because a request that costs `cost_bytes` exceeds
    /// the quota. Waits until Compactor has handled the request.
    pub async fn raise_no_space_alarm(&self, cost_bytes: u64) {
        let alarm =
            Alarm { kind: AlarmType::Nospace as i32, member_id: self.shared.identity.member_id };
        if self.view().cluster().alarms.contains(&alarm) {
            return;
        }
        // Compactor signals that it is done by dropping `raised`, so the result is always an error.
        // If Compactor's mailbox is full, this returns without waiting.
        let _ = self
            .shared
            .compactor
            .try_ask(|raised| CompactorMessage::QuotaExceeded { cost_bytes, raised })
            .await;
    }

    /// Creates a handle and a [`RequestBatcher`] for the network thread with the number `thread`.
    /// The handle depends on the batcher, which the caller must run on that thread.
    pub fn with_request_batcher(&self, thread: usize) -> (Self, RequestBatcher) {
        let (batcher, replies, reads) = RequestBatcher::new(
            thread,
            &self.shared.mailbox_registry,
            self.shared.raft_requests.clone(),
        );
        let proposer = self.proposer.clone().with_reply_sender(replies).with_batched_reads(reads);
        (Self { proposer, ..self.clone() }, batcher)
    }

    /// Creates a handle for one client connection. Each such handle has its own share of the budget
    /// for pending writes.
    pub fn for_connection(&self) -> Self {
        let proposer = self.proposer.for_connection();
        let watch_hub = self.watch_hub.for_connection();
        Self { proposer, watch_hub, ..self.clone() }
    }

    /// Turns this into a handle for one request. Through `withdrawal`, the caller can cancel the
    /// proposals of that request until a leader has received them.
    #[must_use]
    pub fn with_withdrawal(self, withdrawal: Withdrawal) -> Self {
        Self { proposer: self.proposer.with_withdrawal(withdrawal), ..self }
    }

    /// Waits until this member has no leader, or no connection to the leader. In both cases, writes
    /// cannot make progress.
    pub async fn wait_until_leaderless(&self) {
        let mut raft = self.shared.raft_status.subscribe();
        let mut peers = self.shared.peer_status.subscribe();
        loop {
            let status = self.raft_status();
            let can_reach_leader =
                status.is_leader || self.peers().active_since.contains_key(&status.leader);
            if !can_reach_leader {
                return;
            }
            // `changed` cannot fail here, because `self` keeps both channels open.
            tokio::select! {
                _ = raft.changed() => {}
                _ = peers.changed() => {}
            }
        }
    }

    /// The gRPC routes for other members: `/castdpb.Peer/*`.
    pub fn peer_grpc_routes(&self) -> Routes {
        self.peer_service.as_ref().map(PeerService::grpc_routes).unwrap_or_default()
    }

    /// The settings of the service for other members; see [`PeerService::settings`].
    pub fn peer_settings(&self) -> Option<&PeerSettings> {
        self.peer_service.as_ref().map(PeerService::settings)
    }

    /// The HTTP routes for other members: castd's own routes, and etcd's peer protocol.
    pub fn peer_http_routes(&self) -> axum::Router {
        self.peer_service.as_ref().map(PeerService::http_routes).unwrap_or_default()
    }

    /// Opens a watch stream.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn watch(&self) -> Result<(WatchStreamHandle, mpsc::Receiver<Box<Chunk>>), Error> {
        self.watch_as(Arc::default()).await
    }

    /// As [`Self::watch`]. [`Self::lagging_watchers`] reports the stream under the name `client`.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn watch_as(
        &self,
        client: Arc<str>,
    ) -> Result<(WatchStreamHandle, mpsc::Receiver<Box<Chunk>>), Error> {
        self.watch_hub.open(client).await
    }

    /// The watchers that are furthest behind, the slowest first.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn lagging_watchers(&self) -> Result<Vec<LaggingWatchers>, Error> {
        self.watch_hub.lagging().await
    }

    /// Returns the client's name and the number of watchers for each watch stream that has
    /// watchers.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn watchers_by_stream(&self) -> Result<Vec<(Arc<str>, u64)>, Error> {
        self.watch_hub.count().await
    }

    /// The whole state at one applied index, for a backup. The state stays in memory until the
    /// [`Export`] is dropped.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`], [`Error::Stopped`].
    pub async fn export(&self) -> Result<Export, Error> {
        self.shared.mvcc.export().await
    }

    /// Frees disk space by rewriting all blocks of the store that hold records of compacted
    /// revisions. Reads and writes continue meanwhile.
    ///
    /// # Errors
    /// [`Error::NoRoomToDefragment`], [`Error::TooManyRequests`], [`Error::Stopped`].
    pub async fn defragment(&self) -> Result<(), Error> {
        self.shared.mvcc.ask(|begun| MvccMessage::Defragment { begun }).await?;
        let records = DEFRAGMENT_RECORDS;
        loop {
            let step =
                self.shared.mvcc.ask(|progress| MvccMessage::Scrub { records, progress }).await?;
            if step.done {
                return if step.has_lacked_room { Err(Error::NoRoomToDefragment) } else { Ok(()) };
            }
        }
    }
}
