//! The messages to Mvcc. It publishes the [`View`](castd_storage::mvcc::View), which serves all reads.
//!
//! Each sender limits its unanswered messages, so the mailbox is never full. If it were, ApplyLoop
//! would panic, a query would fail, Compactor would try again, and the other senders would wait.
//!
//! | message | sent by | limit |
//! |---|---|---|
//! | `Apply`, `Install` | ApplyLoop | [`COMMIT_WINDOW`](super::raft_node::COMMIT_WINDOW) batches, and one snapshot |
//! | `Scrub`, `Defragment` | Compactor | one of each |
//! | `CheckpointWritten` | Checkpointer | one |
//! | `LeaseKeys`, `CheckLeases`, `Export`, `Scrub`, `Defragment` | the services, the handler of a peer's request, and PeerTransport, through a [`MvccHandle`] | the handle's permits. Further queries wait |
//! | `Settle` | a defragmentation | one |
//! | `Stop`, `StopCleanly` | the member's shutdown | one |

use std::sync::Arc;

use castd_storage::auth::Access;
use castd_storage::checkpoint::CheckpointWritten;
use castd_storage::cluster::ClusterState;
use castd_storage::mvcc::{LeaseKeys, OperationKind, OperationName, ScrubProgress};
use castd_storage::snapshot::Export;
use castd_storage::{Error, LogIndex, Term};
use tokio::sync::Semaphore;

use super::apply_loop::Install;
use super::audit_log::Description;
use super::reply::{QueryReply, Reply};
use crate::framework::ThreadMailbox;

/// A message to Mvcc.
#[derive(Debug)]
pub enum MvccMessage {
    /// Committed operations, in log order.
    Apply(ApplyBatch),
    /// Run one step of *scrubbing*, which frees the records that compactions have made obsolete.
    Scrub {
        /// Approximate number of records to process.
        records: usize,
        /// Receives the progress.
        progress: QueryReply<ScrubProgress>,
    },
    /// Asks for a lease's keys; the answer is `None` when there is no such lease.
    LeaseKeys {
        /// The lease's id.
        id: i64,
        /// Receives the keys.
        reply: QueryReply<Option<LeaseKeys>>,
    },
    /// Checks that a caller may read the keys of all leases.
    CheckLeases {
        /// The permissions of the caller.
        access: Access,
        /// Receives the outcome.
        reply: QueryReply<Result<(), Error>>,
    },
    /// Start a defragmentation. The following [`Self::Scrub`] steps then rewrite every block of the
    /// store that contains compacted records.
    Defragment {
        /// Receives a reply as soon as the defragmentation has begun.
        begun: QueryReply<()>,
    },
    /// Asks to be told when the running defragmentation has made its last change to the block files.
    Settle {
        /// Receives the index up to which the raft log may be released.
        settled: QueryReply<LogIndex>,
    },
    /// Replace the whole state with the state from a snapshot.
    Install(Install),
    /// Asks for the current state, to be sent to another member.
    Export {
        /// Receives the state.
        reply: QueryReply<Export>,
    },
    /// A checkpoint is durable.
    CheckpointWritten(CheckpointWritten),
    /// Stop Mvcc's thread. Earlier messages are handled first, except for messages that Mvcc holds
    /// back while it waits for a checkpoint.
    Stop,
    /// As [`Self::Stop`], and saves the last writes in a checkpoint even if none is due.
    StopCleanly {
        /// Receives whether Checkpointer still has to finish a checkpoint that was due.
        is_due: QueryReply<bool>,
    },
}

/// A batch of committed operations.
#[derive(Debug)]
pub struct ApplyBatch {
    /// Raft index of the last entry in the batch, even if that entry holds no operation.
    pub index: LogIndex,
    /// Raft term of the last entry in the batch.
    pub term: Term,
    /// Total size of the batch's entries in the raft log.
    pub log_bytes: u64,
    /// Members and alarms after the batch.
    pub cluster: Arc<ClusterState>,
    /// The operations.
    pub operations: Vec<Operation>,
}

/// One committed operation. It has a reply channel if it was proposed on this member.
#[derive(Debug)]
pub struct Operation {
    /// The type of the proposed request, for metrics and logs. It cannot be derived from `kind`:
    /// for a request that ApplyLoop has applied itself, `kind` holds only the result.
    pub name: OperationName,
    /// The operation.
    pub kind: OperationKind,
    /// The permissions of the caller that proposed the operation.
    pub access: Access,
    /// Receives the outcome.
    pub reply: Option<Reply>,
    /// For the audit log, if the member has one and the operation may change something.
    pub description: Option<Box<Description>>,
}

/// Sends queries to Mvcc. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MvccHandle {
    mailbox: ThreadMailbox<MvccMessage>,
    /// Limits the number of pending queries, so that the mailbox always has room for the batches of
    /// committed entries.
    queries: Arc<Semaphore>,
}

impl MvccHandle {
    /// Creates a handle. Each query holds a permit of `queries` until Mvcc has handled it.
    pub fn new(mailbox: ThreadMailbox<MvccMessage>, queries: Arc<Semaphore>) -> Self {
        Self { mailbox, queries }
    }

    /// Returns the newest applied state, from which a snapshot can be sent. This is cheap for Mvcc,
    /// because the key-value data is shared and not copied.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] if Mvcc's mailbox is full. [`Error::Stopped`] if the member is
    /// stopping.
    pub async fn export(&self) -> Result<Export, Error> {
        self.ask(|reply| MvccMessage::Export { reply }).await
    }

    pub(crate) async fn lease_keys(&self, id: i64) -> Result<Option<LeaseKeys>, Error> {
        self.ask(|reply| MvccMessage::LeaseKeys { id, reply }).await
    }

    /// Sends a query to Mvcc, and waits for the answer. `make_message` builds the query around its
    /// reply channel. If too many queries are pending, first waits until one is answered.
    pub(crate) async fn ask<T>(
        &self,
        make_message: impl FnOnce(QueryReply<T>) -> MvccMessage,
    ) -> Result<T, Error> {
        let permit = Arc::clone(&self.queries).acquire_owned().await.map_err(|_| Error::Stopped)?;
        let (reply, answer) = QueryReply::new(Some(permit));
        self.mailbox.try_send(make_message(reply))?;
        answer.await.map_err(|_| Error::Stopped)
    }

    /// Sends a message that does not count as a query.
    pub(crate) fn try_send(&self, message: MvccMessage) -> Result<(), Error> {
        Ok(self.mailbox.try_send(message)?)
    }

    /// Sends a message that stops Mvcc.
    pub(crate) fn stop(&self, message: MvccMessage) {
        self.mailbox.send_blocking(message);
    }
}
