//! The actor system's API for the network services.

use std::collections::BTreeMap;
use std::sync::Arc;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AlarmType, ClusterMemberAttrSetRequest, MemberAttributes, ResponseHeader,
};
use castd_storage::auth::Caller;
use castd_storage::block_file::BlockFiles;
use castd_storage::cluster::{Alarm, MemberInfo};
use castd_storage::damage::Damage;
use castd_storage::log_entry::prepare_txn;
use castd_storage::mixed::add_range_guards;
use castd_storage::mvcc::{Applied, Outcome, View};
use castd_storage::quota::Quota;
use castd_storage::snapshot::Export;
use castd_storage::v2::V2Store;
use castd_storage::wal::Identity;
use castd_storage::{Error, LogIndex, MemberId, Term};
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::service::Routes;

use super::config::Basics;
use super::leases::LeaseHandle;
use super::mailboxes::Mailboxes;
use super::membership::RaftHandle;
use super::promotion_metrics::PromotionMetrics;
use super::proposal_check::ProposalCheck;
use super::request_batcher::RequestBatcher;
use crate::framework::{MailboxRegistry, MailboxStats, Published, SendError};
use crate::messages::apply_loop::{ApplyMessage, SimpleTokens};
use crate::messages::audit_log::Origin;
use crate::messages::cluster_monitor::MonitorStatus;
use crate::messages::compactor::{CompactorMessage, StoreHashes};
use crate::messages::mvcc::MvccHandle;
use crate::messages::peer_transport::PeerStatus;
use crate::messages::proposer::Proposer;
use crate::messages::raft_node::RaftStatus;
use crate::messages::reply::{CommitNotice, Withdrawal};
use crate::messages::storage_monitor::DamageReporter;
use crate::messages::watch_hub::{
    Chunk, LaggingWatchers, WatchHubHandle, WatchStreamHandle, WatcherLimit,
};
use crate::mvcc::StoreCounters;
use crate::peer_transport::{PeerService, PeerSettings};

/// A handle to the running actors. Cheap to clone; usable from any thread.
#[derive(Clone, Debug)]
pub struct ActorSystem {
    pub(super) shared: Arc<Shared>,
    pub(super) proposer: Proposer,
    pub(super) watch_hub: WatchHubHandle,
    /// Serves the requests of peers. `None` in the simulator, and in the `ActorSystem` that the
    /// service itself holds.
    pub(super) peer_service: Option<PeerService>,
}

/// The fields that all [`ActorSystem`] handles have in common. They are behind an `Arc`, because
/// the handle is cloned for each client connection.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) identity: Identity,
    pub(super) basics: Basics,
    pub(super) lease_ttl_min_s: i64,
    pub(super) to: Mailboxes,
    pub(super) published: PublishedState,
    pub(super) mvcc: MvccHandle,
    pub(super) damages: DamageReporter,
    /// Has one permit, so that only one `Settle` message waits for Mvcc or WalWriter.
    pub(super) settle_permit: Arc<Semaphore>,
    /// Limits the number of keep-alive requests that wait in LeaseManager.
    pub(super) keep_alive_permits: Arc<Semaphore>,
    pub(super) mailbox_registry: MailboxRegistry,
    pub(super) block_files: Option<Arc<BlockFiles>>,
    /// Client URLs by member id, read at startup from log entries that may not be committed.
    pub(super) wal_client_urls: BTreeMap<MemberId, Vec<String>>,
    pub(super) promotion_metrics: PromotionMetrics,
    pub(super) store_counters: StoreCounters,
}

/// Readers of all state that actors publish.
#[derive(Debug)]
pub(super) struct PublishedState {
    pub(super) view: Published<View>,
    pub(super) hashes: StoreHashes,
    pub(super) raft_status: Published<RaftStatus>,
    pub(super) peer_status: Published<PeerStatus>,
    pub(super) monitor_status: Published<MonitorStatus>,
    pub(super) tokens: Published<SimpleTokens>,
    pub(super) v2: Published<V2Store>,
}

