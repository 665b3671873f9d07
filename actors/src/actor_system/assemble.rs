//! Creates all actors and connects them.
//!
//! [`assemble`] does not run the actors. A real member runs them on threads and actix arbiters (see
//! [`super::start`]). The simulator runs them in a single loop, in an order that the simulation's
//! random seed determines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castd_storage::block_file::BlockFiles;
use castd_storage::checkpoint::CheckpointStore;
use castd_storage::cluster::ClusterState;
use castd_storage::cluster_version::Version;
use castd_storage::damage::Damage;
use castd_storage::disk::Disk;
use castd_storage::log_entry::first_proposal_id;
use castd_storage::mvcc::{HashKv, LeaseMeta, Store, View};
use castd_storage::v2::V2Store;
use castd_storage::wal::{Identity, Wal};
use castd_storage::{LogIndex, MemberId};
use prometheus::Registry;
use tokio::sync::Semaphore;

use super::config::{ActorSystemConfig, PeerConfig};
use super::handle::Shared;
use super::leases::KEEP_ALIVES_MAX;
use super::mailboxes::{MVCC_QUERIES_MAX, Mailboxes, mailboxes};
use super::promotion_metrics::PromotionMetrics;
use crate::actor_system::ActorSystem;
use crate::actor_system::data_dir::Opened;
use crate::apply_loop::{ApplyCore, ApplyEdges, ApplyLoop};
use crate::checkpointer::{CheckpointEdges, CheckpointMetrics, Checkpointer};
use crate::cluster_monitor::{ClusterMonitor, MonitorEdges, MonitorMetrics};
use crate::compactor::{Compactor, CompactorEdges, CompactorSettings, Schedule};
use crate::framework::{
    Clock, Inbox, MailboxRegistry, Published, Publisher, ThreadInbox, ThreadMailbox,
    request_timeout,
};
use crate::lease_manager::{
    KeepAliveSettings, LeaseEdges, LeaseManager, LeaseMetrics, LeaseSettings,
};
use crate::messages::apply_loop::{ApplyMessage, SimpleTokens, TokenUse};
use crate::messages::checkpointer::CheckpointMessage;
use crate::messages::cluster_monitor::{MonitorMessage, MonitorStatus};
use crate::messages::compactor::{CompactorMessage, StoreHashes};
use crate::messages::exit::{ExitReceiver, ExitSender};
use crate::messages::lease_manager::LeaseMessage;
use crate::messages::mvcc::{MvccHandle, MvccMessage};
use crate::messages::peer_transport::{PeerMessage, PeerStatus};
use crate::messages::proposer::Proposer;
use crate::messages::raft_node::{RaftCompletion, RaftInbound, RaftMessage, RaftStatus};
use crate::messages::storage_monitor::DamageReporter;
use crate::messages::wal_writer::WalMessage;
use crate::messages::watch_hub::{HubMessage, WatchHubHandle};
use crate::mvcc::{Mvcc, MvccEdges, MvccMetrics, MvccSettings, StoreCounters};
use crate::peer_transport::{
    PeerEdges, PeerMetrics, PeerParts, PeerSettings, StatusReporter, StoreSnapshots,
};
use crate::raft_node::{LogStore, RaftCore, RaftEdges, RaftMetrics, RaftNode, RaftSettings, Ticks};
use crate::storage_monitor::{StorageEdges, StorageMonitor};
use crate::wal_writer::{WalEdges, WalMetrics, WalWriter};
use crate::watch_hub::{HubEdges, HubMetrics, HubSettings};

/// A read index request is sent again if it is still unanswered after this time, as in etcd.
const READ_RETRY: Duration = Duration::from_millis(500);
/// Keeps the leadership from going round when the stores of all members stall again and again.
const STORE_HANDOVER_INTERVAL: Duration = Duration::from_secs(600);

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

