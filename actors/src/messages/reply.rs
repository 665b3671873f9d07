//! The reply channels of proposals and of queries.
//!
//! A [`Reply`] travels with its proposal through RaftNode and ApplyLoop to Mvcc, which answers it.
//! RaftNode answers a proposal that fails before its commit.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use castd_storage::Error;
use castd_storage::mvcc::Applied;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::audit_log::Origin;
use crate::framework::{Mailbox, Permit};

/// The reply channel for an operation's outcome. It also holds the request's [`Permit`], so that
/// the request counts against the memory limit until it is answered.
pub struct Reply {
    sender: oneshot::Sender<Result<Applied, Error>>,
    batcher: Option<ReplySender>,
    committed: Option<CommitNotice>,
    withdrawal: Option<Withdrawal>,
    pub(crate) origin: Option<Arc<Origin>>,
    _permit: Option<Permit>,
}

/// A channel that sends a caller the time at which its proposal was committed. The caller can then
/// separate the time spent in raft from the time spent in Mvcc.
pub type CommitNotice = oneshot::Sender<Instant>;

/// A flag that a caller sets to cancel its proposals. It affects only proposals that no leader has
/// received yet. Clones share the same flag.
#[derive(Clone, Debug, Default)]
pub struct Withdrawal {
    is_withdrawn: Arc<AtomicBool>,
}

impl Withdrawal {
    /// Sets the flag. The caller's proposals then fail with [`Error::NoLeader`], unless a leader
    /// has already received them. This also applies to proposals that the caller makes later.
    pub fn withdraw(&self) {
        self.is_withdrawn.store(true, Relaxed);
    }
}

impl Reply {
    /// Creates the reply channel for one operation. If `batcher` is given, Mvcc first applies a
    /// whole batch of operations, and then sends all replies for that network thread in one
    /// message.
    pub fn new(
        permit: Option<Permit>,
        batcher: Option<ReplySender>,
    ) -> (Self, oneshot::Receiver<Result<Applied, Error>>) {
        let (sender, receiver) = oneshot::channel();
        (
            Self {
                sender,
                batcher,
                committed: None,
                withdrawal: None,
                origin: None,
                _permit: permit,
            },
            receiver,
        )
    }

    /// Sets the channel that is notified when the proposal is committed.
    #[must_use]
    pub fn with_commit_notice(self, committed: Option<CommitNotice>) -> Self {
        Self { committed, ..self }
    }

    /// Sets the flag with which the caller can withdraw the proposal.
    #[must_use]
    pub fn with_withdrawal(self, withdrawal: Option<Withdrawal>) -> Self {
        Self { withdrawal, ..self }
    }

    /// Whether the caller has withdrawn the proposal.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.withdrawal.as_ref().is_some_and(|withdrawal| withdrawal.is_withdrawn.load(Relaxed))
    }

    /// Reports that the proposal is committed.
    pub(crate) fn notify_committed(&mut self, now: Instant) {
        if let Some(committed) = self.committed.take() {
            // The client may be gone.
            let _ = committed.send(now);
        }
    }

    /// Whether the caller still waits for the outcome.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.sender.is_closed()
    }

    /// Sends the outcome. Does nothing if the caller has stopped waiting.
    pub fn send(self, outcome: Result<Applied, Error>) {
        let _ = self.sender.send(outcome);
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

/// Sends replies to one network thread in batches, so that the thread is woken only once for many
/// replies.
#[derive(Clone, Debug)]
pub struct ReplySender {
    mailbox: Mailbox<Vec<Delivery>>,
}

impl ReplySender {
    /// Creates a sender. A task on the network thread must read `mailbox`, and call
    /// [`Delivery::deliver`] on each item.
    pub fn new(mailbox: Mailbox<Vec<Delivery>>) -> Self {
        Self { mailbox }
    }
}

/// A reply and its outcome, on the way to the caller's thread.
#[derive(Debug)]
pub struct Delivery {
    reply: Reply,
    outcome: Result<Applied, Error>,
}

impl Delivery {
    /// Sends the outcome to the caller.
    pub fn deliver(self) {
        self.reply.send(self.outcome);
    }
}

/// The replies to one batch of operations, grouped by the thread that receives them.
#[derive(Debug, Default)]
pub(crate) struct ReplyBatch {
    /// The replies without a [`ReplySender`], which are sent one by one.
    direct: Vec<Delivery>,
    /// For each network thread, its sender and its replies.
    batched: Vec<(ReplySender, Vec<Delivery>)>,
}

impl ReplyBatch {
    /// Adds a reply to the group of its network thread, or to `direct` if it has no
    /// [`ReplySender`].
    pub(crate) fn add(&mut self, mut reply: Reply, outcome: Result<Applied, Error>) {
        let Some(batcher) = reply.batcher.take() else {
            self.direct.push(Delivery { reply, outcome });
            return;
        };
        let delivery = Delivery { reply, outcome };
        let group =
            self.batched.iter_mut().find(|(sender, _)| sender.mailbox.is_same(&batcher.mailbox));
        match group {
            Some((_, deliveries)) => deliveries.push(delivery),
            None => self.batched.push((batcher, vec![delivery])),
        }
    }

    pub(crate) fn send(self) {
        for delivery in self.direct {
            delivery.deliver();
        }
        for (batcher, deliveries) in self.batched {
            batcher.mailbox.send_blocking(deliveries);
        }
    }
}

/// The reply channel of a query, together with the permit that counts the query as pending. The
/// permit is held until the actor has handled the query, even if the caller stops waiting earlier.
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
