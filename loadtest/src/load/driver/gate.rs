//! The common start of workloads that need different times to prepare.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct StartGate {
    waiting: AtomicUsize,
    start: OnceLock<Instant>,
}

impl StartGate {
    /// Blocks until the gate is open. Returns when the first call is due.
    pub(crate) fn wait(&self) -> Instant {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        *self.start.wait()
    }

    /// Number of workloads that have reached the gate.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.start.get().is_some()
    }

    pub(crate) fn open(&self, start: Instant) {
        self.start.get_or_init(|| start);
    }
}
