//! Memory limits of the services.

use castd_actors::mvcc::KeyBudget;

/// Limits on the memory that the services may use.
#[derive(Clone, Copy, Debug)]
pub struct ServiceBudgets {
    /// The maximum number of concurrent backups. Each backup keeps a point-in-time view of the
    /// store in memory.
    pub backups: usize,
    /// The memory limits for keys. Puts are refused once a limit is exceeded.
    pub keys: KeyBudget,
}
