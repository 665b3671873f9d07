//! Whether a run has passed, and what limited it if not.

use serde::{Deserialize, Serialize};

use super::{Limit, RunReport, Stop, WorkloadReport};
use crate::format::{count, milliseconds, number, percent};

/// The share of the due calls that may be unsent: some are always waiting when the window ends.
const UNSENT_SHARE_MAX: f64 = 0.01;
/// A thread or machine that is busier than this delays calls by itself.
const BUSY_SHARE_MAX: f64 = 0.85;

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Thresholds {
    pub(crate) min_rate: Option<f64>,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) p999_ms: Option<f64>,
    pub(crate) max_ms: Option<f64>,
    pub(crate) error_share: f64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) passed: bool,
    pub(crate) summary: String,
    /// Why the run failed, or why the search for the limit ended.
    pub(crate) reasons: Vec<String>,
    pub(crate) limited_by: Option<Bottleneck>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Bottleneck {
    Server,
    Generator,
    Quota,
}

impl Verdict {
    pub(super) fn word(&self) -> &'static str {
        if self.passed { "PASS" } else { "FAIL" }
    }

    /// The summary with the first reason.
    pub(crate) fn line(&self) -> String {
        let reason = self.reasons.first().map(|it| format!(" ({it})")).unwrap_or_default();
        format!("{}: {}{reason}", self.word(), self.summary)
    }

    /// The reasons, and what follows from them.
    pub(super) fn details(&self) -> Vec<String> {
        let advice = self.limited_by.map(|bottleneck| match bottleneck {
            Bottleneck::Server => {
                "The server was the limit: the generator had time to spare, and waited for \
                 responses."
            }
            Bottleneck::Generator => {
                "The generator was the limit: give the workload more `threads`, or use several \
                 machines."
            }
            Bottleneck::Quota => "The quota was the limit: see --compact and --max-data.",
        });
        self.reasons.iter().cloned().chain(advice.map(str::to_owned)).collect()
    }
}

impl WorkloadReport {
    /// Whether all thresholds hold.
    pub(super) fn has_passed(&self) -> bool {
        self.failures().is_empty()
    }

    fn failures(&self) -> Vec<String> {
        let failures = self.speed_failures().into_iter().chain(self.error_failures());
        failures.chain(self.unreachable_rate()).collect()
    }

    /// A missed `min_rate` for which the profile is to blame, not the server or the generator.
    fn unreachable_rate(&self) -> Option<String> {
        let (min, due) = (self.thresholds.min_rate?, self.target_rate?);
        (self.rate.max(due) < min).then(|| {
            format!("only {}/s were due, below the `min_rate` of {}/s", number(due), number(min))
        })
    }

    fn sent(&self) -> f64 {
        self.latency.count as f64 + self.error_count as f64
    }

    fn speed_failures(&self) -> Vec<String> {
        let Self { latency, thresholds, .. } = self;
        let mut failures = Vec::new();
        let unsent_share = self.unsent as f64 / (self.sent() + self.unsent as f64).max(1.0);
        if unsent_share > UNSENT_SHARE_MAX {
            failures.push(format!("{} of the calls could not be sent", percent(unsent_share)));
        }
        if let Some(min) = thresholds.min_rate.filter(|min| self.rate < *min)
            && self.unreachable_rate().is_none()
        {
            failures.push(format!("the rate is {}/s, below {}/s", number(self.rate), number(min)));
        }
        for (name, value, max) in [
            ("p50", latency.p50_ms, thresholds.p50_ms),
            ("p99", latency.p99_ms, thresholds.p99_ms),
            ("p99.9", latency.p999_ms, thresholds.p999_ms),
            ("the maximum", latency.max_ms, thresholds.max_ms),
        ] {
            if let Some(max) = max.filter(|max| value > *max) {
                failures.push(format!(
                    "{name} is {}, above {}",
                    milliseconds(value),
                    milliseconds(max)
                ));
            }
        }
        failures
    }

    fn error_failures(&self) -> Vec<String> {
        let (errors, allowed) = (self.error_count as f64, self.thresholds.error_share);
        let errors = (errors > self.sent() * allowed)
            .then(|| format!("{} errors, above {}", number(errors), percent(allowed)));
        let violations = self.violations.iter().map(|(kind, it)| format!("{} {kind}", count(*it)));
        errors.into_iter().chain(violations).collect()
    }
}

impl RunReport {
    /// Sets the verdict.
    pub(crate) fn judged(self) -> Self {
        let verdict = match (self.run_verdict(), &self.limit) {
            (verdict, Some(limit)) if verdict.passed => self.limit_verdict(limit),
            (verdict, _) => verdict,
        };
        Self { verdict, ..self }
    }

