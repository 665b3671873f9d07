//! Settings of RaftNode.

use castd_storage::{LogIndex, MemberId};

use super::tick::Ticks;

/// Settings of raft. Times are in ticks, which are heartbeat intervals.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// This member's id.
    pub member_id: MemberId,
    /// The election timeout: the number of ticks without a leader after which an election starts.
    pub election_ticks: Ticks,
    /// Whether candidates hold a pre-vote.
    pub pre_vote: bool,
    /// Whether this member serves clients, as a read replica, while it is a learner.
    pub serves_as_learner: bool,
    /// Whether to speed up the first election. If set, the only voter of a cluster campaigns at
    /// startup, and a larger cluster does not wait for a whole election timeout.
    pub campaign_at_once: bool,
    /// Number of applied entries in memory that triggers a compaction of the in-memory log.
    pub snapshot_count: u64,
    /// Number of applied entries that a compaction of the in-memory log keeps, so that slow
    /// followers can catch up without a snapshot.
    pub catchup_entries: u64,
    /// The last log index that the state machine had already applied at startup.
    pub applied: LogIndex,
    /// A number that differs for each start of this member. It is part of each read index request,
    /// so that answers to the requests of an earlier process are ignored.
    pub run: u64,
    /// Ticks after which a proposal or a read without an outcome fails.
    pub request_timeout_ticks: Ticks,
    /// Minimum ticks between two handovers of the leadership because of this member's store.
    pub store_handover_ticks: Ticks,
    /// Limits on the memory that log entries use.
    pub budgets: RaftBudgets,
    /// Ticks after which a read index request without an answer is repeated.
    pub read_retry_ticks: Ticks,
    /// Seed for randomizing the election timeout. It should differ between members.
    pub seed: u64,
}

/// Limits on the memory that log entries use, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct RaftBudgets {
    /// A leader's limit on the bytes of entries that wait for its own disk or state machine. The
    /// same limit applies to the log that the leader keeps in memory for a follower that is
    /// receiving a snapshot.
    pub log_bytes: u64,
    /// When the log in memory exceeds this size, applied entries are dropped even if there are
    /// fewer than [`RaftSettings::snapshot_count`].
    pub applied_log_bytes: u64,
    /// A follower's limit on the bytes of entries that wait for its disk or state machine. Above
    /// this limit, the follower drops further entries.
    pub backlog_bytes: u64,
    /// Maximum bytes of entries that were sent to ApplyLoop and are not applied yet.
    pub applying_bytes: u64,
    /// Maximum bytes of forwarded proposals that wait at the leader. Further proposals are dropped,
    /// and their clients time out.
    pub forwarded_bytes: u64,
}

impl RaftBudgets {
    /// Budgets for tests and the simulator. With a small `backlog_bytes`, a few small entries are
    /// enough to reach a follower's limits.
    pub fn with_backlog(backlog_bytes: u64) -> Self {
        Self {
            log_bytes: (4 * backlog_bytes).max(16 << 20),
            applied_log_bytes: 64 << 20,
            backlog_bytes,
            applying_bytes: backlog_bytes / 8,
            forwarded_bytes: 64 << 20,
        }
    }
}
