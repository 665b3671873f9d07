//! Messages to LeaseManager.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::LeaseDeadline;
use crate::Term;
use crate::framework::Error;
use crate::mvcc::{LeaseChange, LeaseMeta};

/// A message to LeaseManager.
#[derive(Debug)]
pub enum LeaseMessage {
    /// Changes of leases that Mvcc has applied.
    Changed(Vec<LeaseChange>),
    /// Mvcc has applied the first entry of this term, and has reported all earlier changes.
    TermApplied(Term),
    /// A snapshot has replaced the store, and has these leases.
    Reset(Vec<LeaseMeta>),
    /// Renew a lease. The answer is its TTL in seconds, or 0 when the lease does not exist.
    KeepAlive {
        /// The lease's id.
        id: i64,
        /// Limits the number of pending keep-alives. It is released with the answer.
        permit: OwnedSemaphorePermit,
        /// Receives the answer.
        reply: oneshot::Sender<Result<i64, Error>>,
    },
    /// Renew leases for another member. A follower answers [`Error::NotLeader`] at once.
    ForwardedKeepAlives {
        /// The ids of the leases, at least one.
        ids: Vec<i64>,
        /// Whether the answer may have [`STILL_WAITING`](super::STILL_WAITING) for some leases.
        accepts_partial: bool,
        /// One permit for each lease.
        permits: OwnedSemaphorePermit,
        /// Receives the TTLs, in the order of `ids`.
        reply: oneshot::Sender<Result<Vec<i64>, Error>>,
    },
    /// Asks for a lease's remaining time; `None` when the lease does not exist. Only the leader
    /// knows the time. Other members answer [`Error::NotLeader`].
    TimeToLive {
        /// The lease's id.
        id: i64,
        /// Receives the answer.
        reply: oneshot::Sender<Result<Option<Remaining>, Error>>,
    },
    /// List leases in order of their ids, up to [`LEASES_PER_PAGE`](super::LEASES_PER_PAGE).
    List {
        /// Start after this id; `None` for the first page.
        after: Option<i64>,
        /// Receives the expiry of each lease. The times are only good for ordering the leases, and
        /// are precise only on the leader.
        reply: oneshot::Sender<Vec<LeaseDeadline>>,
    },
    /// Records the client to which this member has granted a lease.
    GrantedTo {
        /// The lease's id.
        id: i64,
        /// The name of the client in reports.
        client: Arc<str>,
    },
    /// Asks how many leases each client holds. Only leases announced by [`Self::GrantedTo`] count.
    Count(oneshot::Sender<Vec<(Arc<str>, u64)>>),
    /// A requested read index has arrived or failed. LeaseManager sends this to itself, so that
    /// it handles lease changes up to that index first.
    LeadershipConfirmed {
        /// The batch of keep-alives that waits for the read index.
        batch_id: u64,
        /// Whether the read index arrived.
        is_confirmed: bool,
    },
}

/// A lease's remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// The granted TTL.
    pub granted_ttl_s: i64,
    /// The remaining time, rounded down.
    pub ttl_s: i64,
}
