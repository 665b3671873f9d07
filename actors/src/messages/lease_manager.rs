//! The messages to LeaseManager. Each sender waits while the mailbox is full.
//!
//! | message | sent by |
//! |---|---|
//! | `Changed`, `TermApplied`, `Reset` | Mvcc |
//! | `KeepAlive`, `List`, `GrantedTo`, `Count` | the services |
//! | `ForwardedKeepAlives` | the handler of a follower's request |
//! | `TimeToLive` | the services, and the handler of a follower's request |

use std::collections::BTreeSet;
use std::sync::Arc;

use castd_storage::mvcc::{LeaseChange, LeaseMeta};
use castd_storage::{Error, Term};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Maximum number of leases in one answer to [`LeaseMessage::List`].
pub const LEASES_PER_PAGE: usize = 8192;

/// A special TTL value in the leader's answer to a forwarded batch of keep-alives. It means that
/// the leader has not renewed this lease yet.
pub const STILL_WAITING: i64 = -1;

/// A message to LeaseManager.
#[derive(Debug)]
pub enum LeaseMessage {
    /// Changes of leases that Mvcc has applied.
    Changed(Vec<LeaseChange>),
    /// Mvcc has applied the first entry of this term. It has already sent all lease changes from
    /// earlier entries.
    TermApplied(Term),
    /// A snapshot has replaced the store. The message carries all leases in the snapshot.
    Reset(Vec<LeaseMeta>),
    /// Renew a lease. The answer is its TTL in seconds, or 0 when the lease does not exist.
    KeepAlive {
        /// The lease's id.
        id: i64,
        /// Whether the lease is among raft's unapplied revocations. The sender must look that up:
        /// if the revocation is applied by then, its [`Self::Changed`] is ahead of this message.
        may_be_revoked: bool,
        /// Counts this keep-alive against the limit of pending keep-alives, until it is answered.
        permit: OwnedSemaphorePermit,
        /// Receives the answer.
        reply: oneshot::Sender<Result<i64, Error>>,
    },
    /// Renew leases whose keep-alives another member has forwarded. If this member is not the
    /// leader, it answers [`Error::NotLeader`] at once.
    ForwardedKeepAlives {
        /// The ids of the leases, at least one.
        ids: Vec<i64>,
        /// The ids of the leases that may be revoked, as in [`Self::KeepAlive`].
        unapplied_revocations: Arc<BTreeSet<i64>>,
        /// Whether the sender accepts an answer before all leases are renewed. In such an answer,
        /// each lease that is not renewed yet has [`STILL_WAITING`] instead
        /// of a TTL.
        accepts_partial: bool,
        /// One permit for each id. The permits limit the number of pending keep-alives.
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
    /// List leases in order of their ids, up to [`LEASES_PER_PAGE`].
    List {
        /// Start after this id; `None` for the first page.
        after: Option<i64>,
        /// Receives the expiry time of each lease. Use the times only to sort the leases: they are
        /// on LeaseManager's own clock, and are precise only on the leader.
        reply: oneshot::Sender<Vec<LeaseDeadline>>,
    },
    /// Records the client to which this member has granted a lease.
    GrantedTo {
        /// The lease's id.
        id: i64,
        /// The client's name, as diagnostic reports show it.
        client: Arc<str>,
    },
    /// Asks how many leases each client holds. Only leases announced by [`Self::GrantedTo`] count.
    Count(oneshot::Sender<Vec<(Arc<str>, u64)>>),
}

/// A lease's remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// The granted TTL.
    pub granted_ttl_s: i64,
    /// The remaining time, rounded down.
    pub ttl_s: i64,
}

/// The time at which a lease expires, or is due for a checkpoint. Sorts by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseDeadline {
    /// The deadline, in milliseconds on LeaseManager's clock.
    pub at_ms: u64,
    /// The lease's id.
    pub id: i64,
}
