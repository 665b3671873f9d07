//! Reads the plain numbers in raft-rs's state as castd's types.

use raft::Raft;

use super::log_store::LogStore;
use super::tick::Ticks;

/// Typed getters for the state of raft-rs.
pub(super) trait TypedRaft {
    /// The configured election timeout, without its random part.
    fn timeout_ticks(&self) -> Ticks;
    /// The election timer. On a follower, it is the time since the leader's last message.
    fn elapsed_ticks(&self) -> Ticks;
}

impl TypedRaft for Raft<LogStore> {
    fn timeout_ticks(&self) -> Ticks {
        Ticks::from_raft(self.election_timeout())
    }

    fn elapsed_ticks(&self) -> Ticks {
        Ticks::from_raft(self.election_elapsed)
    }
}
