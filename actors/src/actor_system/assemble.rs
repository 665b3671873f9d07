//! Creates all actors and connects them.
//!
//! [`assemble`] does not run the actors. A real member runs them on threads and actix arbiters (see
//! [`super::start`]). The simulator runs them in a single loop, in an order that the simulation's
//! random seed determines.

use std::collections::BTreeSet;
use std::sync::Arc;

use castd_storage::cluster_version::Version;
use castd_storage::v2::V2Store;
use tokio::sync::Semaphore;

use super::ActorSystem;
use super::config::ActorSystemConfig;
use super::data_dir::Opened;
use super::handle::{PublishedState, Shared};
use super::leases::KEEP_ALIVES_MAX;
use super::mailboxes::{MVCC_QUERIES_MAX, mailboxes};
use super::promotion_metrics::PromotionMetrics;
use crate::apply_loop::{ApplyCore, ApplyEdges, ApplyLoop};
use crate::checkpointer::{CheckpointEdges, CheckpointMetrics, Checkpointer};
use crate::cluster_monitor::{ClusterMonitor, MonitorEdges, MonitorMetrics};
use crate::compactor::{Compactor, CompactorEdges};
use crate::framework::{Inbox, MailboxRegistry, Publisher};
use crate::lease_manager::{LeaseEdges, LeaseManager, LeaseMetrics};
use crate::messages::apply_loop::SimpleTokens;
use crate::messages::cluster_monitor::MonitorStatus;
use crate::messages::compactor::StoreHashes;
use crate::messages::exit::{ExitReceiver, ExitSender};
use crate::messages::mvcc::MvccHandle;
use crate::messages::peer_transport::PeerMessage;
use crate::messages::proposer::Proposer;
use crate::messages::raft_node::RaftStatus;
use crate::messages::storage_monitor::DamageReporter;
use crate::messages::watch_hub::{HubMessage, WatchHubHandle};
use crate::mvcc::{Mvcc, MvccEdges, MvccMetrics};
use crate::peer_transport::{PeerEdges, PeerMetrics, PeerParts, StatusReporter, StoreSnapshots};
use crate::raft_node::{RaftCore, RaftEdges, RaftMetrics, RaftNode};
use crate::storage_monitor::{StorageEdges, StorageMonitor};
use crate::wal_writer::{WalEdges, WalMetrics, WalWriter};
use crate::watch_hub::{HubEdges, HubMetrics, HubSettings};

/// Why the actors cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The operating system could not create a thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// The raft library rejected the raft settings.
    #[error("raft cannot start: {0}")]
    Raft(#[from] raft::Error),
    /// A metric's name is already registered.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// All actors, connected and not running yet.
pub struct Assembled {
    /// The API for the network services.
    pub actors: ActorSystem,
    /// Runs raft.
    pub raft_node: RaftNode,
    /// Turns committed entries into operations.
    pub apply_loop: ApplyLoop,
    /// Renews and expires leases.
    pub lease_manager: LeaseManager,
    /// The actor that runs automatic compactions of the key-value store.
    pub compactor: Compactor,
    /// Compares versions and hashes with the other members.
    pub cluster_monitor: ClusterMonitor,
    /// Decides what follows from a failure of the storage.
    pub storage_monitor: StorageMonitor,
    /// Receives why the member must end.
    pub exits: ExitReceiver,
    /// Owns the key-value store.
    pub mvcc: Mvcc,
    /// The actor that writes the WAL.
    pub wal: WalWriter,
    /// Writes checkpoints.
    pub checkpointer: Checkpointer,
    /// The arguments for PeerTransport's constructor.
    pub peers: PeerParts,
    /// The arguments for the constructors of WatchHub's shards.
    pub hub: HubParts,
}

impl std::fmt::Debug for Assembled {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Assembled").field("actors", &self.actors).finish_non_exhaustive()
    }
}

/// The arguments for the constructors of WatchHub's shards.
#[derive(Debug)]
pub struct HubParts {
    /// The settings of all shards.
    pub settings: HubSettings,
    /// The handles through which the shards read the state of other actors.
    pub edges: HubEdges,
    /// The metrics that all shards share.
    pub metrics: HubMetrics,
    /// For each shard, an inbox for events and one for client requests.
    pub shards: Vec<(Inbox<HubMessage>, Inbox<HubMessage>)>,
}

