//! Whether a run has passed.

use std::fmt;

use crate::format::{count, milliseconds, number, percent, printable};
use crate::load::work::watch::{COMPACTED, LATE};
use crate::report::{
    Bottleneck, Limit, Outage, OutageKind, RowResult, RunReport, Stop, Verdict, WorkloadReport,
};

/// The share of the due calls that may be unsent: some are always waiting when the window ends.
pub(crate) const UNSENT_SHARE_MAX: f64 = 0.01;
/// A shorter time without an answer is a slow call, not a stall.
pub(crate) const STALL_SECONDS_MIN: f64 = 1.0;
/// The share of its time for which a closed loop may stall. Its percentiles hide stalls, as it makes no
/// calls meanwhile.
const STALL_SHARE_MAX: f64 = 0.2;
/// A call has stalled if it took this many times the median, and at least this long. Such calls count if they
/// add up to [`STALL_SECONDS_MIN`] for each client.
const STALL_FACTOR: f64 = 10.0;
const STALLED_CALL_MS_MIN: f64 = 250.0;
/// A percentile needs this many calls above it. With fewer, it is the latency of some single calls.
const SLOW_CALLS_MIN: f64 = 10.0;
const MAXIMUM: &str = "the maximum";

/// A latency above its threshold.
#[derive(Debug, Clone, Copy)]
pub(super) struct MissedLatency {
    name: &'static str,
    pub(super) value_ms: f64,
    pub(super) max_ms: f64,
    /// The generator's own lag, at the next higher percentile.
    pub(super) lag_ms: f64,
    /// Only a few calls lie above this percentile, so one pause may have raised it.
    is_uncertain: bool,
}

impl fmt::Display for MissedLatency {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} is {}, above {}",
            self.name,
            milliseconds(self.value_ms),
            milliseconds(self.max_ms)
        )
    }
}

impl WorkloadReport {
    fn failures(&self) -> Vec<String> {
        let violations = self.violations.iter().map(|(kind, it)| format!("{} {kind}", count(*it)));
        let failures = violations.chain(self.speed_failures()).chain(self.error_failures());
        failures.chain(self.unreachable_rate()).collect()
    }

