//! Settings of RaftNode.

use std::time::Duration;

use castd_storage::{LogIndex, MemberId};

use super::tick::Ticks;
use crate::framework::request_timeout;
use crate::messages::budgets::RaftBudgets;

/// A read index request is sent again if it is still unanswered after this time, as in etcd.
const READ_RETRY: Duration = Duration::from_millis(500);
/// Keeps the leadership from going round when the stores of all members stall again and again.
const STORE_HANDOVER_INTERVAL: Duration = Duration::from_secs(600);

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
    /// so that answers to the requests of an earlier process are ignored. The proposal ids begin at it.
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

impl RaftSettings {
    /// The default settings for a member with an empty log.
    pub fn new(
        member_id: MemberId,
        heartbeat: Duration,
        election: Duration,
        budgets: RaftBudgets,
    ) -> Self {
        let to_ticks = |time: Duration| {
            let ticks = time.as_nanos() / heartbeat.as_nanos().max(1);
            Ticks::new(u64::try_from(ticks).unwrap_or(u64::MAX))
        };
        Self {
            member_id,
            election_ticks: to_ticks(election),
            pre_vote: true,
            serves_as_learner: false,
            campaign_at_once: true,
            snapshot_count: 10_000,
            catchup_entries: 5000,
            applied: LogIndex::ZERO,
            run: 0,
            request_timeout_ticks: to_ticks(request_timeout(election)),
            store_handover_ticks: to_ticks(STORE_HANDOVER_INTERVAL),
            budgets,
            read_retry_ticks: to_ticks(READ_RETRY).max(Ticks::ONE),
            seed: 0,
        }
    }
}
