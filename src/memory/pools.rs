//! The table of the pools. [`Pool`] states their rule, and docs/internals/CONCURRENCY.md shows it.

use std::sync::Arc;
use std::time::Duration;

use castd_actors::framework::{KeptViews, Pool, UnsentBytes};

use super::{SocketRoom, Usage};

/// A member's unsent responses may grow to this many times their planned size.
const UNSENT_FACTOR_MAX: u64 = 8;

/// The patience with backlogs while the memory is not yet full, but new connections wait for it.
pub(super) const ADMISSION_PATIENCE: Duration = Duration::from_secs(5);

/// The pools of a server. The comment of each says what a holder does when the pool reclaims its
/// share.
#[derive(Debug)]
pub struct Pools {
    /// Bytes of unanswered writes. They wait for raft, so none is reclaimed.
    pub pending_writes: Pool,
    /// Bytes of large requests, as they arrive. A stalled request ends with `Unavailable`.
    pub requests: Pool,
    /// The announced bytes of large JSON requests, which can wait in their sockets, and so need not
    /// be refused. A stalled request lets the next one begin, and goes on.
    pub json_turns: Pool,
    /// Bytes of the pieces of large responses. A stalled response reads its piece again later.
    pub pieces: Pool,
    /// Bytes that were passed to connections. They cannot be taken back.
    pub unsent: UnsentBytes,
    /// Bytes of the views from before a compaction. The watchers of the oldest view get the
    /// compaction error, and its responses end with `Unavailable`.
    pub compacted_views: KeptViews,
    /// Places for backups, each with a thread. A stalled backup ends with `Unavailable`.
    pub backups: Pool,
    /// Bytes of the views of backups. A backup keeps its view for as long as its place.
    pub backup_views: KeptViews,
    /// Places for the connections of clients. A connection that has sent nothing yet is closed.
    pub clients: Pool,
    /// Places for the connections of scrapers and probes. Any of them is closed.
    pub metrics: Pool,
    /// Places for the connections of peers. A silent one, or one for leases, is closed.
    pub peers: Pool,
    /// The responses that wait for each client, also in its socket. This pool has no size: it is
    /// wanted when the measured memory is short. The client's connection is then reset.
    pub backlogs: Pool,
    /// Bytes of the changes that wait for the audit log. None is reclaimed: further changes are dropped.
    pub audit_log: Pool,
    /// Room for writes to clients' sockets.
    pub(crate) sockets: Arc<SocketRoom>,
    /// Room for the copies of events, and for the pieces of JSON, that are passed to connections.
    pub(crate) events: SocketRoom,
}

/// The parts of a member's plan from which the sizes of its pools follow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolSizes {
    pub(crate) pending_bytes: u64,
    pub(crate) request_bytes: u64,
    pub(crate) response_bytes: u64,
    pub(crate) view_bytes: u64,
    pub(crate) audit_bytes: u64,
}

impl Default for Pools {
    /// Unlimited pools, each with its patience.
    fn default() -> Self {
        Self {
            pending_writes: Pool::new(u64::MAX),
            requests: Pool::with_patience(Duration::from_secs(5)),
            json_turns: Pool::with_patience(Duration::from_millis(250)),
            pieces: Pool::with_patience(Duration::from_millis(100)),
            unsent: UnsentBytes::new(u64::MAX),
            compacted_views: KeptViews::default(),
            backups: Pool::with_patience(Duration::from_secs(5)),
            backup_views: KeptViews::default(),
            clients: Pool::with_patience(Duration::from_secs(1)),
            metrics: Pool::with_patience(Duration::from_secs(1)),
            peers: Pool::with_patience(Duration::from_secs(1)),
            backlogs: Pool::with_patience(Duration::from_millis(20)),
            audit_log: Pool::new(u64::MAX),
            sockets: Arc::default(),
            events: SocketRoom::default(),
        }
    }
}

impl Pools {
    pub(crate) fn resize(&self, sizes: PoolSizes) {
        self.pending_writes.resize(sizes.pending_bytes);
        self.requests.resize(sizes.request_bytes);
        self.json_turns.resize(sizes.request_bytes);
        self.pieces.resize(sizes.response_bytes / 2);
        self.unsent.0.resize(sizes.response_bytes / 2);
        self.compacted_views.pool.resize(sizes.view_bytes);
        self.backup_views.pool.resize(sizes.view_bytes);
        self.audit_log.resize(sizes.audit_bytes);
    }

    /// Unsent responses cannot be reclaimed, and while their pool is full, every response costs more.
    /// So the pool borrows what is free of the first half of the memory.
    pub(crate) fn lend_to_unsent(&self, usage: Usage) {
        let other_bytes = usage.used_bytes.saturating_sub(self.unsent.0.used());
        let spare_bytes = (usage.limit_bytes / 2).saturating_sub(other_bytes);
        let planned_bytes = self.pieces.size();
        let bytes_max = planned_bytes.saturating_mul(UNSENT_FACTOR_MAX);
        self.unsent.0.resize(spare_bytes.clamp(planned_bytes, bytes_max));
    }
}