    /// A scale in words: `100 nodes`.
    pub(super) fn load(&self, scale: u64) -> String {
        self.unit.as_ref().map_or("this load".into(), |unit| format!("{} {unit}", count(scale)))
    }

    fn run_verdict(&self) -> Verdict {
        let mut reasons = self.problems.clone();
        for workload in &self.workloads {
            let failures = workload.failures();
            if !failures.is_empty() {
                reasons.push(format!("{}: {}", workload.name, failures.join("; ")));
            }
        }
        if self.seconds > 0.0 && self.workloads.iter().all(|it| it.latency.count == 0) {
            reasons.push("no call succeeded".into());
        }
        let passed = reasons.is_empty() && self.stopped.is_none();
        let (load, seconds) = (self.load(self.scale), number(self.seconds));
        let limited_by = self.bottleneck();
        let summary = match (self.stopped, limited_by) {
            (Some(Stop::Interrupted), _) => format!("interrupted after {seconds} s"),
            (Some(Stop::Quota), _) => format!("stopped after {seconds} s to stay below the quota"),
            (Some(Stop::Unreachable), _) => format!("stopped after {seconds} s: no member answers"),
            (None, Some(Bottleneck::Generator)) => format!("the generator is too slow for {load}"),
            (None, Some(_)) => format!("this cluster does not carry {load}"),
            (None, None) if passed => format!("all thresholds hold with {load}"),
            (None, None) => format!("the run fails with {load}"),
        };
        Verdict { passed, summary, reasons, limited_by }
    }

    fn bottleneck(&self) -> Option<Bottleneck> {
        if let Some(stop) = self.stopped {
            return (stop == Stop::Quota).then_some(Bottleneck::Quota);
        }
        let slow = self.workloads.iter().filter(|workload| !workload.speed_failures().is_empty());
        let busy = slow.map(|workload| workload.generator_busy).reduce(f64::max)?;
        let is_saturated = busy.max(self.generator_cpu_share) > BUSY_SHARE_MAX;
        Some(if is_saturated { Bottleneck::Generator } else { Bottleneck::Server })
    }

    /// The verdict of a search in which this run is the largest that passed.
    fn limit_verdict(&self, limit: &Limit) -> Verdict {
        let failed = limit.steps.iter().find(|step| Some(step.scale) == limit.failed);
        let limited_by = failed.and_then(|step| step.verdict.limited_by);
        let is_exact =
            limit.ended_early.is_none() && matches!(limited_by, None | Some(Bottleneck::Server));
        let at_least = if is_exact { "" } else { "at least " };
        let failure = failed.map(|step| {
            let reason = step.verdict.reasons.first().unwrap_or(&step.verdict.summary);
            format!("With {}: {reason}", self.load(step.scale))
        });
        let end = limit.ended_early.as_ref().map(|why| format!("The search ended early: {why}"));
        let summary = format!("this cluster carries {at_least}{}", self.load(self.scale));
        Verdict {
            passed: true,
            summary,
            reasons: failure.into_iter().chain(end).collect(),
            limited_by,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether 1,000 calls in one second pass after a change, and what limits them.
    fn judge(change: fn(&mut WorkloadReport)) -> (bool, Option<Bottleneck>) {
        let mut workload = WorkloadReport { rate: 1000.0, ..WorkloadReport::default() };
        (workload.latency.count, workload.latency.p99_ms) = (1000, 5.0);
        change(&mut workload);
        let report = RunReport { workloads: vec![workload], ..RunReport::default() }.judged();
        (report.verdict.passed, report.verdict.limited_by)
    }

    #[test]
    fn each_threshold_fails_just_beyond_its_value() {
        let (pass, slow) = ((true, None), (false, Some(Bottleneck::Server)));
        assert_eq!(judge(|it| it.thresholds.p99_ms = Some(5.0)), pass);
        assert_eq!(judge(|it| it.thresholds.p99_ms = Some(4.9)), slow);
        assert_eq!(judge(|it| it.thresholds.min_rate = Some(1000.0)), pass);
        assert_eq!(judge(|it| it.thresholds.min_rate = Some(1001.0)), slow);
        assert_eq!(judge(|it| it.unsent = 10), pass);
        assert_eq!(judge(|it| it.unsent = 11), slow);
        assert_eq!(judge(|it| (it.error_count, it.thresholds.error_share) = (10, 0.01)), pass);
        assert_eq!(judge(|it| it.error_count = 1), (false, None));
        assert_eq!(judge(|it| it.violations = [("lost".into(), 1)].into()), (false, None));
    }

    #[test]
    fn busy_generator_is_named_as_the_limit() {
        let verdict = judge(|it| (it.unsent, it.generator_busy) = (500, 0.99));
        assert_eq!(verdict, (false, Some(Bottleneck::Generator)));
    }
}
