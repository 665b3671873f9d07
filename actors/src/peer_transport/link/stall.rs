//! Detects that a stream of entries is stuck, for example on a network path that drops large
//! packets.
//!
//! The sender writes at least once in each [`REPORT_INTERVAL`]. At the same interval, the receiver
//! reports whether it is *starved*, which means that it has waited for bytes and none arrived.
//! Other problems do not cause such reports:
//!
//! - On a slow network, some bytes still arrive.
//! - A slow receiver is busy, so it does not wait for bytes.
//! - A dead connection delivers no reports at all, and times out instead.
//!
//! After a network outage, TCP delivers the delayed reports all at once, but may need several more
//! seconds to resume the sender's data. So a stream counts as stuck only if the reports arrived
//! without a gap. Steady reports show that small packets get through while large packets do not.

use std::time::Duration;

use bytes::Bytes;

/// How often the receiver of a stream of entries reports whether bytes are arriving.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The dummy payload that tests whether large packets get through. A link that is down because of
/// lost large packets is up again once this payload has reached the peer. The payload is larger
/// than a jumbo frame, but fits into TCP's initial congestion window.
pub(crate) const PADDING: Bytes = Bytes::from_static(&[0; 12 << 10]);

/// A stream counts as stalled only after the receiver has reported this many times in a row that no
/// bytes arrived. The number is low because later reports may never be read: the h2 crate stops
/// reading from a connection on which it cannot answer a ping.
const REPORTS_MIN: u32 = 4;

/// If two reports of the receiver are this many ticks apart, the network had an outage. One tick is
/// one [`REPORT_INTERVAL`].
const GAP_TICKS_MIN: u32 = 3;

/// Why a stream has delivered no bytes for the whole read timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    /// The receiver's small status reports kept arriving, so the network loses only large packets.
    Stuck,
    /// The receiver's small status reports were interrupted too, so the network had an outage.
    Outage,
}

/// Decides from the receiver's reports whether a stream is stuck.
///
/// The detector counts calls of [`Self::tick`] instead of measuring time. If the sending process is
/// paused, and so writes nothing, the whole pause counts as only one tick. A report that bytes have
/// arrived resets all fields.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    starved_reports: u32,
    ticks: u32,
    last_report_tick: u32,
    has_gap: bool,
}

impl StallDetector {
    /// Records one report of the receiver. `is_starved` means that the receiver has waited for
    /// bytes, and none arrived.
    pub(crate) fn report(&mut self, is_starved: bool) {
        if is_starved {
            self.starved_reports += 1;
            let ticks_since_last_report = self.ticks - self.last_report_tick;
            self.has_gap |= ticks_since_last_report >= GAP_TICKS_MIN;
            self.last_report_tick = self.ticks;
        } else {
            *self = Self::default();
        }
    }

    /// Counts one tick. Must be called once in each [`REPORT_INTERVAL`]. If no bytes have reached
    /// the receiver for the duration `limit`, returns the cause of the stall.
    pub(crate) fn tick(&mut self, limit: Duration) -> Option<Stall> {
        self.ticks = self.ticks.saturating_add(1);
        let time_without_bytes = REPORT_INTERVAL * self.ticks;
        let is_stalled = self.starved_reports >= REPORTS_MIN && time_without_bytes >= limit;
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

    /// Returns the first tick at which the stream counts as stuck. `report(tick)` is the receiver's
    /// `is_starved` report before that tick, or `None` if no report arrives.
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
