//! Which client has asked this member for each lease. Only for reports, and not replicated.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The leases of further clients are not counted, so that a report is quick.
const CLIENTS_MAX: usize = 10_000;

/// Trees, because a hash table that grows would pause the thread of RaftNode.
#[derive(Debug, Default)]
pub(super) struct Holders {
    by_lease: BTreeMap<i64, Arc<str>>,
    counts: BTreeMap<Arc<str>, u64>,
}

impl Holders {
    pub(super) fn insert(&mut self, id: i64, client: Arc<str>) {
        self.remove(id);
        let client = match self.counts.get_key_value(&client) {
            // All leases of a client share its name.
            Some((known, _)) => Arc::clone(known),
            None if self.counts.len() >= CLIENTS_MAX => return,
            None => client,
        };
        *self.counts.entry(Arc::clone(&client)).or_default() += 1;
        self.by_lease.insert(id, client);
    }

    pub(super) fn remove(&mut self, id: i64) {
        let Some(client) = self.by_lease.remove(&id) else { return };
        match self.counts.get_mut(&client) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.counts.remove(&client)),
        }
    }

    pub(super) fn counts(&self) -> Vec<(Arc<str>, u64)> {
        self.counts.iter().map(|(client, count)| (Arc::clone(client), *count)).collect()
    }
}
