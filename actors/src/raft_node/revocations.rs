//! The lease revocations that a leader has appended to its log, and has not applied yet.
//!
//! A follower with a faster disk can apply such a revocation, and acknowledge it to its client,
//! before the leader applies it. So a keep-alive for one of these leases must wait for the log.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use castd_storage::LogIndex;
use castd_storage::log_entry::revoked_lease;
use raft::eraftpb::Entry;

/// The unapplied revocations in the log of this member, while it is the leader.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    /// The log index and the lease id of each revocation, in log order.
    unapplied: VecDeque<(LogIndex, i64)>,
    /// The lease ids in `unapplied`; `None` if they have changed since the last [`Self::leases`].
    leases: Option<Arc<BTreeSet<i64>>>,
}

impl Revocations {
    /// Records the revocations among `entries`, which the leader appends after `last_index`.
    pub(super) fn record(&mut self, entries: &[Entry], last_index: LogIndex) {
        for (entry, offset) in entries.iter().zip(1..) {
            if let Some(lease) = revoked_lease(entry) {
                self.unapplied.push_back((last_index + offset, lease));
                self.leases = None;
            }
        }
    }

    /// Forgets the revocations up to `index`.
    pub(super) fn forget_up_to(&mut self, index: LogIndex) {
        while self.unapplied.pop_front_if(|(logged, _)| *logged <= index).is_some() {
            self.leases = None;
        }
    }

    /// The ids of the leases that have an unapplied revocation.
    pub(super) fn leases(&mut self) -> Arc<BTreeSet<i64>> {
        let ids = self.unapplied.iter().map(|(_, lease)| *lease);
        Arc::clone(self.leases.get_or_insert_with(|| Arc::new(ids.collect())))
    }
}