/// The values that are specific to one run of a member's process, and differ after each restart.
#[derive(Clone, Debug)]
pub struct Incarnation {
    /// The time at which the process started, in milliseconds. The ids of proposals and reads are
    /// derived from this time, so it must be different each time a member starts.
    pub started_ms: u64,
    /// Seed of the random election timeouts; different for each member.
    pub seed: u64,
    /// The clock of the actors.
    pub clock: Clock,
}

impl Incarnation {
    /// The values for a real process that starts now: the current time, a random seed and the real
    /// clock.
    pub fn now() -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let started_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(0);
        Self { started_ms, seed: rand::random(), clock: Clock::real() }
    }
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
    pub(super) checkpointer_mailbox: ThreadMailbox<CheckpointMessage>,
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

/// RaftNode's three inboxes: for requests, for raft messages from other members, and for reports of
/// completed work.
type RaftInboxes = (Inbox<RaftMessage>, Inbox<RaftInbound>, Inbox<RaftCompletion>);

/// Read handles for all state that actors publish. The matching [`Publisher`] goes to the actor
/// that owns the state.
struct PublishedState {
    view: Published<View>,
    hashes: StoreHashes,
    raft_status: Published<RaftStatus>,
    peer_status: Published<PeerStatus>,
    monitor_status: Published<MonitorStatus>,
    tokens: Published<SimpleTokens>,
    v2: Published<V2Store>,
}

/// Creates and connects all actors. They take ownership of the store and the log in `opened`.
///
/// # Errors
/// When raft rejects its settings, or a metric's name is already registered.
pub fn assemble(
    opened: Opened,
    config: &ActorSystemConfig,
    incarnation: &Incarnation,
) -> Result<Assembled, StartError> {
    let Opened { identity, mut store, cluster, applied, applied_term, log, .. } = opened;
    let mailbox_registry = MailboxRegistry::default();
    let (mailboxes, inboxes) = mailboxes(&mailbox_registry, config);
    let (damages, damage_inbox) = DamageReporter::new(&mailbox_registry);
    let (exit, exits) = ExitSender::new();

    let pending = config.pending_writes.clone();
    let member_id = identity.member_id;
    let first_id = first_proposal_id(member_id, incarnation.started_ms);
    let proposer = Proposer::new(mailboxes.raft_requests.clone(), pending, member_id, first_id);

    // Each publisher goes to the actor that owns the state. The other actors get readers.
    let initial_view = store.view(applied, applied_term, cluster.clone().into());
    let view = Publisher::new(initial_view);
    let compaction_hashes = Publisher::new(Vec::new());
    let raft_status = Publisher::new(RaftStatus::default());
    let peer_status = StatusReporter::new(mailboxes.raft_inbound.clone());
    let monitor_status = Publisher::new(MonitorStatus::default());
    let tokens = Publisher::new(SimpleTokens::new(config.token_ttl, incarnation.clock.clone()));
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
    let query_permits = Arc::new(Semaphore::new(MVCC_QUERIES_MAX));
    let mvcc = MvccHandle::new(mailboxes.mvcc.clone(), query_permits);
    let assembler = Assembler {
        identity,
        config,
        incarnation,
        mailboxes,
        published,
        proposer,
        mvcc,
        damages,
        exit,
    };

    // Create each actor with its inboxes and its publishers.
    let wal = assembler.wal_writer(opened.wal, inboxes.wal_writer)?;
    let block_files = opened.checkpoints.block_files();
    store.set_block_files(block_files.clone());
    let checkpointer = assembler.checkpointer(opened.checkpoints, inboxes.checkpointer)?;
    let checkpointer_mailbox = assembler.mailboxes.checkpointer.clone();
    let mvcc_metrics = MvccMetrics::new(&config.registry)?;
    let store_counters = mvcc_metrics.counters.clone();
    let mvcc = assembler.mvcc(store, view, log.last(), inboxes.mvcc, mvcc_metrics);
    let raft_inboxes = (inboxes.raft_requests, inboxes.raft_inbound, inboxes.raft_completions);
    let raft_node = assembler.raft_node(log, applied, raft_inboxes, raft_status)?;
    let lease_manager = assembler.lease_manager(opened.leases, inboxes.lease_manager)?;
    let compactor = assembler.compactor(inboxes.compactor, compaction_hashes);
    let cluster_monitor = assembler.cluster_monitor(inboxes.cluster_monitor, monitor_status)?;
    let storage_monitor = assembler.storage_monitor(opened.disk, damage_inbox);
    let hub = assembler.hub(inboxes.hub)?;
    let peers = assembler.peers(&cluster, inboxes.peer_transport, block_files, peer_status)?;
    let apply_loop =
        assembler.apply_loop(cluster, (inboxes.apply_loop, inboxes.token_uses), tokens, v2);
    let actors =
        assembler.actors(mailbox_registry, &peers, opened.wal_client_urls, store_counters)?;
    Ok(Assembled {
        actors,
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
        checkpointer_mailbox,
    })
}

