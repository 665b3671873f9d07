//! Slows writes down when checkpoints cannot keep up with them. Values stay in memory until a
//! checkpoint has saved them, and the size of these *unsaved* values has a limit.
//!
//! Once unsaved values exceed half of the limit, Mvcc applies values no faster than checkpoints
//! save them. The less room is left, the slower Mvcc applies, so writes slow down gradually on any
//! disk. At the limit, writes wait for the checkpoint.

use std::time::{Duration, Instant};

/// A pause in which Mvcc applies no operations. Any pause ends as soon as the current checkpoint is
/// written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    None,
    Until(Instant),
    UntilCheckpoint,
}

/// The checkpoint that is being written.
#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    /// When the checkpoint was requested.
    requested_at: Instant,
    /// The estimated size of the checkpoint.
    bytes: u64,
}

impl Checkpoint {
    /// The time that the checkpoint has taken up to `now`, divided by its size.
    fn seconds_per_byte(self, now: Instant) -> f64 {
        (now - self.requested_at).as_secs_f64() / self.bytes as f64
    }
}

/// Computes Mvcc's pauses from the size of the unsaved values and the speed of the checkpoints.
#[derive(Debug)]
pub(super) struct Backpressure {
    pub(super) unsaved_bytes_max: u64,
    /// The size of the unsaved values after Mvcc handled its previous message.
    unsaved_bytes: u64,
    current: Option<Checkpoint>,
    /// The time per byte that the previous checkpoint took; 0 if unknown.
    seconds_per_byte: f64,
}

impl Backpressure {
    pub(super) fn new(unsaved_bytes_max: u64) -> Self {
        Self { unsaved_bytes_max, unsaved_bytes: 0, current: None, seconds_per_byte: 0.0 }
    }

    /// Ends the current checkpoint, and records its speed.
    pub(super) fn checkpoint_written(&mut self, now: Instant) {
        self.seconds_per_byte = match self.current.take() {
            Some(checkpoint) => checkpoint.seconds_per_byte(now),
            None => 0.0,
        };
    }

    /// Whether further values would cause a pause.
    pub(super) fn is_slowing(&self) -> bool {
        self.current.is_some() && self.unsaved_bytes > self.unsaved_bytes_max / 2
    }

    /// Returns how long Mvcc must pause after a message. `is_writing` tells whether a checkpoint is
    /// being written.
    pub(super) fn hold(&mut self, unsaved_bytes: u64, is_writing: bool, now: Instant) -> Hold {
        let unsaved_before = std::mem::replace(&mut self.unsaved_bytes, unsaved_bytes);
        if !is_writing {
            return Hold::None;
        }
        // Estimate the checkpoint's size as at least a quarter of `unsaved_bytes_max`. A smaller
        // checkpoint spends most of its time on fixed overhead, which would make the disk look
        // slow.
        let bytes = unsaved_bytes.max(self.unsaved_bytes_max / 4).max(1);
        let current = self.current.get_or_insert(Checkpoint { requested_at: now, bytes });
        if unsaved_bytes >= self.unsaved_bytes_max {
            return Hold::UntilCheckpoint;
        }
        let half = self.unsaved_bytes_max / 2;
        // Only new bytes cause a pause, and only the part of them that lies above half of the
        // limit.
        let pause_threshold = unsaved_before.max(half);
        let added_above_half = unsaved_bytes.saturating_sub(pause_threshold);
        if added_above_half == 0 {
            return Hold::None;
        }
        // Pause for the time that the disk needs to save the added bytes, multiplied by
        // `half / room`. That factor is 1 at half of the limit, and grows as the room shrinks.
        let room = self.unsaved_bytes_max - unsaved_bytes;
        let disk_seconds_per_byte = current.seconds_per_byte(now).max(self.seconds_per_byte);
        let pause_seconds_per_byte = disk_seconds_per_byte * half as f64 / room as f64;
        let pause_seconds = added_above_half as f64 * pause_seconds_per_byte;
        Hold::Until(now + Duration::from_secs_f64(pause_seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// Simulates a client that writes 500 MB as fast as possible to a member with the given disk
    /// speed. Returns the longest pause of a single write.
    fn longest_wait(disk_bytes_per_second: u64) -> Duration {
        let mut backpressure = Backpressure::new(128 * MB);
        let mut now = Instant::now();
        let mut unsaved = 0;
        let mut longest = Duration::ZERO;
        let mut checkpoint: Option<(Instant, u64)> = None;
        for _ in 0..500 {
            now += Duration::from_millis(5);
            unsaved += MB;
            if let Some((_, bytes)) = checkpoint.take_if(|(end, _)| *end <= now) {
                backpressure.checkpoint_written(now);
                unsaved -= bytes;
            }
            if checkpoint.is_none() && unsaved >= 32 * MB {
                let time = Duration::from_secs_f64(unsaved as f64 / disk_bytes_per_second as f64);
                checkpoint = Some((now + time, unsaved));
            }
            let resumes = match (backpressure.hold(unsaved, checkpoint.is_some(), now), checkpoint)
            {
                (Hold::Until(time), Some((end, _))) => time.min(end),
                (Hold::UntilCheckpoint, Some((end, _))) => end,
                _ => now,
            };
            assert!(unsaved <= 129 * MB);
            longest = longest.max(resumes - now);
            now = resumes;
        }
        longest
    }

    #[test]
    fn writes_slow_down_gradually_on_a_slow_disk_and_not_on_a_fast_one() {
        // Measure each pause by how many megabytes the disk writes during the pause. A wait for a
        // whole checkpoint would measure 32 MB or more. So a result below 8 MB shows that writes
        // slow down gradually.
        for megabytes in [10, 20, 100] {
            let waited_megabytes = longest_wait(megabytes * MB).as_secs_f64() * megabytes as f64;
            assert!(waited_megabytes < 8.0, "{waited_megabytes} at {megabytes} MB a second");
        }
        assert_eq!(longest_wait(1000 * MB), Duration::ZERO);
    }

    #[test]
    fn limit_holds_writes_only_during_a_checkpoint() {
        let mut backpressure = Backpressure::new(400);
        let now = Instant::now();
        assert_eq!(backpressure.hold(401, false, now), Hold::None);
        assert_eq!(backpressure.hold(401, true, now), Hold::UntilCheckpoint);
    }
}
