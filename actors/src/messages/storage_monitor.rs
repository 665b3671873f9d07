//! The failures that StorageMonitor receives, and the reason for an exit that it sends.

use castd_storage::damage::Damage;
use castd_storage::failure::Failure;
use castd_storage::pinned::{DirLost, DirReplaced};

use crate::framework::{Inbox, Mailbox, MailboxRegistry};

/// WalWriter, Checkpointer and Mvcc each stop at most once.
const STOPS_MAX: usize = 3;

/// An actor has stopped, because it cannot go on without its files.
#[derive(Debug)]
pub(crate) struct ActorStop {
    pub(crate) actor: &'static str,
    pub(crate) failure: Failure,
}

/// Sends failures to StorageMonitor, and never waits. Cheap to clone.
#[derive(Clone, Debug)]
pub struct FailureReporter {
    damages: Mailbox<Damage>,
    stops: Mailbox<ActorStop>,
}

/// The receiving ends of a [`FailureReporter`]. They are separate, so that many failed reads cannot
/// crowd out the stop of an actor.
#[derive(Debug)]
pub struct FailureInboxes {
    pub(crate) damages: Inbox<Damage>,
    pub(crate) stops: Inbox<ActorStop>,
}

impl FailureReporter {
    /// Creates the mailboxes, and registers them in `registry`.
    pub fn new(registry: &MailboxRegistry) -> (Self, FailureInboxes) {
        let (damages, damages_inbox) = registry.mailbox("storage_damages", 1);
        let (stops, stops_inbox) = registry.mailbox("storage_stops", STOPS_MAX);
        (Self { damages, stops }, FailureInboxes { damages: damages_inbox, stops: stops_inbox })
    }

    /// A reporter whose reports go nowhere.
    #[cfg(test)]
    pub(crate) fn unconnected() -> Self {
        Self::new(&MailboxRegistry::default()).0
    }

    /// Reports that a read has found a damaged value. The read has changed nothing.
    pub fn report_damage(&self, damage: Damage) {
        // If the mailbox is full, the waiting report leads to the same decision.
        let _ = self.damages.try_send(damage);
    }

    /// Reports that `actor` has stopped.
    pub fn report_stop(&self, actor: &'static str, failure: Failure) {
        // Fails only if the member has ended.
        let _ = self.stops.try_send(ActorStop { actor, failure });
    }
}

/// Why the member must end, although its actors still work.
#[derive(Debug, thiserror::Error)]
pub enum StorageExit {
    /// A read has found a damaged value.
    #[error(transparent)]
    Damaged(Damage),
    /// A path of the member leads to another directory.
    #[error(transparent)]
    Replaced(DirReplaced),
    /// A directory or a needed file is gone.
    #[error(transparent)]
    Lost(DirLost),
}