/// Holds the mailboxes and the published state that the actors share, and creates each actor.
struct Assembler<'a> {
    identity: Identity,
    config: &'a ActorSystemConfig,
    incarnation: &'a Incarnation,
    mailboxes: Mailboxes,
    published: PublishedState,
    proposer: Proposer,
    mvcc: MvccHandle,
    damages: DamageReporter,
    exit: ExitSender,
}

impl Assembler<'_> {
    fn metrics_registry(&self) -> &Registry {
        &self.config.registry
    }

    fn wal_writer(
        &self,
        wal: Wal,
        inbox: ThreadInbox<WalMessage>,
    ) -> Result<WalWriter, StartError> {
        let edges =
            WalEdges { raft: self.mailboxes.raft_completions.clone(), exit: self.exit.clone() };
        Ok(WalWriter::new(wal, edges, inbox, WalMetrics::new(self.metrics_registry())?))
    }

    fn checkpointer(
        &self,
        checkpoints: Box<dyn CheckpointStore>,
        inbox: ThreadInbox<CheckpointMessage>,
    ) -> Result<Checkpointer, StartError> {
        let edges = CheckpointEdges { mvcc: self.mailboxes.mvcc.clone(), exit: self.exit.clone() };
        let metrics = CheckpointMetrics::register(self.metrics_registry())?;
        Ok(Checkpointer::new(checkpoints, edges, inbox, metrics))
    }

    /// Creates the Mvcc actor. `replay_end` is the last index in the raft log at startup.
    fn mvcc(
        &self,
        store: Store,
        view: Publisher<View>,
        replay_end: LogIndex,
        inbox: ThreadInbox<MvccMessage>,
        metrics: MvccMetrics,
    ) -> Mvcc {
        let edges = MvccEdges {
            raft: self.mailboxes.raft_completions.clone(),
            leases: self.mailboxes.lease_manager.clone(),
            hub: self.mailboxes.hub_events.clone(),
            compactor: self.mailboxes.compactor.clone(),
            checkpointer: self.mailboxes.checkpointer.clone(),
            exit: self.exit.clone(),
            damages: self.damages.clone(),
            budgets: self.config.budgets.clone(),
        };
        let settings = MvccSettings {
            checkpoint_policy: self.config.checkpoint_policy,
            slow_apply: self.config.slow_apply,
            quota: self.config.quota,
            hash_compactions: self.config.hash_compactions,
            replay_end,
        };
        Mvcc::new(self.identity, store, view, edges, settings, inbox, metrics)
    }

    fn raft_node(
        &self,
        log: LogStore,
        applied: LogIndex,
        (requests, inbound, completions): RaftInboxes,
        status: Publisher<RaftStatus>,
    ) -> Result<RaftNode, StartError> {
        let settings =
            raft_settings(self.config, self.incarnation, self.identity.member_id, applied);
        let edges = RaftEdges {
            wal: self.mailboxes.wal_writer.clone(),
            apply: self.mailboxes.apply_loop.clone(),
            peers: self.mailboxes.peer_transport.clone(),
            budgets: self.config.budgets.clone(),
            status,
            exit: self.exit.clone(),
            metrics: RaftMetrics::new(self.metrics_registry())?,
        };
        let core = RaftCore::new(settings, log)?;
        Ok(RaftNode::new(core, edges, self.config.heartbeat, requests, inbound, completions))
    }

    fn apply_loop(
        &self,
        cluster: ClusterState,
        (messages, token_uses): (Inbox<ApplyMessage>, Inbox<TokenUse>),
        tokens: Publisher<SimpleTokens>,
        v2: Publisher<V2Store>,
    ) -> ApplyLoop {
        let edges = ApplyEdges {
            mvcc: self.mailboxes.mvcc.clone(),
            compactor: self.mailboxes.compactor.clone(),
            raft: self.mailboxes.raft_completions.clone(),
            peers: self.mailboxes.peer_transport.clone(),
            tokens,
            v2,
            exit: self.exit.clone(),
        };
        ApplyLoop::new(
            self.identity.member_id,
            ApplyCore::new(cluster),
            edges,
            messages,
            token_uses,
        )
    }

    fn lease_manager(
        &self,
        leases: Vec<LeaseMeta>,
        messages: Inbox<LeaseMessage>,
    ) -> Result<LeaseManager, StartError> {
        let edges = LeaseEdges {
            proposer: self.proposer.clone(),
            raft: self.published.raft_status.clone(),
            raft_requests: self.mailboxes.raft_requests.clone(),
            peers: self.mailboxes.peer_transport.clone(),
            peer_status: self.published.peer_status.clone(),
        };
        let clock = &self.incarnation.clock;
        let (lease_settings, keep_alive_settings) = lease_settings(self.config);
        Ok(LeaseManager::new(
            lease_settings,
            keep_alive_settings,
            leases,
            clock.now_ms(),
            edges,
            messages,
            LeaseMetrics::new(self.metrics_registry())?,
        ))
    }

    fn compactor(
        &self,
        messages: Inbox<CompactorMessage>,
        hashes: Publisher<Vec<HashKv>>,
    ) -> Compactor {
        let edges = CompactorEdges {
            proposer: self.proposer.clone(),
            mvcc: self.mailboxes.mvcc.clone(),
            view: self.published.view.clone(),
            raft: self.published.raft_status.clone(),
            hashes,
            damages: self.damages.clone(),
        };
        let clock = &self.incarnation.clock;
        let settings = CompactorSettings {
            pace: self.config.scrub,
            serves_as_learner: self.config.serves_as_learner,
            quota: self.config.quota,
            member_id: self.identity.member_id,
        };
        let schedule = Schedule::new(self.config.compaction, clock.now_ms());
        Compactor::new(schedule, settings, edges, messages)
    }

    fn cluster_monitor(
        &self,
        messages: Inbox<MonitorMessage>,
        status: Publisher<MonitorStatus>,
    ) -> Result<ClusterMonitor, StartError> {
        let edges = MonitorEdges {
            member_id: self.identity.member_id,
            own_version: Version::parse(&self.config.version),
            proposer: self.proposer.clone(),
            raft_requests: self.mailboxes.raft_requests.clone(),
            transport: self.mailboxes.peer_transport.clone(),
            hashes: self.published.hashes.clone(),
            raft: self.published.raft_status.clone(),
            peers: self.published.peer_status.clone(),
            status,
            exit: self.exit.clone(),
        };
        let settings = self.config.monitor.clone();
        let clock = self.incarnation.clock.clone();
        let metrics = MonitorMetrics::new(self.metrics_registry())?;
        Ok(ClusterMonitor::new(settings, edges, clock, messages, metrics))
    }

    fn storage_monitor(&self, disk: Arc<dyn Disk>, damages: Inbox<Damage>) -> StorageMonitor {
        let edges = StorageEdges {
            disk,
            raft_requests: self.mailboxes.raft_requests.clone(),
            raft: self.published.raft_status.clone(),
            view: self.published.view.clone(),
            budgets: self.config.budgets.clone(),
            exit: self.exit.clone(),
        };
        StorageMonitor::new(self.config.storage.clone(), edges, damages)
    }

    /// Prepares the arguments for WatchHub's shards. `shards` has the two inboxes of each shard.
    fn hub(
        &self,
        shards: Vec<(Inbox<HubMessage>, Inbox<HubMessage>)>,
    ) -> Result<HubParts, StartError> {
        let Identity { cluster_id, member_id } = self.identity;
        let settings = HubSettings {
            response_bytes_max: self.config.watch_response_bytes_max,
            log_bytes: self.config.budgets.get().watch_log_bytes as usize,
            informs_all: self.config.watch_progress_for_all,
            ..HubSettings::new(cluster_id, member_id, self.config.watch_fragment_bytes)
        };
        let edges = HubEdges {
            view: self.published.view.clone(),
            damages: self.damages.clone(),
            unsent: self.config.unsent.clone(),
            kept_views: self.config.kept_views.clone(),
            budgets: self.config.budgets.clone(),
        };
        let metrics = HubMetrics::new(self.metrics_registry())?;
        Ok(HubParts { settings, edges, metrics, shards })
    }

    /// Prepares PeerTransport's arguments, and queues the list of members as its first message.
    fn peers(
        &self,
        cluster: &ClusterState,
        messages: Inbox<PeerMessage>,
        block_files: Option<Arc<BlockFiles>>,
        status: StatusReporter,
    ) -> Result<PeerParts, StartError> {
        let ActorSystemConfig { version, heartbeat, election, .. } = self.config;
        let mut settings = PeerSettings::new(self.identity, version, *heartbeat, *election);
        settings.block_files = block_files;
        let PeerConfig { dialer, advertised_urls, etcd, .. } = self.config.peers.clone();
        settings.dialer = dialer;
        settings.advertised_urls = advertised_urls;
        settings.etcd = etcd;
        settings.budgets = self.config.budgets.clone();
        settings.keepalive_timeout = settings.keepalive_timeout.max(settings.etcd.read_timeout);
        settings.max_learners = self.config.rules.max_learners;
        // When castd bootstraps a cluster, the initial state has the applied index 1. If this
        // member's log begins there, PeerTransport must refuse initial members that run etcd,
        // because etcd bootstraps a different log.
        let starts_at_bootstrap = self.published.view.get().applied_index() == LogIndex::new(1);
        settings.has_founding_log = starts_at_bootstrap && cluster.members.len() > 1;

        let members = PeerMessage::Members(Arc::new(cluster.clone()));
        let sent = self.mailboxes.peer_transport.try_send(members);
        assert!(sent.is_ok(), "a new mailbox has room");

        // The peers whose requests get a metric label of their own.
        let known_callers = Publisher::new(BTreeSet::new());
        let metrics = PeerMetrics::new(self.metrics_registry(), known_callers.reader())?;
        Ok(PeerParts {
            settings,
            edges: PeerEdges {
                raft: self.mailboxes.raft_inbound.clone(),
                status,
                known_callers,
                exit: self.exit.clone(),
                view: self.published.view.clone(),
                snapshots: Arc::new(StoreSnapshots {
                    mvcc: self.mvcc.clone(),
                    damages: self.damages.clone(),
                }),
            },
            messages,
            metrics,
        })
    }

    /// Creates the handle through which the network services use the actors.
    fn actors(
        self,
        mailbox_registry: MailboxRegistry,
        peers: &PeerParts,
        wal_client_urls: BTreeMap<MemberId, Vec<String>>,
        store_counters: StoreCounters,
    ) -> Result<ActorSystem, StartError> {
        let promotion_metrics = PromotionMetrics::new(self.metrics_registry())?;
        let shared = Shared {
            budgets: self.config.budgets.clone(),
            identity: self.identity,
            raft_requests: self.mailboxes.raft_requests,
            mvcc: self.mvcc,
            wal: self.mailboxes.wal_writer,
            damages: self.damages,
            settle_permit: Arc::new(Semaphore::new(1)),
            lease_manager: self.mailboxes.lease_manager,
            compactor: self.mailboxes.compactor,
            peer_transport: self.mailboxes.peer_transport,
            view: self.published.view,
            hashes: self.published.hashes,
            raft_status: self.published.raft_status,
            peer_status: self.published.peer_status,
            v2: self.published.v2,
            mailbox_registry,
            block_files: peers.settings.block_files.clone(),
            rules: self.config.rules,
            serves_as_learner: self.config.serves_as_learner,
            quota: self.config.quota,
            wal_client_urls,
            promotion_metrics,
            store_counters,
            tokens: self.published.tokens,
            apply_loop: self.mailboxes.apply_loop,
            token_uses: self.mailboxes.token_uses,
            cluster_monitor: self.mailboxes.cluster_monitor,
            monitor_status: self.published.monitor_status,
            keep_alive_permits: Arc::new(Semaphore::new(KEEP_ALIVES_MAX)),
            lease_ttl_min_s: lease_ttl_min_s(self.config.election),
            request_timeout: request_timeout(self.config.election),
        };
        Ok(ActorSystem {
            shared: Arc::new(shared),
            proposer: self.proposer,
            watch_hub: WatchHubHandle::new(self.mailboxes.hub_requests),
            peer_service: None,
        })
    }
}

