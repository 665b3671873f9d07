//! Detects that a stream of entries is stuck, for example on a network path that drops large
//! packets.
//!
//! The sender writes at least once in each [`REPORT_INTERVAL`]. At the same interval, the receiver
//! reports whether it is *starved*: it has waited for bytes, and none arrived. A slow network does
//! not starve the receiver, because some bytes arrive. A slow receiver is not starved, because it
//! does not wait. A dead connection delivers no reports, and times out instead.
//!
//! After an outage, TCP delivers the delayed reports all at once, and may need seconds more to
//! resume the other direction. So a stream is stuck only if the reports arrived without a gap: that
//! shows that small packets pass while large packets do not.

use std::time::Duration;

use bytes::Bytes;

pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The payload that tests whether large packets pass. A stuck link is up again once the payload has
/// arrived. It is larger than a jumbo frame, and fits into TCP's initial window.
pub(crate) const PADDING: Bytes = Bytes::from_static(&[0; 12 << 10]);

/// The number of consecutive starved reports that indicate a stall. Later reports may be missing,
/// because h2 stops reading when it cannot answer a ping.
const REPORTS_MIN: u32 = 4;

/// The number of ticks without a report that indicate an outage.
const GAP_TICKS_MIN: u32 = 3;

/// Why a stream has delivered no bytes for the whole read timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stall {
    /// The receiver's reports kept arriving, so only large packets are lost.
    Stuck,
    /// The receiver's reports were interrupted too.
    Outage,
}

/// Evaluates the receiver's reports. It counts ticks instead of time, so that a pause of the
/// sending process, which writes nothing meanwhile, counts as only one tick. Each report of
/// progress resets all counts.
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
        if !is_stalled {
            return None;
        }
        Some(if self.has_gap { Stall::Outage } else { Stall::Stuck })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    /// The first tick at which the stream counts as stuck. `report` returns the receiver's report
    /// before each tick, if there is one.
    fn stuck_at(report: impl Fn(u32) -> Option<bool>) -> Option<u32> {
        let mut detector = StallDetector::default();
        for tick in 1..100 {
            if let Some(is_starved) = report(tick) {
                detector.report(is_starved);
            }
            if detector.tick(LIMIT) == Some(Stall::Stuck) {
                return Some(tick);
            }
        }
        None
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
        for _ in 0..100 {
            detector.report(true);
        }
        assert_eq!(detector.tick(LIMIT), None);
    }

    #[test]
    fn reports_after_an_outage_do_not_make_a_stream_stuck() {
        for outage_ticks in 4..30 {
            let mut detector = StallDetector::default();
            for _ in 0..outage_ticks {
                assert_eq!(detector.tick(LIMIT), None);
            }
            for _ in 0..outage_ticks {
                detector.report(true);
            }
            assert_eq!((0..10).find_map(|_| detector.tick(LIMIT)), Some(Stall::Outage));
        }
    }
}
