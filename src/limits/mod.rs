//! Enforces the rules of `castctl limit`. Each member counts for itself.
//!
//! Owns: the rates and the open watchers of each rule. Receives: the rules from the key
//! `castd/limits`, and the demand of each call from the services. Never: makes a call wait, or ends a
//! watcher or a lease.

mod demand;
mod rate;
mod rules_reader;
mod table;
#[cfg(test)]
mod tests;
mod watchers;

pub(crate) use demand::Demand;
pub(crate) use rules_reader::RulesReader;
pub(crate) use table::Identity;
pub(crate) use watchers::StreamWatchers;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Instant;

use castd_storage::Error;
use parking_lot::{Mutex, RwLock};

use table::Table;
use watchers::OpenWatchers;

/// The limits of a member. The default has no rules.
#[derive(Debug, Default)]
pub struct Limits {
    /// Spares calls the lock of `table` while there are no rules.
    has_rules: AtomicBool,
    table: RwLock<Arc<Table>>,
    watchers: Mutex<OpenWatchers>,
    revision: AtomicI64,
}

impl Limits {
    pub(crate) fn has_rules(&self) -> bool {
        self.has_rules.load(Relaxed)
    }

    /// The mod revision of the rules that are in force; 0 without rules.
    pub(crate) fn revision(&self) -> i64 {
        self.revision.load(Relaxed)
    }

    /// Counts a call against all rules for its client. A refused call counts against none, so that its
    /// retries take nothing from other clients.
    ///
    /// # Errors
    /// `TooManyRequests` if a rule refuses the call.
    pub(crate) fn admit(&self, client: &Identity, demand: Demand) -> Result<(), Error> {
        self.table.read().admit(client, demand, Instant::now())
    }

    fn install(&self, table: Table) {
        let table = Arc::new(table);
        self.watchers.lock().recount(Arc::clone(&table));
        self.has_rules.store(!table.rules.is_empty(), Relaxed);
        *self.table.write() = table;
    }
}
