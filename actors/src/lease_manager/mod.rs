//! LeaseManager: renews and expires leases.
//!
//! Owns the expiry time of each lease, and the pending keep-alives. The leases themselves and their
//! keys belong to Mvcc, which reports their changes. Receives keep-alives and queries from the
//! network services and from other members. Proposes revocations and lease checkpoints to raft, and
//! forwards keep-alives to the leader. Never revokes leases on a follower.
//!
//! Expired leases are revoked in batches, with one log entry per lease. The next batch is
//! proposed when the previous batch is applied. Batches are smaller while clients write, and for
//! leases with many keys.
//!
//! Guarantee: if a keep-alive is answered, the lease lives for its whole TTL from the time at which
//! the keep-alive was sent, even if the leader changes.
//! - A new leader restarts the TTLs once it has applied the entries of earlier terms. Each lease
//!   gets its full TTL, or the remaining time in its last lease checkpoint, plus a grace period of
//!   one election timeout. The previous leader renews leases for at most half an election timeout
//!   after a majority last confirmed its leadership. The grace period covers those late renewals,
//!   however early the new leader is elected.
//! - With the feature gate `LeaseCheckpoint`, the leader writes *lease checkpoints* to the raft
//!   log: the remaining time of each lease that has more than five minutes left. A new leader uses
//!   that time instead of the full TTL. So a lease's checkpoint must be cleared before the lease is
//!   renewed.
//! - Revocations and checkpoints are valid only in the term in which they were proposed. A
//!   former leader that was paused cannot revoke leases that its successor has renewed.
//! - Once the leader has appended the revocation of an expired lease, that entry can commit at any
//!   time in the term. So the leader never renews that lease again, however long the commit takes.
//! - Time in which the member's process was paused does not count towards a TTL. Neither does time
//!   in which the leader puts off its quorum check, because keep-alives may not reach that leader.
//! - If a keep-alive reaches the leader's LeaseManager before the lease expires, the lease is not
//!   revoked while the keep-alive waits for its answer.
//!
//! LeaseManager shares a thread with RaftNode. So work that touches all leases, such as scheduling
//! their expiry after an election, is done in small steps.

mod actor;
mod clock;
mod core;
mod holders;
mod keep_alives;
mod metrics;
mod replies;
mod schedule;
#[cfg(test)]
mod tests;

use self::core::LeaseCore;

pub use actor::{LeaseEdges, LeaseManager};
pub use core::LeaseSettings;
pub use keep_alives::KeepAliveSettings;
pub use metrics::LeaseMetrics;
