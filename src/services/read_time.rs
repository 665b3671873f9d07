//! Limits the time that a network thread spends on reads of ranges.
//!
//! Each of these reads is short, but hundreds may be ready at once. Keep-alives would wait for all of
//! them, and on a machine with few cores so would raft. Beside a flood of sorted reads, the slowest
//! keep-alive takes 1.4 to 1.9 s, and 3.3 s without this limit.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Reads may take a thread's time divided by this number.
const SHARE_DIVISOR: u32 = 2;

/// After a rest, reads may follow each other for this long.
const BURST: Duration = Duration::from_millis(2);

/// A read counts at most this long. A longer time means that the thread has waited for a core.
const READ_TIME_MAX: Duration = Duration::from_millis(50);

thread_local! {
    static READ_TIME: Cell<ReadTime> = Cell::new(ReadTime { repaid_at: Instant::now() });
}

/// A leaky bucket.
#[derive(Clone, Copy, Debug)]
struct ReadTime {
    /// From this moment on, the past reads are within their share.
    repaid_at: Instant,
}

impl ReadTime {
    fn has_room(self, now: Instant) -> bool {
        self.repaid_at <= now + BURST
    }

    fn after_read(self, started: Instant, took: Duration) -> Self {
        Self { repaid_at: self.repaid_at.max(started) + SHARE_DIVISOR * took.min(READ_TIME_MAX) }
    }
}

/// Runs `read`, unless reads have used up their share of the current thread.
pub(super) fn run_within_share<T>(read: impl FnOnce() -> T) -> Option<T> {
    let time = READ_TIME.get();
    let started = Instant::now();
    if !time.has_room(started) {
        return None;
    }
    let result = read();
    READ_TIME.set(time.after_read(started, started.elapsed()));
    Some(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 200 reads of a millisecond stay on the thread.
    fn admitted(time_between: Duration) -> usize {
        let took = Duration::from_millis(1);
        let mut now = Instant::now();
        let mut time = ReadTime { repaid_at: now };
        let mut admitted = 0;
        for _ in 0..200 {
            if time.has_room(now) {
                time = time.after_read(now, took);
                now += took;
                admitted += 1;
            }
            now += time_between;
        }
        admitted
    }

    #[test]
    fn reads_that_are_ready_at_once_leave_the_thread() {
        assert_eq!(admitted(Duration::ZERO), 3);
    }

    #[test]
    fn reads_within_the_share_stay_on_the_thread() {
        assert_eq!(admitted(Duration::from_millis(1)), 200);
    }
}