impl ActorSystem {
    /// The ids of this member and its cluster.
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// The newest applied state.
    pub fn view(&self) -> Arc<View> {
        self.shared.published.view.get()
    }

    /// Subscribes to the applied state. A task that waits for it wakes after each batch of writes.
    pub fn views(&self) -> watch::Receiver<Arc<View>> {
        self.shared.published.view.subscribe()
    }

    /// Subscribes to the store of etcd's v2 API. The receiver gives the current store, and can wait
    /// for changes.
    pub fn v2_store(&self) -> watch::Receiver<Arc<V2Store>> {
        self.shared.published.v2.subscribe()
    }

    /// The newest status of raft.
    pub fn raft_status(&self) -> Arc<RaftStatus> {
        self.shared.published.raft_status.get()
    }

    /// The API for membership changes and leadership transfers.
    pub fn raft(&self) -> RaftHandle<'_> {
        RaftHandle { shared: &self.shared, proposer: &self.proposer }
    }

    /// The API for lease requests that need no log entry.
    pub fn lease_manager(&self) -> LeaseHandle<'_> {
        LeaseHandle { shared: &self.shared, proposer: &self.proposer }
    }

    fn proposal_check(&self) -> ProposalCheck<'_> {
        ProposalCheck { shared: &self.shared, proposer: &self.proposer }
    }

    /// The current status of the connections to other members.
    pub fn peers(&self) -> Arc<PeerStatus> {
        self.shared.published.peer_status.get()
    }

    /// Lists the members, as of the last applied entry. Missing client URLs are filled in from the
    /// WAL entries that were read at startup, even if these entries are not committed.
    ///
    /// This lets a member detect that it has lost its disk: if a peer knows its client URLs, the
    /// member must have run before. The peer must be able to report the URLs even right after a
    /// restart, when it has not applied its log yet.
    pub fn members_with_wal_urls(&self) -> Vec<MemberInfo> {
        let mut members: Vec<MemberInfo> =
            self.view().cluster().members.values().cloned().collect();
        for member in &mut members {
            if member.client_urls.is_empty() {
                let wal_urls = self.shared.wal_client_urls.get(&member.id);
                member.client_urls = wal_urls.cloned().unwrap_or_default();
            }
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
        let is_published =
            known.is_some_and(|member| member.name == name && member.client_urls == client_urls);
        if is_published {
            return Ok(());
        }
        let client_urls = client_urls.to_vec();
        let member_attributes = Some(MemberAttributes { name: name.to_owned(), client_urls });
        let request = ClusterMemberAttrSetRequest { member_id: member_id.get(), member_attributes };
        self.propose(&Caller::internal(), Op::ClusterMemberAttrSet(request)).await.map(|_| ())
    }

    /// Whether this member is a learner.
    pub fn is_learner(&self) -> bool {
        let view = self.shared.published.view.get();
        let own = view.cluster().members.get(&self.shared.identity.member_id);
        own.is_some_and(|member| member.is_learner)
    }

    /// Whether this member is a read replica: a learner that serves all client requests.
    pub fn is_replica(&self) -> bool {
        self.shared.basics.serves_as_learner && self.is_learner()
    }

    /// Whether this member is a learner that refuses most requests, as in etcd.
    pub fn refuses_as_learner(&self) -> bool {
        !self.shared.basics.serves_as_learner && self.is_learner()
    }

    /// The size of the value cache, which holds copies of values that are saved on disk.
    pub fn cached_bytes(&self) -> u64 {
        self.shared.block_files.as_ref().map_or(0, |files| files.cached_bytes())
    }

    /// The counters of all mailboxes.
    pub fn mailboxes(&self) -> Vec<Arc<MailboxStats>> {
        self.shared.mailbox_registry.all()
    }

    /// The metric counters of the key-value store. A caller that reads keys directly from a
    /// [`View`] must increment these counters itself.
    pub fn store_counters(&self) -> &StoreCounters {
        &self.shared.store_counters
    }

    /// The header for a response that was read from `view`. Its `raft_term` is the term of the last
    /// applied entry, so that clients can recognise a stale member.
    pub fn header(&self, view: &View) -> ResponseHeader {
        self.header_at(view.revision(), view.applied_term())
    }

    /// Builds a response header with this member's ids and the given `revision` and `raft_term`.
    /// Use [`Self::header`] if a [`View`] is at hand.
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
        self.shared.published.tokens.get()
    }

    /// The user to whom a simple token belongs, if the token is valid. Restarts the token's TTL.
    pub async fn use_token(&self, token: &str) -> Option<Arc<str>> {
        let (username, report) = self.shared.published.tokens.get().check(token)?;
        // If ApplyLoop's mailbox is full, wait for room. Dropping the report of this use would let
        // the token expire early.
        if let Some(report) = report
            && let Err(SendError::Full(report)) = self.shared.to.token_uses.try_send(report)
        {
            // Fails only when the member stops.
            let _ = Box::pin(self.shared.to.token_uses.send(report)).await;
        }
        Some(username)
    }

    /// Revokes the simple tokens of all logins up to and including log index `index`. Affects only
    /// this member.
    pub async fn revoke_tokens_up_to(&self, index: LogIndex) {
        // Fails only when the member stops.
        let _ = self.shared.to.apply_loop.ask(|done| ApplyMessage::RevokeTokens(index, done)).await;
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

    /// Replicates and applies a write, like [`Self::propose`]. Also reports to `committed` the time
    /// at which the entry was committed.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_with_notice(
        &self,
        caller: &Caller,
        op: Op,
        committed: Option<CommitNotice>,
    ) -> Result<Applied, Error> {
        if self.shared.published.raft_status.get().is_apply_overloaded() {
            return Err(Error::TooManyRequests);
        }
        // Refuse an operation that an etcd peer would apply differently than castd. Puts are not
        // checked: all versions apply them alike, and they are the most frequent write.
        if !matches!(op, Op::Put(_)) {
            self.proposal_check().run(caller, &op).await?;
        }
        let mut has_range_guard = false;
        let op = match op {
            Op::LeaseGrant(mut grant) => {
                grant.ttl = grant.ttl.max(self.shared.lease_ttl_min_s);
                Op::LeaseGrant(grant)
            }
            Op::Txn(mut txn) => {
                let view = self.view();
                prepare_txn(&mut txn, view.compact_revision());
                // Older etcd peers skip the range requests in a branch, and so miss their errors. A
                // range guard is a nested transaction that repeats these requests.
                has_range_guard = add_range_guards(&mut txn, view.cluster());
                Op::Txn(txn)
            }
            op => op,
        };
        let mut applied = self.proposer.propose_with_notice(caller, op, committed).await?;
        if has_range_guard && let Outcome::Txn(response) = &mut applied.outcome {
            // The last response belongs to the range guard. The client did not send the guard, so
            // it must not see that response.
            response.responses.pop();
        }
        Ok(applied)
    }

    /// Waits until this member has applied every entry that was committed before this call.
    /// Afterwards, [`ActorSystem::view`] shows these entries.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] without waiting, if too many reads are pending;
    /// [`Error::Stopped`] when the member stops.
    pub async fn read_index(&self) -> Result<(), Error> {
        self.proposer.read_index().await
    }

    /// This member's space quota.
    pub fn quota(&self) -> Quota {
        self.shared.basics.quota
    }

    /// Whether the space quota has room for a request that adds `cost_bytes` to the store.
    pub fn has_room(&self, cost_bytes: u64) -> bool {
        self.shared.basics.quota.admits(self.view().db_sizes(), cost_bytes)
    }

    /// Raises the NOSPACE alarm for this member, because a request that costs `cost_bytes` exceeds
    /// the quota. Compactor raises the alarm, and this call waits until Compactor is done.
    pub async fn raise_no_space_alarm(&self, cost_bytes: u64) {
        let alarm =
            Alarm { kind: AlarmType::Nospace as i32, member_id: self.shared.identity.member_id };
        if self.view().cluster().alarms.contains(&alarm) {
            return;
        }
        let quota_exceeded = |raised| CompactorMessage::QuotaExceeded { cost_bytes, raised };
        // Compactor signals that it is done by dropping `raised`, so the result is always an error.
        // If Compactor's mailbox is full, this returns without waiting.
        let _ = self.shared.to.compactor.try_ask(quota_exceeded).await;
    }

    /// Creates a handle for one network thread, and the [`RequestBatcher`] through which that
    /// handle gets its replies. The caller must run the batcher on that thread. `thread` is the
    /// number of the thread.
    pub fn with_request_batcher(&self, thread: usize) -> (Self, RequestBatcher) {
        let (batcher, replies, reads) = RequestBatcher::new(
            thread,
            &self.shared.mailbox_registry,
            self.shared.to.raft_requests.clone(),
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

    /// Returns a handle whose proposals the audit log attributes to `origin`.
    #[must_use]
    pub fn with_origin(self, origin: Origin) -> Self {
        Self { proposer: self.proposer.with_origin(origin), ..self }
    }

    /// Returns a handle for a single request, whose proposals the caller can cancel through
    /// `withdrawal`. A proposal can no longer be cancelled once a leader has received it.
    #[must_use]
    pub fn with_withdrawal(self, withdrawal: Withdrawal) -> Self {
        Self { proposer: self.proposer.with_withdrawal(withdrawal), ..self }
    }

    /// Waits until this member has no leader, or no connection to the leader. In both cases, writes
    /// cannot make progress.
    pub async fn wait_until_leaderless(&self) {
        let mut raft = self.shared.published.raft_status.subscribe();
        let mut peers = self.shared.published.peer_status.subscribe();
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

    /// The settings of the service that answers the requests of peers; see
    /// [`PeerService::settings`].
    pub fn peer_settings(&self) -> Option<&PeerSettings> {
        self.peer_service.as_ref().map(PeerService::settings)
    }

    /// The HTTP routes for other members: castd's own routes, and etcd's peer protocol.
    pub fn peer_http_routes(&self) -> axum::Router {
        self.peer_service.as_ref().map(PeerService::http_routes).unwrap_or_default()
    }

    /// Opens a watch stream. Returns a handle for its requests, and a receiver of its encoded
    /// responses.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn watch(&self) -> Result<(WatchStreamHandle, mpsc::Receiver<Box<Chunk>>), Error> {
        self.watch_as(Arc::default(), None).await
    }

    /// Opens a watch stream like [`Self::watch`], and labels it with the name `client`.
    /// [`Self::lagging_watchers`] shows that name.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn watch_as(
        &self,
        client: Arc<str>,
        limit: Option<Box<dyn WatcherLimit>>,
    ) -> Result<(WatchStreamHandle, mpsc::Receiver<Box<Chunk>>), Error> {
        self.watch_hub.open(client, limit).await
    }

    /// Tells the synced watchers their progress, so that they can resume from there after a stop.
    /// Waits until each stream has had room for these responses.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the hub has stopped.
    pub async fn inform_watchers(&self) -> Result<(), Error> {
        self.watch_hub.inform().await
    }

    /// The watchers that are furthest behind, the slowest first.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn lagging_watchers(&self) -> Result<Vec<LaggingWatchers>, Error> {
        self.watch_hub.lagging().await
    }

    /// Lists the watch streams, each as its client's name and its number of watchers. Streams
    /// without watchers are left out.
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

    /// Reports that a read has found a damaged value. StorageMonitor decides what follows.
    pub fn report_damage(&self, damage: Damage) {
        self.shared.damages.report(damage);
    }
}