    /// The columns of the table whose thresholds were missed.
    fn missed_columns(&self) -> Vec<&'static str> {
        let others = [
            ("rate/s", self.thresholds.min_rate.is_some_and(|min| self.rate < min)),
            ("max", self.stalled_share().is_some()),
            ("unsent", self.unsent_share().is_some()),
            ("errors", !self.error_failures().is_empty()),
            ("result", !self.violations.is_empty() || self.undelivered > 0),
        ];
        let latencies =
            self.missed_latencies().map(|it| if it.name == MAXIMUM { "max" } else { it.name });
        latencies
            .chain(others.into_iter().filter_map(|(name, is_missed)| is_missed.then_some(name)))
            .collect()
    }

    /// Whether at least half of the errors fell into an outage, or into the second after it.
    fn has_errors_in(&self, outage: &Outage) -> bool {
        let seconds = self.series.iter().take(outage.end as usize + 2).skip(outage.start as usize);
        let errors: u64 = seconds.map(|second| second.errors).sum();
        // An outage does not make a server refuse a request.
        let refusals = ["InvalidArgument", "ResourceExhausted", "PermissionDenied", "OutOfRange"];
        let refused =
            self.errors.iter().filter(|(text, _)| refusals.iter().any(|it| text.starts_with(it)));
        let errors =
            errors.min(self.error_count.saturating_sub(refused.map(|(_, times)| times).sum()));
        errors > 0 && 2 * errors >= self.series.iter().map(|second| second.errors).sum()
    }

    /// A missed `min_rate` for which the profile is to blame, not the server or the generator.
    fn unreachable_rate(&self) -> Option<String> {
        let min = self.thresholds.min_rate?;
        let due = self.target_rate?;
        (self.rate.max(due) < min).then(|| {
            format!("only {}/s were due, below the `min_rate` of {}/s", number(due), number(min))
        })
    }

    fn sent(&self) -> f64 {
        self.latency.count as f64 + self.error_count as f64
    }

    /// The share of the calls that is lacking: they were not sent, or would be needed for `min_rate`.
    pub(super) fn shortfall(&self) -> Option<f64> {
        let below_min = self.missed_rate().map(|min| 1.0 - self.rate / min);
        [self.unsent_share(), below_min, self.stalled_share()]
            .into_iter()
            .flatten()
            .reduce(f64::max)
    }

    fn unsent_share(&self) -> Option<f64> {
        let share = self.unsent as f64 / (self.sent() + self.unsent as f64).max(1.0);
        (share > UNSENT_SHARE_MAX).then_some(share)
    }

    pub(super) fn missed_rate(&self) -> Option<f64> {
        self.thresholds.min_rate.filter(|min| self.rate < *min && self.unreachable_rate().is_none())
    }

    fn is_closed_loop(&self) -> bool {
        self.target_rate.is_none() && !self.is_watch
    }

    fn stalled_share(&self) -> Option<f64> {
        let stall_ms = (STALL_FACTOR * self.latency.p50_ms).max(STALLED_CALL_MS_MIN);
        let share = self.histogram.time_share_from(stall_ms);
        let seconds = share * self.latency.count as f64 / self.rate;
        let is_long = share > STALL_SHARE_MAX && seconds >= STALL_SECONDS_MIN;
        (self.is_closed_loop() && is_long).then_some(share)
    }

    pub(super) fn missed_latencies(&self) -> impl Iterator<Item = MissedLatency> {
        let Self { latency, thresholds, .. } = self;
        let lag = self.evidence.generator_lag;
        let calls = latency.count as f64;
        [
            ("p50", latency.p50_ms, thresholds.p50_ms, lag.p90_ms, 2.0),
            ("p90", latency.p90_ms, thresholds.p90_ms, lag.p99_ms, 10.0),
            ("p95", self.p95_ms(), thresholds.p95_ms, lag.p99_ms, 20.0),
            ("p99", latency.p99_ms, thresholds.p99_ms, lag.p999_ms, 100.0),
            ("p99.9", latency.p999_ms, thresholds.p999_ms, lag.max_ms, 1000.0),
            (MAXIMUM, latency.max_ms, thresholds.max_ms, lag.max_ms, 0.0),
        ]
        .into_iter()
        .filter_map(move |(name, value_ms, max_ms, lag_ms, one_in)| {
            let max_ms = max_ms.filter(|max| value_ms > *max)?;
            let slow_calls = self.histogram.share_above(max_ms) * calls;
            let is_uncertain =
                calls < SLOW_CALLS_MIN * one_in && slow_calls.round() < SLOW_CALLS_MIN;
            Some(MissedLatency { name, value_ms, max_ms, lag_ms, is_uncertain })
        })
    }

    fn idle_finding(&self) -> String {
        format!("{}: nothing was measured in the window", printable(&self.name))
    }

    /// Advice for a row that has missed a percentile with only a few slow calls.
    fn uncertainty(&self) -> Option<String> {
        let missed = self.missed_latencies().find(|it| it.is_uncertain)?;
        Some(format!(
            "{}: its {} rests on only {} calls. A longer run would be more certain.",
            printable(&self.name),
            missed.name,
            count(self.latency.count)
        ))
    }

    pub(super) fn speed_failures(&self) -> Vec<String> {
        let unsent =
            self.unsent_share().map(|it| format!("{} of the calls could not be sent", percent(it)));
        let rate = self
            .missed_rate()
            .map(|min| format!("the rate is {}/s, below {}/s", number(self.rate), number(min)));
        let stalled = self.stalled_share().map(|share| {
            let longest = milliseconds(self.latency.max_ms);
            format!("calls stalled for {} of the time, one for {longest}", percent(share))
        });
        let late = self.undelivered.saturating_sub(self.compacted_events);
        let undelivered = [(late, LATE), (self.compacted_events, COMPACTED)]
            .into_iter()
            .filter(|(events, _)| *events > 0)
            .map(|(events, text)| format!("{} {text}", count(events)));
        let latencies = self.missed_latencies().map(|it| it.to_string());
        unsent.into_iter().chain(undelivered).chain(rate).chain(stalled).chain(latencies).collect()
    }

    fn error_failures(&self) -> Vec<String> {
        let errors = self.error_count as f64;
        let allowed = self.thresholds.error_share;
        let errors = (errors > self.sent() * allowed).then(|| {
            let commonest = self.errors.iter().max_by_key(|(_, times)| **times);
            let text = commonest
                .map(|(text, times)| format!(" ({} times: {})", count(*times), printable(text)));
            format!(
                "{} errors, above {}{}",
                number(errors),
                percent(allowed),
                text.unwrap_or_default()
            )
        });
        let was_due = self.is_closed_loop() || !self.is_watch && self.error_count > 0;
        let no_calls = (was_due && self.latency.count == 0).then(|| "no call succeeded".to_owned());
        errors.into_iter().chain(no_calls).collect()
    }
}

