//! Keeps the checkpoints in step with the writes: `checkpoint_schedule` requests them, and
//! `backpressure` says how long Mvcc must pause for them. This file holds the messages back meanwhile.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use castd_storage::mvcc::Store;
use castd_storage::pacer::Hurry;

use super::Mvcc;
use super::backpressure::{Backpressure, Hold};
use super::checkpoint_schedule::CheckpointSchedule;
use crate::framework::{Context, ThreadInbox};
use crate::messages::mvcc::MvccMessage;

#[derive(Debug)]
pub(super) struct Saving {
    pub(super) checkpoints: CheckpointSchedule,
    /// The configured size of the log between two checkpoints. Scarce memory lowers it.
    log_bytes_max: u64,
    /// How long writes have waited for a checkpoint since the last batch was applied.
    stalled_time: Duration,
    /// When Mvcc last found writes waiting for a checkpoint; `None` if no writes were waiting. The
    /// time since then is not in `stalled_time` yet.
    stalled_since: Option<Instant>,
    backpressure: Backpressure,
    /// The pause that Mvcc must make before it handles the next message, if any. A pause gives the
    /// running checkpoint time to save values.
    hold: Hold,
    /// Set while writes, a snapshot or a defragmentation wait for the running checkpoint.
    hurry: Option<Hurry>,
    /// Messages that have arrived during a pause (see `hold`). The queue stays bounded, because
    /// each sender limits its number of unanswered messages.
    held: VecDeque<MvccMessage>,
}

impl Saving {
    pub(super) fn new(checkpoints: CheckpointSchedule) -> Self {
        Self {
            log_bytes_max: checkpoints.policy.log_bytes,
            checkpoints,
            stalled_time: Duration::ZERO,
            stalled_since: None,
            backpressure: Backpressure::new(u64::MAX),
            hold: Hold::None,
            hurry: None,
            held: VecDeque::new(),
        }
    }

    pub(super) fn set_unsaved_bytes_max(&mut self, unsaved_bytes_max: u64) {
        self.backpressure.unsaved_bytes_max = unsaved_bytes_max;
        // Writes slow down at half of the limit. A paced checkpoint ends before that.
        let log_bytes = unsaved_bytes_max.saturating_mul(2) / 5;
        self.checkpoints.policy.log_bytes = log_bytes.min(self.log_bytes_max);
    }

    /// Returns the next message to handle. While backpressure pauses Mvcc (see `hold`), returns
    /// only `CheckpointWritten` and `Stop`, and queues all other messages in `held`.
    pub(super) fn next_message(
        &mut self,
        inbox: &ThreadInbox<MvccMessage>,
        context: &mut Context<Mvcc>,
    ) -> Option<MvccMessage> {
        if let Some(since) = self.stalled_since.take() {
            self.stalled_time += context.now() - since;
        }
        while self.hold != Hold::None
            && let Some(message) = context.take_one(inbox)
        {
            // These messages overtake the held messages. `CheckpointWritten` ends the pause. `Stop`
            // may skip the held batches, because a restart replays them from the raft log.
            if matches!(
                message,
                MvccMessage::CheckpointWritten(_)
                    | MvccMessage::Stop
                    | MvccMessage::StopCleanly { .. }
            ) {
                context.wake();
                return Some(message);
            }
            self.held.push_back(message);
        }
        match self.hold {
            Hold::Until(deadline) if context.now() < deadline => context.wake_at(deadline),
            Hold::UntilCheckpoint => {}
            Hold::None | Hold::Until(_) => return self.oldest_message(inbox, context),
        }
        // The pause continues. It counts as a stall only if it delays writes.
        let has_held_writes =
            self.held.iter().any(|message| matches!(message, MvccMessage::Apply(_)));
        if has_held_writes {
            self.stalled_since = Some(context.now());
        }
        None
    }

    /// Takes the oldest held message, or else the next message in the inbox.
    fn oldest_message(
        &mut self,
        inbox: &ThreadInbox<MvccMessage>,
        context: &Context<Mvcc>,
    ) -> Option<MvccMessage> {
        if let Some(message) = self.held.pop_front() {
            // The actor runs again only if it has polled the inbox, or asks to be woken. This
            // branch does not poll the inbox, so it must ask.
            context.wake();
            return Some(message);
        }
        context.take_one(inbox)
    }

    /// Decides on the pause before the next message. Call it after each message.
    pub(super) fn plan_pause(&mut self, store: &Store, now: Instant) {
        let is_writing = self.checkpoints.is_writing();
        self.hold = self.backpressure.hold(store.unsaved_bytes(), is_writing, now);
        let is_awaited = self.backpressure.is_slowing() || self.checkpoints.is_awaited();
        self.hurry = is_awaited.then(|| store.pacer().hurry());
    }

    /// Records the duration of the checkpoint that ends now.
    pub(super) fn time_checkpoint(&mut self, now: Instant) {
        self.backpressure.checkpoint_written(now);
    }

    /// How long writes have waited for a checkpoint since the last call.
    pub(super) fn take_stalled_time(&mut self) -> Duration {
        std::mem::take(&mut self.stalled_time)
    }

    #[cfg(feature = "sim")]
    pub(super) fn is_holding_writes(&self) -> bool {
        self.stalled_since.is_some()
    }
}
