//! The stages of a defragmentation. Scrub steps first rewrite the blocks that have compacted
//! records. Checkpoints then rewrite the block files, and remove the old files.

use std::time::Instant;

use castd_storage::LogIndex;

use super::metrics::DefragMetrics;
use crate::messages::reply::QueryReply;

#[derive(Clone, Copy, Debug)]
enum Stage {
    Idle,
    Scrubbing { started: Instant },
    Settling { started: Instant },
}

#[derive(Debug)]
pub(super) struct Defragmentation {
    stage: Stage,
    /// The callers that wait for the end. A semaphore limits their number.
    waiting: Vec<QueryReply<LogIndex>>,
    metrics: DefragMetrics,
}

impl Defragmentation {
    pub(super) fn new(metrics: DefragMetrics) -> Self {
        Self { stage: Stage::Idle, waiting: Vec::new(), metrics }
    }

    /// Begins a defragmentation, or takes the running one back to its first stage.
    pub(super) fn begin(&mut self) {
        let started = match self.stage {
            Stage::Idle => Instant::now(),
            Stage::Scrubbing { started } | Stage::Settling { started } => started,
        };
        self.stage = Stage::Scrubbing { started };
        self.metrics.inflight.set(1);
    }

    /// Notes that no block is left to scrub. Returns whether checkpoints must now free disk space.
    pub(super) fn end_scrubbing(&mut self) -> bool {
        let Stage::Scrubbing { started } = self.stage else { return false };
        self.stage = Stage::Settling { started };
        true
    }

    pub(super) fn add_waiting(&mut self, settled: QueryReply<LogIndex>) {
        self.waiting.push(settled);
    }

    /// Notes that no checkpoint frees disk space. Unless blocks are still being scrubbed, the waiting
    /// callers get `checkpoint_index`.
    pub(super) fn settle(&mut self, checkpoint_index: LogIndex) {
        match self.stage {
            Stage::Scrubbing { .. } => return,
            Stage::Settling { started } => {
                self.stage = Stage::Idle;
                self.metrics.inflight.set(0);
                self.metrics.seconds.observe(started.elapsed().as_secs_f64());
            }
            Stage::Idle => {}
        }
        for settled in self.waiting.drain(..) {
            settled.send(checkpoint_index);
        }
    }
}