impl Outage {
    /// Whether calls waited, as opposed to failing.
    fn is_stall(&self) -> bool {
        matches!(self.kind, OutageKind::Stall | OutageKind::LinkStall | OutageKind::GeneratorPause)
    }

    pub(super) fn describe(&self) -> String {
        let member = printable(self.member.as_deref().unwrap_or_default());
        let event = match self.kind {
            OutageKind::Restart => format!("{member} restarted, and was down"),
            OutageKind::Down => format!("{member} was down"),
            OutageKind::LinkCut => format!("the link to {member} was cut"),
            OutageKind::Stall => format!("{member} stalled"),
            OutageKind::LinkStall => format!("the link to {member} stalled"),
            OutageKind::GeneratorPause => "the generator did not run".to_owned(),
        };
        format!("{event} for {:.1} s, from second {:.1}", self.seconds(), self.start)
    }
}

impl RunReport {
    /// Sets the verdict, and the result of each workload.
    pub(crate) fn judged(mut self) -> Self {
        for workload in &mut self.workloads {
            workload.missed_columns = workload.missed_columns();
            workload.reasons = workload.failures();
            workload.result = if !workload.reasons.is_empty() {
                RowResult::Failed
            } else if workload.is_held {
                RowResult::Held
            } else if workload.latency.count == 0 {
                RowResult::Idle
            } else {
                RowResult::Ok
            };
        }
        let verdict = match (self.run_verdict(), &self.limit) {
            (verdict, Some(limit)) if verdict.passed => self.limit_verdict(limit),
            (verdict, _) => verdict,
        };
        Self { verdict, ..self }
    }

    /// Whether an outage fails the run even if all thresholds hold.
    fn is_failure(&self, outage: &Outage) -> bool {
        let seconds = outage.end.min(self.seconds) - outage.start.max(0.0);
        match outage.kind {
            OutageKind::Restart | OutageKind::Down => !self.fails_over,
            OutageKind::LinkCut => !self.fails_over && outage.seconds() >= STALL_SECONDS_MIN,
            OutageKind::Stall | OutageKind::LinkStall | OutageKind::GeneratorPause => {
                let is_long = seconds >= STALL_SECONDS_MIN.max(STALL_SHARE_MAX * self.seconds);
                is_long && self.workloads.iter().any(WorkloadReport::is_closed_loop)
            }
        }
    }

    fn run_verdict(&self) -> Verdict {
        let (failing, others): (Vec<&Outage>, Vec<&Outage>) =
            self.outages.iter().partition(|it| self.is_failure(it));
        let mut reasons = self.problems.clone();
        reasons.extend(describe(&failing));
        let mut findings = describe(&others);
        for workload in
            self.workloads.iter().filter(|_| self.seconds > 0.0 || self.stopped.is_none())
        {
            let name = printable(&workload.name);
            findings.extend(workload.uncertainty());
            if workload.compacted > 0 {
                let times = count(workload.compacted);
                findings.push(format!(
                    "{name}: watchers were cancelled as compacted {times} times, and watched again"
                ));
            }
            match workload.result {
                RowResult::Ok | RowResult::Held => {}
                RowResult::Failed => {
                    reasons.push(format!("{name}: {}", workload.reasons.join("; ")))
                }
                RowResult::Idle => findings.push(workload.idle_finding()),
            }
        }
        let is_unmeasured =
            |it: &WorkloadReport| matches!(it.result, RowResult::Idle | RowResult::Held);
        if self.seconds > 0.0 && self.has_idle_row() && self.workloads.iter().all(is_unmeasured) {
            reasons.push("no call succeeded".into());
        }
        let passed = reasons.is_empty() && self.stopped.is_none() && self.harm.is_none();
        let cause = self.cause();
        let stall = failing.iter().find(|outage| outage.is_stall());
        let limited_by = cause.as_ref().map(|it| it.bottleneck).or(stall.map(|it| it.bottleneck()));
        findings.extend(cause.as_ref().and_then(|cause| cause.advice.clone()));
        // Errors need a cause too.
        let has_errors = |outage: &Outage| {
            self.workloads
                .iter()
                .any(|it| it.result == RowResult::Failed && it.has_errors_in(outage))
        };
        let of_errors =
            others.iter().find(|it| has_errors(it) && cause.is_none() && it.member.is_some());
        let outage =
            failing.first().or(of_errors).copied().or(cause.and_then(|cause| cause.outage));
        let mut summary = self.summary(passed, limited_by, outage);
        if let Some(harm) = &self.harm {
            findings.push(std::mem::replace(&mut summary, "the cluster needs attention".into()));
            reasons.insert(0, printable(harm));
        }
        Verdict { passed, summary, reasons, limited_by, findings }
    }

