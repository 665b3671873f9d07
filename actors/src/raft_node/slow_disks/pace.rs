//! Measures how long a log index takes to advance. For the last durable index of a member, this is
//! the time of one sync.

use castd_storage::LogIndex;

use crate::raft_node::tick::Ticks;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    index: LogIndex,
    waiting: Ticks,
    last: Ticks,
}

impl Pace {
    /// Call it once per tick. Time counts only while `index` is below `target`.
    pub(super) fn tick(&mut self, index: LogIndex, target: LogIndex) {
        if index != self.index {
            self.index = index;
            self.last = std::mem::take(&mut self.waiting);
        } else if index < target {
            self.waiting += Ticks::ONE;
        } else {
            self.waiting = Ticks::ZERO;
        }
    }

    /// How long the index has been below its target without advancing.
    pub(super) fn waiting(self) -> Ticks {
        self.waiting
    }

    /// How long the last advance took.
    pub(super) fn last(self) -> Ticks {
        self.last
    }

    /// The time of an advance, judged by the last advance and by the current wait.
    pub(super) fn time(self) -> Ticks {
        self.last.max(self.waiting)
    }
}
