//! Records the client to which this member has granted each lease. The data is used only for
//! diagnostic reports, and is not replicated.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of clients whose leases are counted. The limit keeps the diagnostic report quick
/// to build.
const CLIENTS_MAX: usize = 10_000;

/// Tracks which client holds each lease, and how many leases each client holds. The maps are
/// B-trees, because resizing a hash table would block the thread that LeaseManager shares with
/// RaftNode.
#[derive(Debug, Default)]
pub(super) struct Holders {
    by_lease: BTreeMap<i64, Arc<str>>,
    counts: BTreeMap<Arc<str>, u64>,
}

impl Holders {
    /// Records that `client` holds the lease `id`. A new client is ignored if [`CLIENTS_MAX`]
    /// clients are tracked already.
    pub(super) fn insert(&mut self, id: i64, client: Arc<str>) {
        self.remove(id);
        let client = match self.counts.get_key_value(&client) {
            // All leases of a client share one allocation of the client's name.
            Some((known, _)) => Arc::clone(known),
            None if self.counts.len() >= CLIENTS_MAX => return,
            None => client,
        };
        *self.counts.entry(Arc::clone(&client)).or_default() += 1;
        self.by_lease.insert(id, client);
    }

    /// Forgets the lease `id`. Also forgets its client, if the client holds no other lease.
    pub(super) fn remove(&mut self, id: i64) {
        let Some(client) = self.by_lease.remove(&id) else { return };
        match self.counts.get_mut(&client) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.counts.remove(&client);
            }
        }
    }

    pub(super) fn counts(&self) -> Vec<(Arc<str>, u64)> {
        self.counts.iter().map(|(client, count)| (Arc::clone(client), *count)).collect()
    }
}
