//! Calls, latencies and errors of one thread or, merged, of a run.

use std::collections::BTreeMap;
use std::time::Instant;

use super::window::{Counted, Window};
use super::{Done, Meter};
use crate::client::CallError;
use crate::load::latency::Latencies;

/// The most different error texts that are kept; others are counted together.
const ERROR_TEXTS_MAX: usize = 100;
const OTHER_ERRORS: &str = "(other errors)";

#[derive(Debug, Clone)]
pub(crate) struct Recorder {
    window: Window,
    /// `None` in the sum of several recorders.
    meter: Option<Meter>,
    /// Calls that ended in the window.
    pub(crate) calls: u64,
    /// These calls and those that ended later.
    pub(crate) latencies: Latencies,
    /// How long calls occupied their clients, without the wait for a free client.
    pub(crate) call_times: Latencies,
    /// Keys that `calls` read or wrote.
    pub(crate) keys: u64,
    /// Empty unless the workload has several kinds of calls.
    pub(crate) kinds: Vec<KindRecord>,
    /// Failed calls by error text, warmup included.
    pub(crate) errors: BTreeMap<String, u64>,
    /// Calls that showed a broken guarantee, by its name. They are not among the errors.
    pub(crate) violations: BTreeMap<String, u64>,
    /// When the last of `calls` ended.
    pub(crate) last_end: Option<Instant>,
    /// Calls that were due and never made.
    pub(crate) unsent: u64,
}

/// The calls of one kind.
#[derive(Debug, Clone, Default)]
pub(crate) struct KindRecord {
    pub(crate) name: &'static str,
    pub(crate) calls: u64,
    pub(crate) latencies: Latencies,
}

impl Recorder {
    pub(crate) fn new(window: Window, kinds: &[&'static str], meter: Option<Meter>) -> Self {
        Self {
            window,
            meter,
            keys: 0,
            kinds: kinds.iter().map(|name| KindRecord { name, ..KindRecord::default() }).collect(),
            calls: 0,
            latencies: Latencies::default(),
            call_times: Latencies::default(),
            errors: BTreeMap::new(),
            violations: BTreeMap::new(),
            last_end: None,
            unsent: 0,
        }
    }

    pub(crate) fn record_success(&mut self, start: Instant, end: Instant, done: Done) {
        let counted = self.window.counted(start, end);
        if counted == Counted::No {
            return;
        }
        let latency = end.saturating_duration_since(start);
        self.latencies.record(latency);
        if let Some(meter) = &self.meter {
            meter.record(start, end, 1);
        }
        if let Some(kind) = self.kinds.get_mut(done.kind) {
            kind.latencies.record(latency);
            kind.calls += u64::from(counted == Counted::Fully);
        }
        if counted == Counted::Fully {
            self.calls += 1;
            self.keys += done.keys;
            self.last_end = self.last_end.max(Some(end));
        }
    }

    pub(crate) fn record_error(&mut self, error: &CallError) {
        match error {
            CallError::Violation(kind) => self.count_violations(kind.to_string(), 1),
            _ => self.count_errors(error.to_string(), 1),
        }
    }

    pub(crate) fn count_violations(&mut self, kind: String, count: u64) {
        if count > 0 {
            *self.violations.entry(kind).or_default() += count;
        }
    }

    /// Counts `count` errors with the same text.
    pub(crate) fn count_errors(&mut self, text: String, count: u64) {
        if let Some(meter) = &self.meter {
            meter.record_errors(count);
        }
        let is_kept = self.errors.contains_key(&text) || self.errors.len() < ERROR_TEXTS_MAX;
        let text = if is_kept { text } else { OTHER_ERRORS.to_owned() };
        *self.errors.entry(text).or_default() += count;
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.calls += other.calls;
        self.keys += other.keys;
        for (kind, other) in self.kinds.iter_mut().zip(&other.kinds) {
            kind.calls += other.calls;
            kind.latencies.merge(&other.latencies);
        }
        self.latencies.merge(&other.latencies);
        self.call_times.merge(&other.call_times);
        for (text, count) in other.errors {
            self.count_errors(text, count);
        }
        for (kind, count) in other.violations {
            self.count_violations(kind, count);
        }
        self.last_end = self.last_end.max(other.last_end);
        self.unsent += other.unsent;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn recorder() -> Recorder {
        let second = Duration::from_secs(1);
        Recorder::new(Window::new(Instant::now(), second, second, false), &[], None)
    }

    #[test]
    fn late_responses_count_as_latencies_only() {
        let mut recorder = recorder();
        let window = recorder.window;
        let ms = Duration::from_millis;
        recorder.record_success(window.start, window.start + ms(5), Done::ONE);
        recorder.record_success(window.begin, window.begin + ms(2), Done::ONE);
        recorder.record_success(window.begin, window.end + ms(3000), Done::ONE);
        assert_eq!(recorder.calls, 1);
        assert_eq!(recorder.latencies.summary().count, 2);
        assert_eq!(recorder.last_end, Some(window.begin + ms(2)));
    }

    #[test]
    fn merged_recorder_has_the_sums() {
        let mut all = recorder();
        for count in 1..=3 {
            let mut part = recorder();
            for _ in 0..count {
                part.record_success(part.window.begin, part.window.begin, Done::ONE);
            }
            part.record_error(&CallError::InvalidResponse("x".into()));
            part.unsent = count;
            all.merge(part);
        }
        assert_eq!((all.calls, all.unsent, all.errors.len()), (6, 6, 1));
        assert_eq!(all.errors.values().sum::<u64>(), 3);
    }

    #[test]
    fn number_of_error_texts_is_bounded() {
        let mut recorder = recorder();
        for number in 0..1000 {
            recorder.count_errors(format!("error {number}"), 1);
        }
        assert_eq!(recorder.errors.len(), ERROR_TEXTS_MAX + 1);
        assert_eq!(recorder.errors.values().sum::<u64>(), 1000);
    }
}
