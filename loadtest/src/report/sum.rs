//! Adds up rows that were measured at the same time.

use super::{Evidence, WorkloadReport, add_counts};
use crate::load::driver::Second;

impl WorkloadReport {
    pub(crate) fn add(&mut self, other: Self) {
        let add = |one: Option<f64>, other: Option<f64>| Some(one? + other?);
        self.target_rate = add(self.target_rate, other.target_rate);
        self.thresholds.min_rate = add(self.thresholds.min_rate, other.thresholds.min_rate);
        self.due_series.iter_mut().zip(other.due_series).for_each(|(own, due)| *own += due);
        self.rate += other.rate;
        self.calls += other.calls;
        self.unsent += other.unsent;
        self.undelivered += other.undelivered;
        self.compacted += other.compacted;
        self.compacted_events += other.compacted_events;
        self.conflicts = self.conflicts.zip(other.conflicts).map(|(one, other)| one + other);
        for (phase, other) in self.phases.iter_mut().zip(&other.phases) {
            phase.errors += other.errors;
            phase.histogram.merge(&other.histogram);
        }
        self.error_count += other.error_count;
        add_counts(&mut self.errors, other.errors);
        add_counts(&mut self.violations, other.violations);
        self.generator_busy = self.generator_busy.max(other.generator_busy);
        add_evidence(&mut self.evidence, &other.evidence);
        self.histogram.merge(&other.histogram);
        self.latency = self.histogram.summary();
        self.series.resize(self.series.len().max(other.series.len()), Second::default());
        for (second, other) in self.series.iter_mut().zip(other.series) {
            second.calls += other.calls;
            second.errors += other.errors;
            // Seconds have no histograms. The larger percentile is an upper bound.
            second.p50_ms = second.p50_ms.max(other.p50_ms);
            second.p99_ms = second.p99_ms.max(other.p99_ms);
            second.max_ms = second.max_ms.max(other.max_ms);
        }
    }
}

/// Keeps the evidence of the generator that was worst off.
fn add_evidence(sum: &mut Evidence, other: &Evidence) {
    let share = |it: &Evidence| it.clients_needed / it.clients.max(1) as f64;
    let lagging = if other.generator_lag.max_ms > sum.generator_lag.max_ms { other } else { &*sum };
    let Evidence { generator_lag, generator_paused_seconds, .. } = *lagging;
    let needy = if share(other) > share(sum) { other } else { &*sum };
    *sum = Evidence { generator_lag, generator_paused_seconds, ..needy.clone() };
}