    fn summary(
        &self,
        has_passed: bool,
        limit: Option<Bottleneck>,
        outage: Option<&Outage>,
    ) -> String {
        let load = self.load(self.scale);
        let seconds = number(self.seconds);
        let violated = self.workloads.iter().find(|it| !it.violations.is_empty());
        match (self.stopped, outage, limit) {
            (Some(Stop::Interrupted), ..) => format!("interrupted after {seconds} s"),
            (Some(Stop::Quota), ..) => format!("stopped after {seconds} s to stay below the quota"),
            (Some(Stop::Resource), ..) => {
                format!("stopped after {seconds} s to spare {}", self.exhausted())
            }
            (Some(Stop::Unreachable), ..) => {
                format!("stopped after {seconds} s: no member answers")
            }
            _ if has_passed && self.has_idle_row() => {
                format!("no threshold fails with {load}, but some workloads need a longer run")
            }
            _ if has_passed => format!("all thresholds hold with {load}"),
            _ if violated.is_some_and(|it| it.is_watch) => {
                format!("watch guarantees are violated with {load}")
            }
            _ if violated.is_some() => format!("guarantees are violated with {load}"),
            (_, Some(outage), _) => outage.describe(),
            (.., Some(Bottleneck::Generator)) => format!("the generator is too slow for {load}"),
            (.., Some(Bottleneck::Clients)) => {
                format!("the profile has too few clients for {load}")
            }
            (.., Some(Bottleneck::Link)) => format!("the link is too slow for {load}"),
            (.., Some(Bottleneck::Server)) => format!("this cluster does not carry {load}"),
            (.., Some(Bottleneck::Unknown)) => {
                format!("the run is too slow with {load}: cause unknown")
            }
            _ => format!("the run fails with {load}"),
        }
    }

    fn has_idle_row(&self) -> bool {
        self.workloads.iter().any(|it| it.result == RowResult::Idle)
    }

    /// The verdict of a search in which this run is the largest that passed.
    fn limit_verdict(&self, limit: &Limit) -> Verdict {
        let failed = limit.failed_step();
        let limited_by = failed.and_then(|step| step.verdict.limited_by);
        let at_least = if limit.is_exact() { "" } else { "at least " };
        let mut failure = None;
        let idle = self.workloads.iter().filter(|it| it.result == RowResult::Idle);
        let mut findings = Vec::from_iter(idle.map(WorkloadReport::idle_finding));
        if let Some(step) = failed {
            let with_load = |text: &String| format!("With {}: {text}", self.load(step.scale));
            failure = step.verdict.reasons.first().or(Some(&step.verdict.summary)).map(with_load);
            findings.extend(step.verdict.findings.iter().map(with_load));
        }
        let end = limit.ended_early.as_ref().map(|why| format!("The search ended early: {why}"));
        let summary = format!("this cluster carries {at_least}{}", self.load(self.scale));
        Verdict {
            passed: true,
            summary,
            reasons: failure.into_iter().chain(end).collect(),
            limited_by,
            findings,
        }
    }
}

