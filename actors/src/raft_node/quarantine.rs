//! The part in raft of a member whose data differs from that of a majority, or may do so.
//!
//! Its log is still right, so it votes and acknowledges entries. It avoids leading, and sends no snapshot.
//! But it may be the only member with all committed entries. So it campaigns when no other member is
//! elected, and then transfers the leadership, which replicates its log first.

use std::collections::BTreeMap;

use raft::{RawNode, StateRole};

use super::elections::successors;
use super::log_store::LogStore;

/// Election timeouts between attempts to transfer the leadership. Raft drops proposals in the first one.
const HANDOVER_TIMEOUTS: u64 = 2;

#[derive(Debug)]
pub(super) struct Quarantine {
    /// The last tick at which there was a leader.
    led_at: u64,
    /// Transfers that this leader has begun, and the tick of the next one.
    handovers: usize,
    next_handover_at: u64,
}

impl Quarantine {
    pub(super) fn new(now: u64) -> Self {
        Self { led_at: now, handovers: 0, next_handover_at: 0 }
    }

    pub(super) fn leaderless_ticks(&self, now: u64) -> u64 {
        now - self.led_at
    }

    /// Notes whether there is a leader, and transfers the leadership of this member.
    pub(super) fn tick(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<u64, u64>,
        now: u64,
    ) {
        let raft = &node.raft;
        let election_ticks = raft.election_timeout();
        if raft.leader_id != raft::INVALID_ID && raft.election_elapsed < election_ticks {
            self.led_at = now;
        }
        if raft.state != StateRole::Leader {
            self.handovers = 0;
            self.next_handover_at = 0;
            return;
        }
        if now < self.next_handover_at {
            return;
        }
        // In turn, because the best successor may be quarantined too.
        let successors = successors(raft, connected_since);
        if let Some(to) = successors.get(self.handovers % successors.len().max(1)) {
            tracing::warn!(
                to = format!("{to:x}"),
                "data differs from other members: transferring the leadership"
            );
            node.transfer_leader(*to);
            self.handovers += 1;
            self.next_handover_at = now + HANDOVER_TIMEOUTS * election_ticks as u64;
        }
    }
}
