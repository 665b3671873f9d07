//! The settings of all actors. Each actor gets its own part unchanged.

use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castd_storage::LogIndex;
use castd_storage::log_entry::first_proposal_id;
use castd_storage::quota::Quota;
use prometheus::Registry;

use super::data_dir::Opened;
use super::membership::MembershipRules;
use crate::cluster_monitor::MonitorSettings;
use crate::compactor::CompactorSettings;
use crate::framework::{Clock, KeptViews, Pool, Published, Runtime, UnsentBytes, request_timeout};
use crate::lease_manager::{KeepAliveSettings, LeaseSettings};
use crate::messages::audit_log::AuditEdge;
use crate::messages::budgets::Budgets;
use crate::mvcc::MvccSettings;
use crate::peer_transport::PeerSettings;
use crate::raft_node::RaftSettings;
use crate::storage_monitor::StorageSettings;
use crate::watch_hub::HubSettings;

/// Where WatchHub's shards run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchThreads {
    /// One shard, on RaftNode's thread.
    Consensus,
    /// The given number of shards. Each shard has a dedicated thread.
    Own(NonZeroUsize),
}

impl WatchThreads {
    /// The number of shards.
    pub fn shards(self) -> usize {
        // Without dedicated threads there is still one shard.
        self.own().max(1)
    }

    /// The number of threads dedicated to shards; 0 if the only shard runs on RaftNode's thread.
    pub fn own(self) -> usize {
        match self {
            Self::Consensus => 0,
            Self::Own(shards) => shards.get(),
        }
    }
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

/// What the settings of several actors follow from.
#[derive(Clone, Debug)]
pub struct Basics {
    /// The heartbeat interval, which is also the length of one raft tick.
    pub heartbeat: Duration,
    /// The election timeout.
    pub election: Duration,
    /// The etcd version that this castd implements, such as `3.7.1`.
    pub version: &'static str,
    /// The space quota.
    pub quota: Quota,
    /// Whether this member serves all client requests while it is a learner. Such a learner is
    /// called a read replica.
    pub serves_as_learner: bool,
    /// The rules that decide whether a membership change is allowed.
    pub rules: MembershipRules,
    /// The memory limits. They change with the member's own limit.
    pub budgets: Published<Budgets>,
    /// The values of this run of the process.
    pub incarnation: Incarnation,
}

impl Basics {
    pub(super) fn request_timeout(&self) -> Duration {
        request_timeout(self.election)
    }
}

impl Default for Basics {
    /// etcd's timeouts, for a process that starts now.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election: Duration::from_secs(1),
            version: "3.7.1",
            quota: Quota::default(),
            serves_as_learner: false,
            rules: MembershipRules::default(),
            budgets: Published::new(Budgets::default()),
            incarnation: Incarnation::now(),
        }
    }
}

/// Settings of the actors.
#[derive(Clone)]
pub struct ActorSystemConfig {
    /// What [`Self::new`] has derived the other settings from.
    pub basics: Basics,
    /// RaftNode's settings.
    pub raft: RaftSettings,
    /// Mvcc's settings.
    pub mvcc: MvccSettings,
    /// LeaseManager's settings for expiry.
    pub leases: LeaseSettings,
    /// LeaseManager's settings for keep-alives.
    pub keep_alives: KeepAliveSettings,
    /// Compactor's settings.
    pub compactor: CompactorSettings,
    /// ClusterMonitor's settings.
    pub monitor: MonitorSettings,
    /// StorageMonitor's settings.
    pub storage: StorageSettings,
    /// WatchHub's settings.
    pub hub: HubSettings,
    /// PeerTransport's settings.
    pub peers: PeerSettings,
    /// How long a simple token stays valid after its last use.
    pub token_ttl: Duration,
    /// Where WatchHub runs.
    pub watch_threads: WatchThreads,
    /// Whether PeerTransport and its connections have a thread of their own, instead of RaftNode's.
    pub has_peer_thread: bool,
    /// The memory for unanswered writes; at most [`Budgets::PENDING_BYTES_MAX`].
    pub pending_writes: Pool,
    /// The memory for the events and the large responses that wait for their clients.
    pub unsent: UnsentBytes,
    /// The memory for the views that watchers and responses keep after a compaction.
    pub kept_views: KeptViews,
    /// The writer of the audit log, if the member has one.
    pub audit_log: Option<AuditEdge>,
    /// The registry for metrics.
    pub registry: Registry,
    /// The clock, and the handler of panics.
    pub runtime: Runtime,
}

impl ActorSystemConfig {
    /// The settings for the data in `opened`, from which a member, the simulator and the tests start.
    /// Everything optional is off: checkpoints, automatic compaction, checks, and further threads.
    pub fn new(opened: &Opened, basics: Basics) -> Self {
        let Basics { heartbeat, election, version, quota, serves_as_learner, rules, .. } = basics;
        let identity = opened.identity;
        let member_id = identity.member_id;
        let budgets = basics.budgets.get();
        let Incarnation { started_ms, seed, ref clock } = basics.incarnation;
        Self {
            raft: RaftSettings {
                serves_as_learner,
                applied: opened.applied,
                run: first_proposal_id(member_id, started_ms),
                seed,
                ..RaftSettings::new(member_id, heartbeat, election, budgets.raft)
            },
            mvcc: MvccSettings::new(quota, opened.log.last()),
            leases: LeaseSettings::new(election),
            keep_alives: KeepAliveSettings::new(election),
            compactor: CompactorSettings::new(member_id, quota, serves_as_learner),
            monitor: MonitorSettings::default(),
            storage: StorageSettings::default(),
            hub: HubSettings {
                log_bytes: budgets.watch_log_bytes as usize,
                ..HubSettings::new(identity.cluster_id, member_id, 2 << 20)
            },
            peers: PeerSettings {
                block_files: opened.checkpoints.block_files(),
                budgets: basics.budgets.clone(),
                max_learners: rules.max_learners,
                // The initial state of a cluster that castd has founded has the applied index 1.
                has_founding_log: opened.applied == LogIndex::new(1)
                    && opened.cluster.members.len() > 1,
                ..PeerSettings::new(identity, version, heartbeat, election)
            },
            token_ttl: Duration::from_secs(300),
            watch_threads: WatchThreads::Consensus,
            has_peer_thread: false,
            pending_writes: Pool::new(Budgets::PENDING_BYTES_MAX),
            unsent: UnsentBytes::new(u64::MAX),
            kept_views: KeptViews::default(),
            audit_log: None,
            registry: Registry::new(),
            runtime: Runtime { clock: clock.clone(), ..Runtime::default() },
            basics,
        }
    }
}

impl std::fmt::Debug for ActorSystemConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActorSystemConfig").field("basics", &self.basics).finish_non_exhaustive()
    }
}
