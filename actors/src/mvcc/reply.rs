//! Replies to the callers that proposed an operation.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use tokio::sync::oneshot;

use super::Applied;
use crate::framework::{Error, Mailbox, Permit};

/// The reply channel for an operation's outcome, with the permit that admitted the request.
pub struct Reply {
    sender: oneshot::Sender<Result<Applied, Error>>,
    batcher: Option<ReplySender>,
    committed: Option<CommitNotice>,
    withdrawal: Option<Withdrawal>,
    _permit: Option<Permit>,
}

/// Tells a caller when its proposal was committed, so that the caller can separate the time spent
/// in raft from the time spent in Mvcc.
pub type CommitNotice = oneshot::Sender<Instant>;

/// Lets a caller withdraw its proposals, unless a leader has received them already. Clones share
/// their state.
#[derive(Clone, Debug, Default)]
pub struct Withdrawal(Arc<AtomicBool>);

impl Withdrawal {
    /// Makes the proposals that no leader has received, and all later proposals of the caller, fail
    /// with [`Error::NoLeader`].
    pub fn withdraw(&self) {
        self.0.store(true, Relaxed);
    }
}

impl Reply {
    /// Creates the channel for one outcome. Outcomes of a whole batch go through `batcher`, if
    /// there is one.
    pub fn new(
        permit: Option<Permit>,
        batcher: Option<ReplySender>,
    ) -> (Self, oneshot::Receiver<Result<Applied, Error>>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, batcher, committed: None, withdrawal: None, _permit: permit }, receiver)
    }

    /// The same reply, which also reports the commit.
    #[must_use]
    pub fn with_commit_notice(self, committed: Option<CommitNotice>) -> Self {
        Self { committed, ..self }
    }

    /// The same reply, for a proposal that its caller can withdraw.
    #[must_use]
    pub fn with_withdrawal(self, withdrawal: Option<Withdrawal>) -> Self {
        Self { withdrawal, ..self }
    }

    /// Whether the caller has withdrawn the proposal.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.withdrawal.as_ref().is_some_and(|withdrawal| withdrawal.0.load(Relaxed))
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

    /// Sends the outcome. The client may be gone; ignore the error.
    pub fn send(self, outcome: Result<Applied, Error>) {
        let _ = self.sender.send(outcome);
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

/// Sends replies to one network thread in batches: one wake-up of the thread for many replies.
#[derive(Clone, Debug)]
pub struct ReplySender(Mailbox<Vec<Delivery>>);

impl ReplySender {
    /// Creates a sender. A task on the network thread must receive from `mailbox`.
    pub fn new(mailbox: Mailbox<Vec<Delivery>>) -> Self {
        Self(mailbox)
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

/// The replies of one batch of operations, by receiving thread.
#[derive(Debug, Default)]
pub(super) struct ReplyBatch {
    direct: Vec<Delivery>,
    /// One element for each network thread.
    batched: Vec<(ReplySender, Vec<Delivery>)>,
}

impl ReplyBatch {
    pub(super) fn add(&mut self, mut reply: Reply, outcome: Result<Applied, Error>) {
        let Some(batcher) = reply.batcher.take() else {
            self.direct.push(Delivery { reply, outcome });
            return;
        };
        let delivery = Delivery { reply, outcome };
        match self.batched.iter_mut().find(|(known, _)| known.0.is_same(&batcher.0)) {
            Some((_, deliveries)) => deliveries.push(delivery),
            None => self.batched.push((batcher, vec![delivery])),
        }
    }

    pub(super) fn send(self) {
        for delivery in self.direct {
            delivery.deliver();
        }
        for (batcher, deliveries) in self.batched {
            batcher.0.send_blocking(deliveries);
        }
    }
}
