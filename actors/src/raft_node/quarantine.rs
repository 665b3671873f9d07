//! How a quarantined member takes part in raft. Its data differs, or may differ, from the data of
//! the majority.
//!
//! The member's log is still correct, so it votes and acknowledges entries. It avoids leading, and
//! sends no snapshot. But it may be the only member with all committed entries. So it campaigns if
//! no other member is elected, and then transfers the leadership. The transfer first replicates its
//! log to the successor.

use std::collections::BTreeMap;

use raft::{RawNode, StateRole};

use super::elections::successors;
use super::log_store::LogStore;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::validation::has_live_leader;
use crate::MemberId;

/// Number of election timeouts between attempts to transfer the leadership. raft drops proposals
/// during the first timeout of each attempt.
const HANDOVER_TIMEOUTS: u64 = 2;

#[derive(Debug)]
pub(super) struct Quarantine {
    /// The last tick at which there was a leader.
    led_at: Tick,
    /// Number of transfers that this leader has begun.
    handovers: usize,
    /// The earliest tick of the next transfer.
    next_handover_at: Tick,
}

impl Quarantine {
    pub(super) fn new(now: Tick) -> Self {
        Self { led_at: now, handovers: 0, next_handover_at: Tick::START }
    }

    pub(super) fn leaderless_ticks(&self, now: Tick) -> Ticks {
        now - self.led_at
    }

    /// Records whether there is a leader. If this member leads, tries to transfer the leadership.
    pub(super) fn tick(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
        now: Tick,
    ) {
        let raft = &node.raft;
        if has_live_leader(raft) {
            self.led_at = now;
        }
        if raft.state != StateRole::Leader {
            self.handovers = 0;
            self.next_handover_at = Tick::START;
            return;
        }
        if now < self.next_handover_at {
            return;
        }
        // Each attempt tries the next successor, because the best successor may be quarantined too.
        let successors = successors(raft, connected_since);
        if let Some(to) = successors.get(self.handovers % successors.len().max(1)) {
            tracing::warn!(
                to = %to,
                "data differs from other members: transferring the leadership"
            );
            node.transfer_leader(to.get());
            self.handovers += 1;
            self.next_handover_at = now + HANDOVER_TIMEOUTS * node.raft.timeout_ticks();
        }
    }
}
