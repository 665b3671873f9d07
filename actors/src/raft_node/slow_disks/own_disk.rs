//! Times the appends that WalWriter has received and not finished.

use std::collections::VecDeque;

use crate::messages::raft_node::APPEND_WINDOW;
use crate::raft_node::settings::RaftSettings;
use crate::raft_node::tick::Ticks;

/// An append is slow once it has seen this many ticks. Even a fast append can see one tick.
const SLOW_AGE: Ticks = Ticks::new(2);

#[derive(Clone, Copy, Debug)]
struct PendingAppend {
    ready_number: u64,
    age: Ticks,
}

#[derive(Debug)]
pub(crate) struct OwnDisk {
    election_timeout: Ticks,
    request_timeout: Ticks,
    /// Oldest first.
    pending: VecDeque<PendingAppend>,
    silence: Ticks,
}

impl OwnDisk {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            election_timeout: settings.election_ticks,
            request_timeout: settings.request_timeout_ticks,
            pending: VecDeque::new(),
            silence: Ticks::ZERO,
        }
    }

    /// Records that the append of a raft `Ready` was sent to WalWriter.
    pub(crate) fn begin_append(&mut self, ready_number: u64) {
        let previous = self.pending.back().map(|append| append.ready_number);
        assert!(previous < Some(ready_number), "appends reach the disk in order");
        assert!(self.pending.len() < APPEND_WINDOW, "a finished append is still timed");
        self.pending.push_back(PendingAppend { ready_number, age: Ticks::ZERO });
    }

    /// Records that WalWriter has finished all appends up to `ready_number`.
    pub(crate) fn finish_appends(&mut self, ready_number: u64) {
        if self.is_stalled() {
            tracing::info!("the disk answers again");
        }
        self.silence = Ticks::ZERO;
        self.pending.retain(|append| append.ready_number > ready_number);
    }

    pub(super) fn tick(&mut self) {
        if self.is_idle() {
            assert_eq!(self.silence, Ticks::ZERO, "an idle disk is not stalled");
            return;
        }
        for append in &mut self.pending {
            append.age += Ticks::ONE;
        }
        self.silence += Ticks::ONE;
        let ticks = self.silence.get();
        if self.silence == self.election_timeout {
            tracing::warn!(ticks, "the disk has not stored an append for a whole election timeout");
        } else if self.silence == self.request_timeout {
            tracing::warn!(ticks, "the disk is stalled: this member fails its health checks");
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// How long appends have waited without any of them finishing.
    pub(super) fn silence(&self) -> Ticks {
        self.silence
    }

    /// Whether an append has waited for more than a heartbeat interval, on a disk that is not
    /// stalled.
    pub(super) fn is_slow(&self) -> bool {
        !self.is_stalled() && self.pending.front().is_some_and(|oldest| oldest.age >= SLOW_AGE)
    }

    /// Whether appends wait, and none has finished for a request timeout.
    pub(crate) fn is_stalled(&self) -> bool {
        self.silence >= self.request_timeout
    }
}