fn lease_settings(config: &ActorSystemConfig) -> (LeaseSettings, KeepAliveSettings) {
    let election = config.election;
    let to_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let election_ms = to_ms(election);
    let leases = LeaseSettings {
        promotion_grace_ms: election_ms,
        ttl_min_s: lease_ttl_min_s(election),
        uses_checkpoints: config.lease_checkpoints,
        ..LeaseSettings::default()
    };
    let keep_alives = KeepAliveSettings {
        timeout_ms: to_ms(request_timeout(election)),
        // Must stay well below `promotion_grace_ms`.
        confirmation_valid_ms: election_ms / 2,
        ..KeepAliveSettings::default()
    };
    (leases, keep_alives)
}

fn raft_settings(
    config: &ActorSystemConfig,
    incarnation: &Incarnation,
    member_id: MemberId,
    applied: LogIndex,
) -> RaftSettings {
    // One raft tick lasts one heartbeat interval.
    let to_ticks = |time: Duration| {
        let tick_ns = config.heartbeat.as_nanos().max(1);
        let ticks = time.as_nanos() / tick_ns;
        Ticks::new(u64::try_from(ticks).unwrap_or(u64::MAX))
    };
    RaftSettings {
        member_id,
        election_ticks: to_ticks(config.election),
        request_timeout_ticks: to_ticks(request_timeout(config.election)),
        store_handover_ticks: to_ticks(STORE_HANDOVER_INTERVAL),
        budgets: config.budgets.get().raft,
        read_retry_ticks: to_ticks(READ_RETRY).max(Ticks::new(1)),
        seed: incarnation.seed,
        pre_vote: config.pre_vote,
        serves_as_learner: config.serves_as_learner,
        campaign_at_once: config.campaign_at_once,
        snapshot_count: config.snapshot_count,
        catchup_entries: config.catchup_entries,
        applied,
        // `run` only has to differ after each restart, as the first proposal id does.
        run: first_proposal_id(member_id, incarnation.started_ms),
    }
}

/// The shortest TTL of a lease, as in etcd: 1.5 election timeouts, rounded up to whole seconds. A
/// lease thus outlives the election of a new leader.
fn lease_ttl_min_s(election: Duration) -> i64 {
    let ttl_ms = (election.as_millis() * 3).div_ceil(2);
    let ttl_s = ttl_ms.div_ceil(1000);
    i64::try_from(ttl_s).unwrap_or(i64::MAX)
}
