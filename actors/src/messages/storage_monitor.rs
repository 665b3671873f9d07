//! The message to StorageMonitor: a read has found a damaged value.
//!
//! Mvcc, WatchHub, Compactor, ClusterMonitor, PeerTransport and the services send it. The mailbox
//! holds one report. Further reports are dropped, because they would lead to the same decision.

use castd_storage::damage::Damage;

use crate::framework::{Inbox, Mailbox, MailboxRegistry};

/// Sends damage to StorageMonitor, and never waits. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DamageReporter(Mailbox<Damage>);

impl DamageReporter {
    /// Creates the mailbox, and registers it in `registry`.
    pub fn new(registry: &MailboxRegistry) -> (Self, Inbox<Damage>) {
        let (mailbox, inbox) = registry.mailbox("storage_damages", 1);
        (Self(mailbox), inbox)
    }

    /// A reporter whose reports go nowhere.
    #[cfg(test)]
    pub(crate) fn unconnected() -> Self {
        Self::new(&MailboxRegistry::default()).0
    }

    /// Reports that a read has found a damaged value. The read has changed nothing.
    pub fn report(&self, damage: Damage) {
        let _ = self.0.try_send(damage);
    }
}
