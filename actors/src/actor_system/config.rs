//! Settings of the actors.

use std::num::NonZeroUsize;
use std::time::Duration;

use prometheus::Registry;

use crate::cluster_monitor::MonitorSettings;
use crate::compactor::{AutoCompaction, ScrubPace};
use crate::framework::FatalReport;
use crate::mvcc::{CheckpointPolicy, KeyBudget};
use crate::peer_transport::{Dialer, EtcdLimits};
use crate::quota::Quota;
use crate::raft_node::{MembershipRules, RaftBudgets};

/// Where WatchHub's shards run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchThreads {
    /// One shard, on RaftNode's thread.
    Consensus,
    /// This number of shards, each on a thread of its own.
    Own(NonZeroUsize),
}

impl WatchThreads {
    /// The number of shards.
    pub fn shards(self) -> usize {
        self.own().max(1)
    }

    /// The number of threads that only run a shard.
    pub fn own(self) -> usize {
        match self {
            Self::Consensus => 0,
            Self::Own(shards) => shards.get(),
        }
    }
}

/// The memory of the actors' queues, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Budgets {
    /// RaftNode's entries.
    pub raft: RaftBudgets,
    /// The unanswered writes of this member's clients; at most [`Self::PENDING_BYTES_MAX`].
    pub pending_bytes: u64,
    /// The values that no checkpoint has saved.
    pub unsaved_bytes: u64,
    /// The event logs of all shards of WatchHub.
    pub watch_log_bytes: u64,
    /// The queued entries for all learners together.
    pub learner_queues_bytes: u64,
    /// Caps the capacity of the mailboxes that may become full, in messages; at least 2. Only the
    /// simulator lowers the cap.
    pub mailbox_capacity_max: usize,
}

impl Budgets {
    /// RaftNode's mailbox has room for this many bytes of pending writes.
    pub const PENDING_BYTES_MAX: u64 = 256 << 20;
}

impl Default for Budgets {
    /// For tests and the simulator.
    fn default() -> Self {
        Self {
            raft: RaftBudgets::with_backlog(128 << 20),
            pending_bytes: Self::PENDING_BYTES_MAX,
            unsaved_bytes: 128 << 20,
            watch_log_bytes: 16 << 20,
            learner_queues_bytes: 64 << 20,
            mailbox_capacity_max: usize::MAX,
        }
    }
}

/// Configured settings of the links to other members.
#[derive(Clone, Debug, Default)]
pub struct PeerConfig {
    /// Connects to the members.
    pub dialer: Dialer,
    /// This member's advertised peer URLs.
    pub advertised_urls: Vec<String>,
    /// Limits of links to etcd.
    pub etcd: EtcdLimits,
    /// This member's memory for keys, which it tells its peers.
    pub key_budget: Option<KeyBudget>,
    /// Whether PeerTransport and its links run on a thread of their own instead of RaftNode's.
    pub has_own_thread: bool,
}

/// Settings of the actors.
#[derive(Clone)]
pub struct ActorSystemConfig {
    /// The heartbeat interval; one raft tick.
    pub heartbeat: Duration,
    /// The election timeout.
    pub election: Duration,
    /// Whether candidates run raft's pre-vote phase.
    pub pre_vote: bool,
    /// Whether this member is a read replica while it is a learner.
    pub serves_as_learner: bool,
    /// Whether a single voter campaigns at once instead of waiting for an election timeout.
    pub campaign_at_once: bool,
    /// Which membership changes are refused.
    pub rules: MembershipRules,
    /// The space quota.
    pub quota: Quota,
    /// Batches that take longer to apply are logged.
    pub slow_apply: Duration,
    /// Number of applied entries at which the raft log in memory is compacted, in addition to
    /// `catchup_entries`.
    pub snapshot_count: u64,
    /// Number of applied entries that the raft log keeps after a compaction, for slow followers.
    pub catchup_entries: u64,
    /// The memory of the queues.
    pub budgets: Budgets,
    /// When to write a checkpoint.
    pub checkpoint_policy: CheckpointPolicy,
    /// Automatic compaction.
    pub compaction: AutoCompaction,
    /// How fast compacted revisions are freed.
    pub scrub: ScrubPace,
    /// Whether to hash the history before each compaction. Off in the simulator, which has no
    /// threads.
    pub hash_compactions: bool,
    /// Which versions and hashes are compared with the peers, and how often.
    pub monitor: MonitorSettings,
    /// Where WatchHub runs.
    pub watch_threads: WatchThreads,
    /// The interval of progress notifications to idle watchers.
    pub watch_progress: Duration,
    /// Larger watch responses are split for watchers that asked for fragments.
    pub watch_fragment_bytes: usize,
    /// Larger events of one revision are [deferred](crate::watch_hub::DeferredEvents).
    pub watch_response_bytes_max: usize,
    /// How to reach other members.
    pub peers: PeerConfig,
    /// Whether the remaining time of long leases survives a change of the leader.
    pub lease_checkpoints: bool,
    /// How long a simple token stays valid after its last use.
    pub token_ttl: Duration,
    /// The version that other members see, such as `3.7.1`.
    pub version: String,
    /// The registry for metrics.
    pub registry: Registry,
    /// Called when a stateful actor fails; must end the process.
    pub fatal: FatalReport,
}

impl std::fmt::Debug for ActorSystemConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActorSystemConfig")
            .field("checkpoint_policy", &self.checkpoint_policy)
            .finish_non_exhaustive()
    }
}
