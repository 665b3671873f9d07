//! The table of the pools. [`Pool`] states their rule, and docs/LIMITS.md shows the table to users.

use castd_actors::framework::Pool;

/// The pools of a server. The comment of each says what a holder does when the pool reclaims its
/// share.
#[derive(Debug)]
pub struct Pools {
    /// Bytes of unanswered writes. They wait for raft, so none is reclaimed.
    pub pending_writes: Pool,
}

/// The parts of a member's plan from which the sizes of its pools follow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolSizes {
    pub(crate) pending_bytes: u64,
}

impl Default for Pools {
    /// Unlimited pools, each with its patience.
    fn default() -> Self {
        Self { pending_writes: Pool::new(u64::MAX) }
    }
}

impl Pools {
    pub(crate) fn resize(&self, sizes: PoolSizes) {
        self.pending_writes.resize(sizes.pending_bytes);
    }
}
