//! Messages that Mvcc receives, and the types that they contain.

use std::sync::Arc;

use castd_storage::auth::Access;
use castd_storage::checkpoint::CheckpointWritten;
use castd_storage::cluster::ClusterState;
use castd_storage::mvcc::{LeaseKeys, OperationKind, OperationName, Record, ScrubProgress, View};
use castd_storage::snapshot::Export;
use castd_storage::{Error, LogIndex, Term};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::Reply;
use crate::apply_loop::Install;
use crate::watch_hub::EventBlock;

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

/// The reply channel of a query, together with the permit that counts the query as pending. The
/// permit is held until Mvcc has handled the query, even if the caller stops waiting earlier.
#[derive(Debug)]
pub struct QueryReply<T> {
    sender: oneshot::Sender<T>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl<T> QueryReply<T> {
    /// Creates the channel for one answer. `permit` is released when the answer is sent.
    pub fn new(permit: Option<OwnedSemaphorePermit>) -> (Self, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, _permit: permit }, receiver)
    }

    /// Sends the answer. Does nothing if the caller has stopped waiting.
    pub fn send(self, value: T) {
        let _ = self.sender.send(value);
    }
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
}

/// The changes of one batch, for the watch hub.
#[derive(Clone, Debug)]
pub struct EventBatch {
    /// The store after the batch.
    pub view: Arc<View>,
    /// The changes. Empty if they are too large to keep in memory. The watch hub then reads them
    /// from `view`.
    pub block: Arc<EventBlock>,
}

impl EventBatch {
    /// Creates a batch from `records`, the changes that led to `view`.
    pub fn new(view: Arc<View>, records: Vec<Record>) -> Self {
        Self { view, block: Arc::new(EventBlock::new(records)) }
    }
}
