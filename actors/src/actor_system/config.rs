//! Settings of the actors.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use castd_storage::quota::Quota;
use prometheus::Registry;

use super::membership::MembershipRules;
use crate::cluster_monitor::MonitorSettings;
use crate::compactor::{AutoCompaction, ScrubPace};
use crate::framework::{FatalReport, KeptViews, Pool, Published, UnsentBytes};
use crate::messages::budgets::Budgets;
use crate::mvcc::CheckpointPolicy;
use crate::peer_transport::{Dialer, EtcdLimits};
use crate::storage_monitor::StorageSettings;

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

/// Settings of the connections to other members.
#[derive(Clone, Debug, Default)]
pub struct PeerConfig {
    /// Opens the network connections to peers.
    pub dialer: Dialer,
    /// This member's advertised peer URLs.
    pub advertised_urls: Vec<String>,
    /// Limits of the connections to members that run etcd.
    pub etcd: EtcdLimits,
    /// Whether PeerTransport and its connections run on a dedicated thread instead of RaftNode's
    /// thread.
    pub has_own_thread: bool,
}

/// Settings of the actors.
#[derive(Clone)]
pub struct ActorSystemConfig {
    /// The heartbeat interval, which is also the length of one raft tick.
    pub heartbeat: Duration,
    /// The election timeout.
    pub election: Duration,
    /// Whether candidates run raft's pre-vote phase.
    pub pre_vote: bool,
    /// Whether this member serves all client requests while it is a learner. Such a learner is
    /// called a read replica.
    pub serves_as_learner: bool,
    /// Whether this member campaigns at once if it is the cluster's only voter, instead of waiting
    /// for an election timeout.
    pub campaign_at_once: bool,
    /// The rules that decide whether a membership change is allowed.
    pub rules: MembershipRules,
    /// The space quota.
    pub quota: Quota,
    /// A batch of entries is logged as slow if applying it takes longer than this.
    pub slow_apply: Duration,
    /// The in-memory raft log is compacted when it holds more than
    /// `snapshot_count + catchup_entries` applied entries.
    pub snapshot_count: u64,
    /// Number of applied entries that the raft log keeps after a compaction, for slow followers.
    pub catchup_entries: u64,
    /// The memory limits. They change with the member's own limit.
    pub budgets: Published<Budgets>,
    /// The memory for unanswered writes; at most [`Budgets::PENDING_BYTES_MAX`].
    pub pending_writes: Pool,
    /// The memory for the events and the large responses that wait for their clients.
    pub unsent: UnsentBytes,
    /// The memory for the views that watchers and responses keep after a compaction.
    pub kept_views: KeptViews,
    /// When to write a checkpoint.
    pub checkpoint_policy: CheckpointPolicy,
    /// Automatic compaction.
    pub compaction: AutoCompaction,
    /// How fast compacted revisions are freed.
    pub scrub: ScrubPace,
    /// Whether each compaction also computes a hash of the key-value history as it was before the
    /// compaction. Hashing needs a thread, so the single-threaded simulator turns it off.
    pub hash_compactions: bool,
    /// ClusterMonitor's settings: which corruption and version checks run, and how often.
    pub monitor: MonitorSettings,
    /// Where WatchHub runs.
    pub watch_threads: WatchThreads,
    /// The interval of progress notifications to idle watchers.
    pub watch_progress: Duration,
    /// Whether watchers without `progress_notify` are also told their progress after a compaction
    /// and before a stop.
    pub watch_progress_for_all: bool,
    /// A watch response above this size is split into fragments, if the watcher has asked for
    /// fragments.
    pub watch_fragment_bytes: usize,
    /// Size limit for the events that one revision produces for one watcher. Above this size,
    /// WatchHub does not encode the events. Instead, the watch stream reads them from the store
    /// while it sends them; see [`DeferredEvents`](crate::watch_hub::DeferredEvents).
    pub watch_response_bytes_max: usize,
    /// How to reach other members.
    pub peers: PeerConfig,
    /// Whether the remaining TTL of long leases is written to the log (etcd's lease checkpoints),
    /// so that a new leader does not restart the full TTL.
    pub lease_checkpoints: bool,
    /// How long a simple token stays valid after its last use.
    pub token_ttl: Duration,
    /// The etcd version that this castd implements and reports to other members, such as `3.7.1`.
    pub version: String,
    /// The registry for metrics.
    pub registry: Registry,
    /// Settings of StorageMonitor.
    pub storage: StorageSettings,
    /// Called when an actor panics. The callback must end the process.
    pub fatal: FatalReport,
}

impl ActorSystemConfig {
    /// The settings that tests and the simulator start from: no checkpoints or automatic
    /// compactions, no optional threads, and a panic when an actor fails.
    pub fn for_tests() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election: Duration::from_secs(1),
            pre_vote: true,
            serves_as_learner: false,
            campaign_at_once: true,
            rules: MembershipRules::default(),
            quota: Quota::default(),
            slow_apply: Duration::MAX,
            snapshot_count: 10_000,
            catchup_entries: 5000,
            budgets: Published::new(Budgets::default()),
            pending_writes: Pool::new(Budgets::PENDING_BYTES_MAX),
            unsent: UnsentBytes::new(u64::MAX),
            kept_views: KeptViews::default(),
            checkpoint_policy: CheckpointPolicy {
                log_bytes: u64::MAX,
                entries: u64::MAX,
                save_interval: None,
            },
            compaction: AutoCompaction::Off,
            scrub: ScrubPace { records: 1000, pause: Duration::from_millis(1) },
            hash_compactions: false,
            monitor: MonitorSettings::default(),
            watch_threads: WatchThreads::Consensus,
            watch_progress: Duration::from_secs(600),
            watch_progress_for_all: false,
            watch_response_bytes_max: usize::MAX,
            watch_fragment_bytes: 2 << 20,
            peers: PeerConfig::default(),
            lease_checkpoints: true,
            token_ttl: Duration::from_secs(300),
            version: "3.7.1".to_owned(),
            registry: Registry::new(),
            storage: StorageSettings::default(),
            fatal: Arc::new(|actor, reason| panic!("{actor}: {reason}")),
        }
    }
}

impl std::fmt::Debug for ActorSystemConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActorSystemConfig")
            .field("checkpoint_policy", &self.checkpoint_policy)
            .finish_non_exhaustive()
    }
}
