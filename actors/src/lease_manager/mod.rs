//! LeaseManager: renews and expires leases.
//!
//! Owns the expiry time of each lease and the pending keep-alives. The leases themselves and
//! their keys belong to Mvcc, which reports their changes. Receives keep-alives and queries
//! from the services and from other members. Sends revocations and checkpoints as proposals,
//! and forwards keep-alives to the leader. Never revokes leases on a follower.
//!
//! Expired leases are revoked in batches, with one log entry per lease. The next batch is
//! proposed when the last one is applied. Batches are small beside other writes, and for
//! leases with many keys.
//!
//! Guarantee: if a keep-alive is answered, the lease lives for its whole TTL from the time at which the
//! keep-alive was sent, also under another leader.
//! - A new leader starts the TTLs when it has applied the entries of earlier terms. It gives each lease its TTL, or
//!   what its last lease checkpoint says, and an election timeout: the previous leader renews leases for half
//!   that time after a majority has last confirmed it. So it does not matter how early the new leader is elected.
//! - With the gate `LeaseCheckpoint`, the leader writes the remaining time of leases with more than five
//!   minutes left to the log, as checkpoints from which a new leader starts. A checkpoint must be cleared
//!   before its lease is renewed.
//! - Revocations and checkpoints are valid only in the term in which they were proposed. A
//!   former leader that was paused cannot revoke leases that its successor has renewed.
//! - Time in which the member was paused does not count.
//! - A keep-alive that reaches LeaseManager on the leader before the expiry saves the lease, however long
//!   its answer takes.
//!
//! LeaseManager shares a thread with RaftNode. So work on all leases, such as that of a new
//! leader, is done in steps.

mod actor;
mod clock;
mod core;
mod handle;
mod holders;
mod keep_alives;
mod messages;
mod metrics;
mod replies;
mod schedule;
#[cfg(test)]
mod tests;

pub use actor::{LEASES_PER_PAGE, LeaseEdges, LeaseManager, TICK};
pub use core::{KeepAliveOutcome, LeaseCore, LeaseSettings};
pub(crate) use handle::KEEP_ALIVES_MAX;
pub use handle::{LeaseHandle, LeaseInfo};
pub use keep_alives::{Action, Effects, KeepAliveQueue, KeepAliveSettings, Role, STILL_WAITING};
pub use messages::{LeaseMessage, Remaining};
pub use metrics::LeaseMetrics;
pub use replies::{KeepAliveReply, Receiver};
