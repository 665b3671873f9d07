//! Calls of a workload by second. Its threads write them, and the progress display reads them.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::Window;
use crate::load::latency::Latencies;

/// How often a thread checks that it runs on time.
const PULSE: Duration = Duration::from_millis(50);
/// tokio wakes even an idle thread this much after the due time.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// A thread that is later than this has paused.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSES_MAX: usize = 100_000;

/// The calls that ended in one second of the window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Second {
    pub(crate) calls: u64,
    pub(crate) errors: u64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
}

/// The calls that were due in one phase of a profile, and the errors in it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct PhaseCalls {
    pub(crate) errors: u64,
    pub(crate) histogram: Latencies,
}

/// Everything that a meter has recorded.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    /// Calls that ended in the window.
    pub(crate) calls: u64,
    /// These calls and those that ended later.
    pub(crate) latencies: Latencies,
    pub(crate) series: Vec<Second>,
    pub(crate) phases: Vec<PhaseCalls>,
    /// The largest share of its time in which a thread had work.
    pub(crate) busy: f64,
    /// How late the threads would have been for calls that were due at regular intervals.
    pub(crate) lags: Latencies,
    /// When a thread did not run, in seconds of the window. Those of different threads may overlap.
    pub(crate) pauses: Vec<Range<f64>>,
}

/// Clones record together.
#[derive(Debug, Clone, Default)]
pub(crate) struct Meter(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    window: Option<Window>,
    /// When each phase begins, in seconds of the window.
    phase_starts: Vec<f64>,
    reading: Reading,
    /// The second after the last one of the series. Only this second has a histogram.
    open: Second,
    open_latencies: Latencies,
    busy_shares: HashMap<ThreadId, f64>,
}

impl Meter {
    pub(crate) fn with_phases(phase_starts: Vec<f64>) -> Self {
        let phases = vec![PhaseCalls::default(); phase_starts.len()];
        let reading = Reading { phases, ..Reading::default() };
        Self(Arc::new(Mutex::new(State { phase_starts, reading, ..State::default() })))
    }

    /// Nothing is recorded before the window begins.
    pub(crate) fn start(&self, window: Window) {
        self.0.lock().window = Some(window);
    }

    /// Records `count` calls or events with the same times.
    pub(crate) fn record(&self, start: Instant, end: Instant, count: u64) {
        let state = &mut *self.0.lock();
        let Some(window) = state.window.filter(|window| end >= window.begin) else { return };
        state.advance(end);
        let latency_ns = end.saturating_duration_since(start).as_nanos() as u64;
        state.open.calls += count;
        state.open_latencies.record_ns(latency_ns, count);
        state.reading.latencies.record_ns(latency_ns, count);
        if let Some(phase) = state.phase_at(start) {
            phase.histogram.record_ns(latency_ns, count);
        }
        if end <= window.end {
            state.reading.calls += count;
        }
    }

    /// Errors of the warmup count in the first second.
    pub(crate) fn record_errors(&self, count: u64) {
        let mut state = self.0.lock();
        let now = Instant::now();
        state.advance(now);
        state.open.errors += count;
        if let Some(phase) = state.phase_at(now) {
            phase.errors += count;
        }
    }

    /// Records how busy and how late the calling thread is, until `is_over`.
    pub(crate) async fn observe_thread(&self, mut is_over: impl FnMut() -> bool) {
        // Unlike CPU time, this includes the time in which the thread was preempted.
        let busy = || Handle::current().metrics().worker_total_busy_duration(0);
        let start = Instant::now();
        let busy_before = busy();
        while !is_over() {
            let due = Instant::now() + PULSE;
            tokio::time::sleep_until(due.into()).await;
            let now = Instant::now();
            let state = &mut *self.0.lock();
            state.record_lag(due + TIMER_SLACK, now);
            let share = (busy() - busy_before).div_duration_f64(now - start);
            state.busy_shares.insert(std::thread::current().id(), share.min(1.0));
        }
    }

    /// The number of complete seconds, and the last one.
    pub(crate) fn latest(&self) -> Option<(usize, Second)> {
        let mut state = self.0.lock();
        let until = Instant::now().min(state.window?.end);
        state.advance(until);
        state.reading.series.last().map(|second| (state.reading.series.len(), *second))
    }

    /// Ends the recording. The series covers at least the complete seconds of `seconds`.
    pub(crate) fn finish(&self, seconds: f64) -> Reading {
        let mut state = std::mem::take(&mut *self.0.lock());
        while state.open != Second::default() || state.reading.series.len() < seconds as usize {
            state.close_second();
        }
        Reading { busy: state.busy_shares.into_values().fold(0.0, f64::max), ..state.reading }
    }
}

impl State {
    /// The warmup belongs to the first phase, and the drain to the last.
    fn phase_at(&mut self, time: Instant) -> Option<&mut PhaseCalls> {
        let second = time.saturating_duration_since(self.window?.begin).as_secs_f64();
        let begun = self.phase_starts.partition_point(|start| *start <= second);
        self.reading.phases.get_mut(begun.checked_sub(1)?)
    }

    fn record_lag(&mut self, due: Instant, now: Instant) {
        let Some(window) = self.window.filter(|it| now >= it.begin && due < it.end) else { return };
        let lag = now.saturating_duration_since(due);
        // A long pause also delays the pulses that would have been due meanwhile.
        let lags = std::iter::successors(Some(lag), |lag| lag.checked_sub(PULSE));
        lags.for_each(|lag| self.reading.lags.record(lag));
        if lag >= PAUSE_MIN && self.reading.pauses.len() < PAUSES_MAX {
            let second = |at: Instant| at.saturating_duration_since(window.begin).as_secs_f64();
            self.reading.pauses.push(second(due)..second(now));
        }
    }

    fn advance(&mut self, now: Instant) {
        let Some(window) = self.window else { return };
        let second = now.saturating_duration_since(window.begin).as_secs() as usize;
        while self.reading.series.len() < second {
            self.close_second();
        }
    }

    fn close_second(&mut self) {
        let mut second = std::mem::take(&mut self.open);
        if second.calls > 0 {
            [second.p50_ms, second.p99_ms, second.max_ms] =
                [0.5, 0.99, 1.0].map(|quantile| self.open_latencies.quantile_ms(quantile));
            self.open_latencies.clear();
        }
        self.reading.series.push(second);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_shows_as_an_empty_second_and_as_latency() {
        let meter = Meter::default();
        let start = Instant::now();
        let ms = Duration::from_millis;
        meter.start(Window::new(start, ms(1000), ms(3000), false));
        for (from, to, count) in [(0, 999, 7), (1000, 1002, 5), (2000, 3000, 2), (3999, 4001, 1)] {
            meter.record(start + ms(from), start + ms(to), count);
        }
        let reading = meter.finish(3.0);
        let seconds = reading.series.iter().map(|second| (second.calls, second.max_ms as u64));
        assert_eq!(seconds.collect::<Vec<_>>(), [(5, 2), (0, 0), (2, 1000), (1, 2)]);
        assert_eq!((reading.calls, reading.latencies.summary().count), (7, 8));
    }
}
