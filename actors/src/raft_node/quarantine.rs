//! How a quarantined member takes part in raft. A member is quarantined when its key-value data
//! differs, or may differ, from the data of the majority.
//!
//! The member's raft log is still correct, so it votes and acknowledges entries as usual. It sends
//! no snapshots, and it avoids becoming leader. However, it may be the only member that has all
//! committed entries, and then no other member can be elected. So if no leader appears, it
//! campaigns, and then transfers the leadership to another member. The transfer first replicates
//! the missing entries to that member.

use std::collections::BTreeMap;

use castd_storage::MemberId;
use raft::{RawNode, StateRole};

use super::handover::{Handover, Reason, successors};
use super::log_store::LogStore;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::validation::has_live_leader;

/// Number of election timeouts between attempts to transfer the leadership. An attempt takes up to
/// one election timeout, and raft accepts no proposals during that time.
const TRANSFER_INTERVAL_TIMEOUTS: u64 = 2;

#[derive(Debug)]
pub(super) struct Quarantine {
    /// The last tick at which there was a leader.
    leader_seen_at: Tick,
    /// The earliest tick at which the next leadership transfer may start.
    next_handover_at: Tick,
}

impl Quarantine {
    pub(super) fn new(now: Tick) -> Self {
        Self { leader_seen_at: now, next_handover_at: Tick::START }
    }

    pub(super) fn leaderless_ticks(&self, now: Tick) -> Ticks {
        now - self.leader_seen_at
    }

    /// Records whether there is a leader. If this member leads, tries to transfer the leadership.
    pub(super) fn tick(
        &mut self,
        node: &mut RawNode<LogStore>,
        handover: &mut Handover,
        connected_since: &BTreeMap<MemberId, Tick>,
        now: Tick,
    ) {
        let raft = &node.raft;
        if has_live_leader(raft) {
            self.leader_seen_at = now;
        }
        if raft.state != StateRole::Leader {
            self.next_handover_at = Tick::START;
            return;
        }
        if now < self.next_handover_at {
            return;
        }
        let candidates = successors(raft, connected_since);
        if handover.begin(node, Reason::Quarantined, &candidates) {
            self.next_handover_at = now + TRANSFER_INTERVAL_TIMEOUTS * node.raft.timeout_ticks();
        }
    }
}
