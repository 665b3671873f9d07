//! The memory limits, which the member's memory monitor publishes to the actors.

use castd_storage::mvcc::KeyBudget;

/// Memory limits of the keys and of the actors' queues, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Budgets {
    /// Memory limits for keys and their history. The member reports them to its peers.
    pub keys: KeyBudget,
    /// Memory limits for the log entries that RaftNode holds in memory.
    pub raft: RaftBudgets,
    /// Memory limit for unsaved values. A value stays in memory until a checkpoint has written it
    /// to disk.
    pub unsaved_bytes: u64,
    /// Memory limit for WatchHub's buffers of recent events, in each shard.
    pub watch_log_bytes: u64,
    /// Memory limit for the log entries that are queued for learners, summed over all learners.
    pub learner_queues_bytes: u64,
    /// Maximum capacity of a mailbox, in messages; at least 2. Only the simulator lowers this
    /// value. It applies only to mailboxes whose senders can handle a full mailbox.
    pub mailbox_capacity_max: usize,
}

impl Budgets {
    /// The largest pool of pending writes. RaftNode's mailbox is sized to hold this many bytes of
    /// writes.
    pub const PENDING_BYTES_MAX: u64 = 256 << 20;
}

impl Default for Budgets {
    /// The budgets that tests and the simulator use.
    fn default() -> Self {
        Self {
            keys: KeyBudget { used_bytes: u64::MAX, deleting_bytes: u64::MAX },
            raft: RaftBudgets::with_backlog(128 << 20),
            unsaved_bytes: 128 << 20,
            watch_log_bytes: 16 << 20,
            learner_queues_bytes: 64 << 20,
            mailbox_capacity_max: usize::MAX,
        }
    }
}

/// Limits on the memory that log entries use, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct RaftBudgets {
    /// A leader's limit on the bytes of entries that wait for its own disk or state machine. The
    /// same limit applies to the log that the leader keeps in memory for a follower that is
    /// receiving a snapshot.
    pub log_bytes: u64,
    /// When the log in memory exceeds this size, applied entries are dropped even if there are
    /// fewer than `--snapshot-count`.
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
