//! The one way in which actors end their member.
//!
//! An actor sends an [`Exit`], and the member's main task receives it. Only a panic
//! [ends the process directly](crate::framework::fail_stop). If the channel is full, the exit is
//! dropped, because the member is ending already.
//!
//! | exit | sent by |
//! |---|---|
//! | `Failed` | WalWriter, Checkpointer, Mvcc, RaftNode or ApplyLoop, which then stops |
//! | `Damaged`, `Replaced`, `Lost` | StorageMonitor |
//! | `Inconsistent` | ClusterMonitor |
//! | `Removed` | ApplyLoop when it applies the removal, and PeerTransport when a peer reports it |

use castd_storage::MemberId;
use castd_storage::damage::Damage;
use castd_storage::failure::Failure;
use castd_storage::pinned::{DirLost, DirReplaced};
use tokio::sync::mpsc;

/// More than one exit for each sender.
const EXITS_MAX: usize = 16;

/// Why the member must end.
#[derive(Debug)]
pub enum Exit {
    /// An actor has stopped, because its state may no longer agree with the log.
    Failed {
        /// The actor's name.
        actor: &'static str,
        /// The cause.
        failure: Failure,
    },
    /// A read has found a damaged value.
    Damaged(Damage),
    /// A path of the member leads to another directory.
    Replaced(DirReplaced),
    /// A directory or a needed file is gone.
    Lost(DirLost),
    /// The initial corruption check has failed. This may happen after the first clients, because the
    /// check goes on until a majority of the voters agree.
    Inconsistent(Inconsistency),
    /// The member was removed from its cluster. The view may not show that yet.
    Removed,
}

/// A majority of the voters agree on data that differs from this member's data. The text is etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{member_id} found data inconsistency with peers")]
pub struct Inconsistency {
    /// This member's id.
    pub member_id: MemberId,
}

/// Sends an [`Exit`], and never waits. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ExitSender(mpsc::Sender<Exit>);

/// The only receiver of a member's exits.
#[derive(Debug)]
pub struct ExitReceiver(mpsc::Receiver<Exit>);

impl ExitSender {
    /// Creates the channel of one member.
    pub fn new() -> (Self, ExitReceiver) {
        let (sender, receiver) = mpsc::channel(EXITS_MAX);
        (Self(sender), ExitReceiver(receiver))
    }

    /// Asks for the end of the member.
    pub fn send(&self, exit: Exit) {
        // Fails only if the member is ending already.
        let _ = self.0.try_send(exit);
    }

    /// Sends [`Exit::Failed`].
    pub fn fail(&self, actor: &'static str, failure: impl Into<Failure>) {
        self.send(Exit::Failed { actor, failure: failure.into() });
    }
}

impl ExitReceiver {
    /// Waits for the next exit. Waits for ever once all actors have stopped.
    pub async fn next(&mut self) -> Exit {
        match self.0.recv().await {
            Some(exit) => exit,
            None => std::future::pending().await,
        }
    }

    /// Takes the next exit, if one was sent.
    pub fn try_next(&mut self) -> Option<Exit> {
        self.0.try_recv().ok()
    }
}