/// Creates and connects all actors. They take ownership of the store and the log in `opened`.
///
/// # Errors
/// When raft rejects its settings, or a metric's name is already registered.
pub fn assemble(opened: Opened, config: &ActorSystemConfig) -> Result<Assembled, StartError> {
    let Opened { identity, mut store, cluster, applied, applied_term, .. } = opened;
    let member_id = identity.member_id;
    let registry = &config.registry;
    let clock = &config.runtime.clock;
    let budgets = &config.basics.budgets;

    let mailbox_registry = MailboxRegistry::default();
    let (to, inboxes) = mailboxes(&mailbox_registry, config);
    let (damages, damage_inbox) = DamageReporter::new(&mailbox_registry);
    let (exit, exits) = ExitSender::new();
    let pending_writes = config.pending_writes.clone();
    let proposer =
        Proposer::new(to.raft_requests.clone(), pending_writes, member_id, config.raft.run);
    let mvcc_handle = MvccHandle::new(to.mvcc.clone(), Arc::new(Semaphore::new(MVCC_QUERIES_MAX)));

    // Each publisher goes to the actor that owns the state. The other actors get readers.
    let view = Publisher::new(store.view(applied, applied_term, cluster.clone().into()));
    let compaction_hashes = Publisher::new(Vec::new());
    let raft_status = Publisher::new(RaftStatus::default());
    let peer_status = StatusReporter::new(to.raft_inbound.clone());
    let monitor_status = Publisher::new(MonitorStatus::default());
    let tokens = Publisher::new(SimpleTokens::new(config.token_ttl, clock.clone()));
    let v2 = Publisher::new(V2Store::clone(&cluster.v2.0));
    let published = PublishedState {
        view: view.reader(),
        hashes: StoreHashes {
            view: view.reader(),
            compactions: compaction_hashes.reader(),
            damages: damages.clone(),
        },
        raft_status: raft_status.reader(),
        peer_status: peer_status.reader(),
        monitor_status: monitor_status.reader(),
        tokens: tokens.reader(),
        v2: v2.reader(),
    };

    let edges = RaftEdges {
        wal: to.wal_writer.clone(),
        apply: to.apply_loop.clone(),
        peers: to.peer_transport.clone(),
        budgets: budgets.clone(),
        status: raft_status,
        exit: exit.clone(),
        metrics: RaftMetrics::new(registry)?,
    };
    let raft_node = RaftNode::new(
        RaftCore::new(config.raft.clone(), opened.log)?,
        edges,
        config.basics.heartbeat,
        inboxes.raft_requests,
        inboxes.raft_inbound,
        inboxes.raft_completions,
    );

    let edges = WalEdges { raft: to.raft_completions.clone(), exit: exit.clone() };
    let wal = WalWriter::new(opened.wal, edges, inboxes.wal_writer, WalMetrics::new(registry)?);

    let edges = ApplyEdges {
        mvcc: to.mvcc.clone(),
        compactor: to.compactor.clone(),
        raft: to.raft_completions.clone(),
        peers: to.peer_transport.clone(),
        tokens,
        v2,
        exit: exit.clone(),
    };
    let core = ApplyCore::new(cluster.clone()).with_audit(config.audit_log.is_some());
    let apply_loop = ApplyLoop::new(member_id, core, edges, inboxes.apply_loop, inboxes.token_uses);

    let edges = MvccEdges {
        raft: to.raft_completions.clone(),
        leases: to.lease_manager.clone(),
        hub: to.hub_events.clone(),
        compactor: to.compactor.clone(),
        checkpointer: to.checkpointer.clone(),
        exit: exit.clone(),
        damages: damages.clone(),
        budgets: budgets.clone(),
        audit_log: config.audit_log.clone(),
    };
    let block_files = opened.checkpoints.block_files();
    store.set_block_files(block_files.clone());
    let metrics = MvccMetrics::new(registry)?;
    let store_counters = metrics.counters.clone();
    let mvcc = Mvcc::new(identity, store, view, edges, config.mvcc, inboxes.mvcc, metrics);

    let edges = CheckpointEdges { mvcc: to.mvcc.clone(), exit: exit.clone() };
    let metrics = CheckpointMetrics::register(registry)?;
    let checkpointer = Checkpointer::new(opened.checkpoints, edges, inboxes.checkpointer, metrics);

    let edges = LeaseEdges {
        proposer: proposer.clone(),
        raft: published.raft_status.clone(),
        raft_requests: to.raft_requests.clone(),
        peers: to.peer_transport.clone(),
        peer_status: published.peer_status.clone(),
    };
    let lease_manager = LeaseManager::new(
        config.leases,
        config.keep_alives,
        opened.leases,
        clock.now_ms(),
        edges,
        inboxes.lease_manager,
        LeaseMetrics::new(registry)?,
    );

    let edges = CompactorEdges {
        proposer: proposer.clone(),
        mvcc: to.mvcc.clone(),
        view: published.view.clone(),
        raft: published.raft_status.clone(),
        hashes: compaction_hashes,
        damages: damages.clone(),
    };
    let compactor = Compactor::new(config.compactor, clock.now_ms(), edges, inboxes.compactor);

    let edges = MonitorEdges {
        member_id,
        own_version: Version::parse(config.basics.version),
        proposer: proposer.clone(),
        raft_requests: to.raft_requests.clone(),
        transport: to.peer_transport.clone(),
        hashes: published.hashes.clone(),
        raft: published.raft_status.clone(),
        peers: published.peer_status.clone(),
        status: monitor_status,
        exit: exit.clone(),
    };
    let cluster_monitor = ClusterMonitor::new(
        config.monitor.clone(),
        edges,
        clock.clone(),
        inboxes.cluster_monitor,
        MonitorMetrics::new(registry)?,
    );

    let edges = StorageEdges {
        disk: opened.disk,
        raft_requests: to.raft_requests.clone(),
        raft: published.raft_status.clone(),
        view: published.view.clone(),
        budgets: budgets.clone(),
        exit: exit.clone(),
    };
    let storage_monitor = StorageMonitor::new(config.storage.clone(), edges, damage_inbox);

    let edges = HubEdges {
        view: published.view.clone(),
        damages: damages.clone(),
        unsent: config.unsent.clone(),
        kept_views: config.kept_views.clone(),
        budgets: budgets.clone(),
    };
    let metrics = HubMetrics::new(registry)?;
    let hub = HubParts { settings: config.hub, edges, metrics, shards: inboxes.hub };

    let known_callers = Publisher::new(BTreeSet::new());
    let metrics = PeerMetrics::new(registry, known_callers.reader())?;
    let edges = PeerEdges {
        raft: to.raft_inbound.clone(),
        status: peer_status,
        known_callers,
        exit,
        view: published.view.clone(),
        snapshots: Arc::new(StoreSnapshots { mvcc: mvcc_handle.clone(), damages: damages.clone() }),
    };
    let settings = config.peers.clone();
    let peers = PeerParts { settings, edges, messages: inboxes.peer_transport, metrics };
    let sent = to.peer_transport.try_send(PeerMessage::Members(Arc::new(cluster)));
    assert!(sent.is_ok(), "a new mailbox has room");

    let watch_hub = WatchHubHandle::new(to.hub_requests.clone());
    let shared = Shared {
        identity,
        basics: config.basics.clone(),
        lease_ttl_min_s: config.leases.ttl_min_s,
        to,
        published,
        mvcc: mvcc_handle,
        damages,
        settle_permit: Arc::new(Semaphore::new(1)),
        keep_alive_permits: Arc::new(Semaphore::new(KEEP_ALIVES_MAX)),
        mailbox_registry,
        block_files,
        wal_client_urls: opened.wal_client_urls,
        promotion_metrics: PromotionMetrics::new(registry)?,
        store_counters,
    };
    Ok(Assembled {
        actors: ActorSystem { shared: Arc::new(shared), proposer, watch_hub, peer_service: None },
        raft_node,
        apply_loop,
        lease_manager,
        compactor,
        cluster_monitor,
        storage_monitor,
        exits,
        mvcc,
        wal,
        checkpointer,
        peers,
        hub,
    })
}
