//! Times this member's store. With `--wal-dir`, the store's disk can hang while the log's disk
//! works. The member then takes entries until its backlog is full. If it leads, all writes stop.

use castd_storage::{LogIndex, MemberId};
use raft::Raft;

use super::pace::Pace;
use crate::raft_node::log_store::LogStore;
use crate::raft_node::settings::RaftSettings;
use crate::raft_node::tick::Ticks;
use crate::raft_node::typed::TypedRaft;

/// What RaftCore knows about the store in one tick.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreLoad {
    pub(crate) is_installing_snapshot: bool,
    /// Whether this member leads, and has no room for proposals.
    pub(crate) is_backlog_full: bool,
}

#[derive(Debug)]
pub(super) struct OwnStore {
    election_timeout: Ticks,
    request_timeout: Ticks,
    handover_interval: Ticks,
    applies: Pace,
    /// The last entry that waited during a stall. `None` once that entry is applied.
    stall_end: Option<LogIndex>,
    /// How long this leader has had a full backlog without applying an entry.
    held_back: Ticks,
    /// The time until the store may cause another transfer of the leadership.
    handover_pause: Ticks,
    is_handing_over: bool,
}

impl OwnStore {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            election_timeout: settings.election_ticks,
            request_timeout: settings.request_timeout_ticks,
            handover_interval: settings.store_handover_ticks,
            applies: Pace::default(),
            stall_end: None,
            held_back: Ticks::ZERO,
            handover_pause: Ticks::ZERO,
            is_handing_over: false,
        }
    }

    pub(super) fn tick(&mut self, raft: &Raft<LogStore>, load: StoreLoad) {
        // A snapshot may take long on a working disk. Entries that wait for the log's disk say
        // nothing about the store either.
        let applicable = if load.is_installing_snapshot {
            LogIndex::ZERO
        } else {
            raft.committed_index().min(raft.persisted_index())
        };
        self.applies.tick(raft.applied_index(), applicable);
        if self.applies.waiting() >= self.election_timeout {
            self.stall_end = Some(applicable);
        }
        self.stall_end.take_if(|end| *end <= raft.applied_index());
        self.held_back = if load.is_backlog_full {
            self.applies.waiting().min(self.held_back + Ticks::ONE)
        } else {
            Ticks::ZERO
        };
        if self.held_back == self.request_timeout {
            tracing::warn!("the store is stalled: it applies nothing, and holds back proposals");
        }

        self.handover_pause = self.handover_pause.saturating_sub(Ticks::ONE);
        let has_successor = ![MemberId::NONE, raft.own_id()].contains(&raft.leader());
        if has_successor && std::mem::take(&mut self.is_handing_over) {
            self.handover_pause = self.handover_interval;
        } else if self.handover_pause == Ticks::ZERO && raft.leader() == raft.own_id() {
            self.is_handing_over = false;
        }
    }

    /// A stall begins when entries wait, and none is applied for an election timeout. That is much
    /// shorter than a leader's wait, so the leader knows of a stall that began together with its own.
    ///
    /// The stall ends when all those entries are applied. A single batch proves nothing, because
    /// Mvcc applies one after each pause, even if its disk hangs.
    pub(super) fn is_stalled(&self) -> bool {
        self.stall_end.is_some()
    }

    pub(super) fn wants_handover(&self) -> bool {
        self.held_back >= self.request_timeout && self.handover_pause == Ticks::ZERO
    }

    /// A transfer that has not succeeded within a request timeout may be repeated.
    pub(super) fn begin_handover(&mut self) {
        self.is_handing_over = true;
        self.handover_pause = self.request_timeout;
    }
}
