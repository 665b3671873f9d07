//! Times this member's store. With `--wal-dir`, the store's disk can hang while the log's disk
//! works. The member then takes entries until its backlog is full. If it leads, all writes stop.

use raft::Raft;

use super::pace::Pace;
use crate::MemberId;
use crate::raft_node::log_store::LogStore;
use crate::raft_node::settings::RaftSettings;
use crate::raft_node::tick::Ticks;
use crate::raft_node::typed::TypedRaft;

#[derive(Debug)]
pub(super) struct OwnStore {
    request_timeout: Ticks,
    handover_interval: Ticks,
    applies: Pace,
    /// Whether this member has a full backlog, and has applied nothing for a request timeout.
    is_stalled: bool,
    /// The time until the store may cause another transfer of the leadership.
    handover_pause: Ticks,
    is_handing_over: bool,
    /// How long the last vote request still counts.
    candidate_time: Ticks,
}

impl OwnStore {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            request_timeout: settings.request_timeout_ticks,
            handover_interval: settings.store_handover_ticks,
            applies: Pace::default(),
            is_stalled: false,
            handover_pause: Ticks::ZERO,
            is_handing_over: false,
            candidate_time: Ticks::ZERO,
        }
    }

    pub(super) fn tick(&mut self, raft: &Raft<LogStore>, is_backlog_full: bool) {
        // Entries that wait for the log's disk say nothing about the store.
        let applicable = raft.committed_index().min(raft.persisted_index());
        self.applies.tick(raft.applied_index(), applicable);
        let is_stalled = is_backlog_full && self.applies.waiting() >= self.request_timeout;
        if is_stalled && !self.is_stalled {
            tracing::warn!("the store is stalled: it applies nothing, and holds back proposals");
        }
        self.is_stalled = is_stalled;
        self.candidate_time = self.candidate_time.saturating_sub(Ticks::ONE);

        self.handover_pause = self.handover_pause.saturating_sub(Ticks::ONE);
        let has_successor = ![MemberId::NONE, raft.own_id()].contains(&raft.leader());
        if has_successor && std::mem::take(&mut self.is_handing_over) {
            self.handover_pause = self.handover_interval;
        } else if self.handover_pause == Ticks::ZERO && raft.leader() == raft.own_id() {
            self.is_handing_over = false;
        }
    }

    /// Notes a vote request of a member that does not hear this member's leader.
    pub(super) fn record_candidate(&mut self) {
        self.candidate_time = self.request_timeout;
    }

    /// Whether the store is stalled while another voter runs without a leader. Beside dead voters,
    /// a new leader could not commit its first entry, and so reads and renewals would stop too.
    pub(super) fn wants_other_leader(&self) -> bool {
        self.is_stalled && self.candidate_time > Ticks::ZERO
    }

    pub(super) fn wants_handover(&self) -> bool {
        self.is_stalled && self.handover_pause == Ticks::ZERO
    }

    /// A transfer that has not succeeded within a request timeout may be repeated.
    pub(super) fn begin_handover(&mut self) {
        self.is_handing_over = true;
        self.handover_pause = self.request_timeout;
    }
}
