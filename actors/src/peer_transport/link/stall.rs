//! Notices that a stream of entries is stuck, as on a path that drops large packets.
//!
//! The sender writes at least once in each [`REPORT_INTERVAL`]. The receiver reports as often whether it
//! has waited for bytes in vain. A narrow link still delivers bytes, and a slow receiver does not wait for
//! any. A dead connection delivers no reports, and times out instead.

use std::time::Duration;

use bytes::Bytes;

pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// A link is up again when this padding has passed. It is larger than a jumbo frame, and fits into TCP's
/// initial window.
pub(crate) const PADDING: Bytes = Bytes::from_static(&[0; 12 << 10]);

/// Reports in a row that show a stall. Later ones may be missing: h2 stops reading when it cannot answer
/// a ping.
const REPORTS_MIN: u32 = 4;

/// Counts ticks instead of time. A stall of the sender, in which it has written nothing, is then one tick.
#[derive(Debug)]
pub(super) struct StallDetector {
    limit: Duration,
    /// Both count from the last report of progress.
    starved_reports: u32,
    ticks: u32,
}

impl StallDetector {
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, starved_reports: 0, ticks: 0 }
    }

    pub(super) fn report(&mut self, is_starved: bool) {
        match is_starved {
            true => self.starved_reports += 1,
            false => *self = Self::new(self.limit),
        }
    }

    /// Must be called once in each [`REPORT_INTERVAL`]. Returns whether the stream is stuck.
    pub(super) fn tick(&mut self) -> bool {
        self.ticks = self.ticks.saturating_add(1);
        self.starved_reports >= REPORTS_MIN && REPORT_INTERVAL * self.ticks >= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tick at which the stream is stuck, if `report` gives the report before each tick.
    fn stuck_at(report: impl Fn(u32) -> Option<bool>) -> Option<u32> {
        let mut detector = StallDetector::new(Duration::from_secs(5));
        (1..100).find(|tick| {
            report(*tick).into_iter().for_each(|is_starved| detector.report(is_starved));
            detector.tick()
        })
    }

    #[test]
    fn stream_is_stuck_only_when_the_receiver_starves_for_the_whole_limit() {
        assert_eq!(stuck_at(|_| Some(true)), Some(10));
        assert_eq!(stuck_at(|tick| (tick <= 4).then_some(true)), Some(10));
        assert_eq!(stuck_at(|tick| Some(tick % 9 != 0)), None, "a narrow link");
        assert_eq!(stuck_at(|tick| (tick <= 1).then_some(true)), None, "a dead connection");
    }

    #[test]
    fn stall_of_the_sender_does_not_make_its_stream_stuck() {
        let mut detector = StallDetector::new(Duration::from_secs(5));
        (0..100).for_each(|_| detector.report(true));
        assert!(!detector.tick());
    }
}
