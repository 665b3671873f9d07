//! The stages of a call, and the time that it spends in each.

use std::time::{Duration, Instant};

/// A phase in the handling of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The member receives the request, checks it, and identifies the caller.
    Admission,
    /// The proposal waits until there is a leader and a majority has written the proposal to disk.
    Raft,
    /// The committed entry waits for the `Mvcc` actor, which then applies it to the store.
    Apply,
    /// The leader confirms its commit index, and this member applies the entries up to that index.
    ReadIndex,
    /// The member reads from the store. This includes any wait for a free read thread.
    Read,
    /// Other work of the handler, such as verifying a password or waiting for a lock.
    Handler,
    /// The response is passed to the connection. A large response is read from the store during
    /// this stage, at the pace of the client.
    Send,
}

impl Stage {
    pub(super) const ALL: [Self; 7] = [
        Self::Admission,
        Self::Raft,
        Self::Apply,
        Self::ReadIndex,
        Self::Read,
        Self::Handler,
        Self::Send,
    ];

    /// The name in logs, metrics and traces.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Admission => "admission",
            Self::Raft => "raft and fsync",
            Self::Apply => "apply",
            Self::ReadIndex => "read index",
            Self::Read => "read",
            Self::Handler => "handler",
            Self::Send => "send",
        }
    }
}

/// The time that a call has spent in each stage. A stage may be entered several times.
#[derive(Clone, Debug)]
pub(super) struct Timeline {
    pub(super) current: Stage,
    entered: Instant,
    spent_ns: [u64; Stage::ALL.len()],
}

impl Timeline {
    pub(super) fn new(started: Instant) -> Self {
        Self { current: Stage::Admission, entered: started, spent_ns: [0; Stage::ALL.len()] }
    }

    /// Ends the current stage and begins `stage`. Returns the start time of the stage that has
    /// ended.
    pub(super) fn enter(&mut self, stage: Stage, now: Instant) -> Instant {
        let spent = now.saturating_duration_since(self.entered);
        self.spent_ns[self.current as usize] += spent.as_nanos() as u64;
        self.current = stage;
        std::mem::replace(&mut self.entered, now)
    }

    /// The total time spent in `stage`. Time since the last call of [`Self::enter`] is not
    /// included.
    pub(super) fn spent(&self, stage: Stage) -> Duration {
        Duration::from_nanos(self.spent_ns[stage as usize])
    }

    pub(super) fn longest(&self) -> Stage {
        Stage::ALL.into_iter().max_by_key(|stage| self.spent(*stage)).unwrap_or(self.current)
    }
}