/// A line for each of the first outages.
fn describe(outages: &[&Outage]) -> Vec<String> {
    const LINES_MAX: usize = 5;
    let more = outages.len().saturating_sub(LINES_MAX);
    let lines = outages.iter().take(LINES_MAX).map(|outage| outage.describe());
    lines.chain((more > 0).then(|| format!("and {more} further outages"))).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// 1,000 calls that were due in one second, after a change.
    pub(in super::super) fn run(change: impl FnOnce(&mut RunReport)) -> RunReport {
        let mut workload =
            WorkloadReport { rate: 1000.0, target_rate: Some(1001.0), ..WorkloadReport::default() };
        workload.latency.count = 1000;
        workload.latency.p99_ms = 5.0;
        let mut report =
            RunReport { workloads: vec![workload], seconds: 10.0, ..RunReport::default() };
        change(&mut report);
        report.judged()
    }

    fn judge(change: fn(&mut WorkloadReport)) -> (bool, Option<Bottleneck>) {
        let verdict = run(|report| change(&mut report.workloads[0])).verdict;
        (verdict.passed, verdict.limited_by)
    }

    #[test]
    fn each_threshold_fails_just_beyond_its_value() {
        let pass = (true, None);
        let slow = (false, Some(Bottleneck::Unknown));
        assert_eq!(judge(|it| it.thresholds.p99_ms = Some(5.0)), pass);
        assert_eq!(judge(|it| it.thresholds.p99_ms = Some(4.9)), slow);
        assert_eq!(judge(|it| it.thresholds.min_rate = Some(1000.0)), pass);
        assert_eq!(judge(|it| it.thresholds.min_rate = Some(1001.0)), slow);
        assert_eq!(judge(|it| it.unsent = 10), pass);
        assert_eq!(judge(|it| it.unsent = 11), slow);
        assert_eq!(judge(|it| (it.error_count, it.thresholds.error_share) = (10, 0.01)), pass);
        assert_eq!(judge(|it| (it.undelivered, it.thresholds.error_share) = (1, 1.0)), slow);
        assert_eq!(judge(|it| it.error_count = 1), (false, None));
        assert_eq!(judge(|it| it.violations = [("lost".into(), 1)].into()), (false, None));
    }

    #[test]
    fn missed_percentile_fails_with_any_number_of_calls() {
        for (calls, slow_calls, is_uncertain) in [
            (1, 1, true),
            (9, 1, true),
            (100, 2, true),
            (100, 9, true),
            (100, 10, false),
            (1000, 11, false),
        ] {
            let report = run(|report| {
                let workload = &mut report.workloads[0];
                workload.thresholds.p99_ms = Some(50.0);
                workload.histogram.record_ns(1_000_000, calls - slow_calls);
                workload.histogram.record_ns(90_000_000, slow_calls);
                workload.latency = workload.histogram.summary();
            });
            assert!(!report.verdict.passed, "{slow_calls} of {calls}");
            assert_eq!(report.verdict.findings[0].contains("A longer run"), is_uncertain);
        }
    }

    #[test]
    fn held_workload_needs_no_calls_but_hides_no_violation() {
        let held =
            || WorkloadReport { is_held: true, target_rate: Some(0.0), ..Default::default() };
        assert!(
            run(|it| it.workloads = vec![held()]).verdict.summary.starts_with("all thresholds")
        );
        let idle = WorkloadReport { target_rate: Some(0.01), ..Default::default() };
        assert!(!run(|it| it.workloads = vec![held(), idle]).verdict.passed);
        let violations = [("lost".into(), 1)].into();
        assert!(
            !run(|it| it.workloads.push(WorkloadReport { violations, ..held() })).verdict.passed
        );
    }

    #[test]
    fn p90_and_p95_have_thresholds_and_then_columns() {
        for (slow_calls, reasons) in [(50, ""), (51, "p95"), (100, "p95"), (101, "p90 p95")] {
            let report = run(|report| {
                let workload = &mut report.workloads[0];
                workload.thresholds.p90_ms = Some(50.0);
                workload.thresholds.p95_ms = Some(60.0);
                workload.histogram.record_ns(1_000_000, 1000 - slow_calls);
                workload.histogram.record_ns(90_000_000, slow_calls);
                workload.latency = workload.histogram.summary();
            });
            assert_eq!(report.workloads[0].missed_columns.join(" "), reasons);
            let text = report.report().to_string();
            assert!(text.contains("(≤ 50 ms)") && text.contains("(≤ 60 ms)"), "{text}");
        }
        assert!(!run(|_| ()).report().to_string().contains("p95"));
    }

    #[test]
    fn closed_loop_fails_when_it_stalls_for_over_a_fifth_of_its_time() {
        for (stall_ms, stalls, has_passed) in [(1500, 1, true), (2500, 1, false), (800, 4, false)] {
            let report = run(|report| {
                let workload = &mut report.workloads[0];
                workload.target_rate = None;
                workload.rate = 100.0;
                workload.histogram.record_ns(1_000_000, 10_000 - stall_ms * stalls);
                workload.histogram.record_ns(stall_ms * 1_000_000, stalls);
            });
            assert_eq!(report.verdict.passed, has_passed, "{stall_ms}");
        }
    }

    #[test]
    fn workload_without_calls_is_not_ok() {
        for (target_rate, result) in [(Some(0.01), RowResult::Idle), (None, RowResult::Failed)] {
            let report =
                run(|it| it.workloads.push(WorkloadReport { target_rate, ..Default::default() }));
            assert_eq!(report.workloads[1].result, result);
            assert_eq!(report.verdict.passed, result == RowResult::Idle);
        }
    }

    #[test]
    fn names_cannot_add_lines_to_the_verdict() {
        let report = run(|report| {
            report.unit = Some("\nPASS".into());
            report.workloads[0].name = "a\nPASS: \x1b".into();
            report.workloads[0].error_count = 1;
        });
        let text = report.report().to_string();
        assert!(
            !text.contains('\x1b') && !text.lines().any(|it| it.trim().starts_with("PASS")),
            "{text}"
        );
    }
}
