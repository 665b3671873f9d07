//! Getters that return the plain integers in raft-rs's state as castd's types, such as [`MemberId`]
//! and [`LogIndex`].

use castd_storage::{LogIndex, MemberId, Term};
use raft::{Progress, Raft};

use super::log_store::LogStore;
use super::tick::Ticks;

/// Typed getters for the state of raft-rs.
pub(super) trait TypedRaft {
    /// This member's id.
    fn own_id(&self) -> MemberId;
    /// The leader's id, or [`MemberId::NONE`].
    fn leader(&self) -> MemberId;
    fn current_term(&self) -> Term;
    /// The replication progress of a member. `None` if the member is not in the configuration.
    fn progress(&self, id: MemberId) -> Option<&Progress>;
    /// The index of the last entry, durable or not.
    fn last_index(&self) -> LogIndex;
    /// The last index that is durable on this member.
    fn persisted_index(&self) -> LogIndex;
    fn committed_index(&self) -> LogIndex;
    /// The last index that was reported to raft as applied.
    fn applied_index(&self) -> LogIndex;
    /// The configured election timeout, without its random part.
    fn timeout_ticks(&self) -> Ticks;
    /// The election timer. On a follower, it is the time since the leader's last message.
    fn elapsed_ticks(&self) -> Ticks;
}

impl TypedRaft for Raft<LogStore> {
    fn own_id(&self) -> MemberId {
        MemberId::new(self.id)
    }

    fn leader(&self) -> MemberId {
        MemberId::new(self.leader_id)
    }

    fn current_term(&self) -> Term {
        Term::new(self.term)
    }

    fn progress(&self, id: MemberId) -> Option<&Progress> {
        self.prs().get(id.get())
    }

    fn last_index(&self) -> LogIndex {
        LogIndex::new(self.raft_log.last_index())
    }

    fn persisted_index(&self) -> LogIndex {
        LogIndex::new(self.raft_log.persisted)
    }

    fn committed_index(&self) -> LogIndex {
        LogIndex::new(self.raft_log.committed)
    }

    fn applied_index(&self) -> LogIndex {
        LogIndex::new(self.raft_log.applied)
    }

    fn timeout_ticks(&self) -> Ticks {
        Ticks::from_raft(self.election_timeout())
    }

    fn elapsed_ticks(&self) -> Ticks {
        Ticks::from_raft(self.election_elapsed)
    }
}
