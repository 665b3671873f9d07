//! The measured window of a run: it begins after the warmup.

use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Window {
    /// The first call is made.
    pub(crate) start: Instant,
    /// The warmup is over.
    pub(crate) begin: Instant,
    /// No further call is made.
    pub(crate) end: Instant,
    /// The number of calls after the warmup is limited. Then only calls that also started in
    /// the window count, so that the count is exact. Otherwise all that ended in it count:
    /// those from the warmup make up for those cut off at the end.
    pub(crate) is_limited: bool,
}

/// How a call is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Counted {
    /// Not at all: it belongs to the warmup.
    No,
    /// In the rate and in the latencies.
    Fully,
    /// In the latencies only: it ended after the window. A server that stalls at the end must
    /// not look fast.
    LatencyOnly,
}

impl Window {
    pub(crate) fn new(
        start: Instant,
        warmup: Duration,
        duration: Duration,
        is_limited: bool,
    ) -> Self {
        let begin = start + warmup;
        Self { start, begin, end: begin + duration, is_limited }
    }

    pub(super) fn counted(&self, call_start: Instant, call_end: Instant) -> Counted {
        if call_end < self.begin || (self.is_limited && call_start < self.begin) {
            Counted::No
        } else if call_end <= self.end {
            Counted::Fully
        } else {
            Counted::LatencyOnly
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_count_by_their_end_and_in_limited_runs_by_their_start_too() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let window = |is_limited| Window::new(start, ms(1000), ms(2000), is_limited);
        let ended_at = |at| window(false).counted(start, start + ms(at));
        assert_eq!(ended_at(999), Counted::No);
        assert_eq!(ended_at(1000), Counted::Fully);
        assert_eq!(ended_at(3000), Counted::Fully);
        assert_eq!(ended_at(3001), Counted::LatencyOnly);
        let started_at = |at| window(true).counted(start + ms(at), start + ms(2000));
        assert_eq!(started_at(999), Counted::No);
        assert_eq!(started_at(1000), Counted::Fully);
    }
}
