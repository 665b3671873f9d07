//! Memory limits of the services.

use castd_actors::mvcc::KeyBudget;

/// Limits on the memory that the services may use.
#[derive(Clone, Copy, Debug)]
pub struct ServiceBudgets {
    /// The maximum number of concurrent backups. Each backup keeps a point-in-time view of the
    /// store in memory.
    pub backups: usize,
    /// The number of outdated views of the store that unfinished responses may keep in memory. A
    /// view is outdated once a compaction has removed the revision that the response reads.
    pub compacted_views: usize,
    /// The memory limits for keys. Puts are refused once a limit is exceeded.
    pub keys: KeyBudget,
}
