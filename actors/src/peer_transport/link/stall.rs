//! Notices that a stream of entries is stuck, as on a path that drops large packets.
//!
//! The sender writes at least once in each [`REPORT_INTERVAL`]. The receiver reports as often whether it
//! has waited for bytes in vain. A narrow link still delivers bytes, and a slow receiver does not wait for
//! any. A dead connection delivers no reports, and times out instead.
//!
//! After an outage, TCP delivers the reports of that time at once, and may need seconds more for the other
//! direction. So only reports without a gap show that small packets pass where large packets do not.

use std::time::Duration;

use bytes::Bytes;

pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// A link is up again when this padding has passed. It is larger than a jumbo frame, and fits into TCP's
/// initial window.
pub(crate) const PADDING: Bytes = Bytes::from_static(&[0; 12 << 10]);

/// Reports in a row that show a stall. Later ones may be missing: h2 stops reading when it cannot answer
/// a ping.
const REPORTS_MIN: u32 = 4;

/// Ticks without a report that show an outage.
const GAP_TICKS_MIN: u32 = 3;

/// Why a stream has delivered nothing for the whole limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stall {
    /// The reports have passed meanwhile.
    Stuck,
    /// The reports were interrupted too.
    Outage,
}

/// Counts ticks instead of time. A stall of the sender, in which it has written nothing, is then one tick.
/// Each report of progress resets all counts.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    starved_reports: u32,
    ticks: u32,
    last_report_tick: u32,
    has_gap: bool,
}

impl StallDetector {
    pub(super) fn report(&mut self, is_starved: bool) {
        if is_starved {
            self.starved_reports += 1;
            self.has_gap |= self.ticks - self.last_report_tick >= GAP_TICKS_MIN;
            self.last_report_tick = self.ticks;
        } else {
            *self = Self::default();
        }
    }

    /// Must be called once in each [`REPORT_INTERVAL`].
    pub(super) fn tick(&mut self, limit: Duration) -> Option<Stall> {
        self.ticks = self.ticks.saturating_add(1);
        let is_stalled =
            self.starved_reports >= REPORTS_MIN && REPORT_INTERVAL * self.ticks >= limit;
        is_stalled.then_some(if self.has_gap { Stall::Outage } else { Stall::Stuck })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    /// The tick at which the stream is stuck, if `report` gives the report before each tick.
    fn stuck_at(report: impl Fn(u32) -> Option<bool>) -> Option<u32> {
        let mut detector = StallDetector::default();
        (1..100).find(|tick| {
            report(*tick).into_iter().for_each(|is_starved| detector.report(is_starved));
            detector.tick(LIMIT) == Some(Stall::Stuck)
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
        let mut detector = StallDetector::default();
        (0..100).for_each(|_| detector.report(true));
        assert_eq!(detector.tick(LIMIT), None);
    }

    #[test]
    fn reports_after_an_outage_do_not_make_a_stream_stuck() {
        for outage_ticks in 4..30 {
            let mut detector = StallDetector::default();
            (0..outage_ticks).for_each(|_| assert_eq!(detector.tick(LIMIT), None));
            (0..outage_ticks).for_each(|_| detector.report(true));
            assert_eq!((0..10).find_map(|_| detector.tick(LIMIT)), Some(Stall::Outage));
        }
    }
}
