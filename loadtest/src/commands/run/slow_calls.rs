//! When the calls of a workload were too slow. A cause counts only for the calls that it overlaps.

use std::ops::Range;

use crate::report::WorkloadReport;

/// The calls that ended in one second, and were too slow.
#[derive(Debug)]
pub(super) struct SlowCalls {
    /// From the earliest start to the end of the second, in seconds of the window.
    pub(super) time: Range<f64>,
    /// The latency that has to be explained.
    pub(super) latency_ms: f64,
    /// The latency without the wait for a free client.
    pub(super) call_ms: f64,
    /// Whether most calls of this second were slow.
    pub(super) are_typical: bool,
    /// An estimate: a second has no histogram.
    count: f64,
}

impl WorkloadReport {
    /// The lowest threshold of latency that was missed.
    pub(super) fn slow_from_ms(&self) -> Option<f64> {
        self.missed_latencies().map(|it| it.max_ms).reduce(f64::min)
    }

    /// Whether `explains` holds for at least half of the slow calls. If only the
    /// rate is too low, all calls count as slow. If only events are undelivered, no call does.
    pub(super) fn are_slow_calls(&self, explains: impl Fn(&SlowCalls) -> bool) -> bool {
        if self.slow_from_ms().is_none() && self.shortfall().is_none() {
            return false;
        }
        let explained: f64 = self.slow_calls().filter(explains).map(|it| it.count).sum();
        explained > 0.0 && 2.0 * explained >= self.slow_calls().map(|it| it.count).sum()
    }

    fn slow_calls(&self) -> impl Iterator<Item = SlowCalls> {
        let from_ms = self.slow_from_ms().unwrap_or(0.0);
        self.series.iter().enumerate().filter_map(move |(at, second)| {
            let shares = [(second.p50_ms, 0.75), (second.p99_ms, 0.1), (second.max_ms, 0.005)];
            let (latency_ms, share) = shares.into_iter().find(|(ms, _)| *ms > from_ms)?;
            let are_typical = share > 0.5;
            let calls = second.calls as f64;
            // Each client makes one call at a time.
            let has_queued = are_typical && self.evidence.clients > 0;
            let call_ms =
                if has_queued { self.evidence.clients as f64 * 1e3 / calls } else { latency_ms };
            Some(SlowCalls {
                time: at as f64 - second.max_ms / 1e3..at as f64 + 1.0,
                latency_ms,
                call_ms: call_ms.min(latency_ms),
                are_typical,
                count: (share * calls).max(1.0),
            })
        })
    }
}

/// The overlap of two intervals, in seconds.
pub(super) fn overlap(one: &Range<f64>, other: &Range<f64>) -> f64 {
    (one.end.min(other.end) - one.start.max(other.start)).max(0.0)
}
