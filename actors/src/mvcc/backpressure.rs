//! Slows writes down while a checkpoint is behind, so that unsaved values stay within their limit.
//!
//! In the last quarter below the limit, a write that takes a share of that quarter is followed by a pause
//! of the same share of the checkpoint's time so far. So the pauses follow the speed of the disk, and
//! grow gradually. At the limit, writes wait for the checkpoint.

use std::time::Instant;

/// How long Mvcc applies nothing. The end of the checkpoint ends every hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    None,
    Until(Instant),
    UntilCheckpoint,
}

#[derive(Debug)]
pub(super) struct Backpressure {
    unsaved_bytes_max: u64,
    /// The unsaved bytes after the previous message.
    unsaved_bytes: u64,
    /// When the current checkpoint was ordered.
    writing_since: Option<Instant>,
}

impl Backpressure {
    pub(super) fn new(unsaved_bytes_max: u64) -> Self {
        Self { unsaved_bytes_max, unsaved_bytes: 0, writing_since: None }
    }

    pub(super) fn checkpoint_written(&mut self) {
        self.writing_since = None;
    }

    /// The hold after a message. `is_writing` tells whether a checkpoint is being written.
    pub(super) fn hold(&mut self, unsaved_bytes: u64, is_writing: bool, now: Instant) -> Hold {
        let before = std::mem::replace(&mut self.unsaved_bytes, unsaved_bytes);
        if !is_writing {
            return Hold::None;
        }
        let writing_time = now - *self.writing_since.get_or_insert(now);
        if unsaved_bytes > self.unsaved_bytes_max {
            return Hold::UntilCheckpoint;
        }
        let quarter = self.unsaved_bytes_max / 4;
        match unsaved_bytes.saturating_sub(before.max(self.unsaved_bytes_max - quarter)) {
            0 => Hold::None,
            added => Hold::Until(now + writing_time.mul_f64(added as f64 / quarter as f64)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn pause_grows_with_the_time_of_the_checkpoint() {
        let (mut backpressure, start) = (Backpressure::new(400), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(backpressure.hold(100, true, at(0)), Hold::None);
        assert_eq!(backpressure.hold(300, true, at(2)), Hold::None);
        assert_eq!(backpressure.hold(325, true, at(4)), Hold::Until(at(5)));
        assert_eq!(backpressure.hold(325, true, at(5)), Hold::None, "nothing was written");
        assert_eq!(backpressure.hold(350, true, at(8)), Hold::Until(at(10)));
        assert_eq!(backpressure.hold(401, true, at(10)), Hold::UntilCheckpoint);
    }

    #[test]
    fn next_checkpoint_starts_without_pauses() {
        let (mut backpressure, start) = (Backpressure::new(400), Instant::now());
        backpressure.hold(100, true, start);
        backpressure.checkpoint_written();
        let later = start + Duration::from_secs(60);
        assert_eq!(backpressure.hold(350, true, later), Hold::Until(later));
    }

    #[test]
    fn nothing_is_held_without_a_checkpoint() {
        assert_eq!(Backpressure::new(400).hold(500, false, Instant::now()), Hold::None);
    }
}
