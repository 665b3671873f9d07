//! Settings of RaftNode.

use super::tick::Ticks;
use crate::{LogIndex, MemberId};

/// Settings of raft. Times are in ticks, which are heartbeat intervals.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// This member's id.
    pub member_id: MemberId,
    /// Ticks without a leader before an election.
    pub election_ticks: Ticks,
    /// Whether candidates hold a pre-vote.
    pub pre_vote: bool,
    /// Whether this member is a read replica while it is a learner.
    pub serves_as_learner: bool,
    /// Whether the only voter campaigns at once, and the first election of a starting cluster
    /// does not wait for a whole election timeout.
    pub campaign_at_once: bool,
    /// Number of applied entries in memory that triggers a compaction of the in-memory log.
    pub snapshot_count: u64,
    /// Number of applied entries that such a compaction keeps.
    pub catchup_entries: u64,
    /// The index that the loaded state covers.
    pub applied: LogIndex,
    /// Distinguishes the read index contexts of this process from the contexts of earlier
    /// processes.
    pub run: u64,
    /// Ticks after which a proposal or a read without an outcome fails.
    pub request_timeout_ticks: Ticks,
    /// The memory for entries.
    pub budgets: RaftBudgets,
    /// Ticks after which a read index request without an answer is repeated.
    pub read_retry_ticks: Ticks,
    /// Seed of the election timeouts; should differ between members.
    pub seed: u64,
}

/// The memory for entries, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct RaftBudgets {
    /// Limit of a leader's entries that wait for its own disk and state machine, or for a follower
    /// that receives a snapshot.
    pub log_bytes: u64,
    /// Above this size of the log in memory, applied entries are dropped early.
    pub applied_log_bytes: u64,
    /// Limit of a follower's entries that wait for its disk and state machine. The follower drops
    /// further entries.
    pub backlog_bytes: u64,
    /// Limit of the entries that were sent to ApplyLoop and are not applied yet.
    pub applying_bytes: u64,
    /// Limit of the forwarded proposals that wait at the leader. Further proposals are dropped, and
    /// their clients time out.
    pub forwarded_bytes: u64,
}

impl RaftBudgets {
    /// For tests and the simulator, which reach a follower's limits with few small entries.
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
