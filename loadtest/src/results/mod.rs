//! The report of `loadtest run`, and what is made of it. Nothing here talks to a server.
//!
//! | module | content |
//! |---|---|
//! | [`verdict`] | thresholds, and what limited the load |
//! | [`text`], [`page`] | tables for the terminal; the HTML page |
//! | [`merge`] | one report from those of several generators |
//! | [`diff`] | what changed between runs |

pub(crate) mod diff;
mod merge;
mod page;
mod text;
mod verdict;

pub(crate) use merge::merge;
pub(crate) use page::load_charts;
pub(crate) use verdict::{Bottleneck, Thresholds, Verdict};

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::driver::{Reading, Second};
use crate::html::Span;
use crate::latency::{Latencies, LatencySummary};
use crate::work::watch::MISSING;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct RunReport {
    /// Follows from the other fields, see [`RunReport::judged`].
    pub(crate) verdict: Verdict,
    pub(crate) profile: String,
    pub(crate) scale: u64,
    /// What the scale counts; `None` if the load does not depend on it.
    pub(crate) unit: Option<String>,
    /// The prefix of the keys of each generator.
    pub(crate) prefixes: Vec<String>,
    /// When the measured window began.
    pub(crate) started_unix_ms: u64,
    /// Length of the measured window.
    pub(crate) seconds: f64,
    pub(crate) stopped: Option<Stop>,
    /// Failures outside the workloads: of the history check, or of the clean-up.
    pub(crate) problems: Vec<String>,
    pub(crate) notes: Vec<String>,
    /// The share of all cores of its machine that the generator used.
    pub(crate) generator_cpu_share: f64,
    pub(crate) limit: Option<Limit>,
    pub(crate) phases: Vec<Span>,
    pub(crate) workloads: Vec<WorkloadReport>,
    pub(crate) members: Vec<MemberReport>,
}

/// Why a run ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stop {
    Interrupted,
    Quota,
    Unreachable,
}

/// The calls of a workload, or the events of its watchers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct WorkloadReport {
    pub(crate) name: String,
    /// Whether `calls` are events, and latencies are the times from a put to its event.
    pub(crate) is_watch: bool,
    /// Calls a second that were due; only in the open loop.
    pub(crate) target_rate: Option<f64>,
    pub(crate) rate: f64,
    pub(crate) calls: u64,
    /// Calls that were due and not made.
    pub(crate) unsent: u64,
    pub(crate) error_count: u64,
    pub(crate) errors: BTreeMap<String, u64>,
    /// Violated watch guarantees, which no threshold allows.
    pub(crate) violations: BTreeMap<String, u64>,
    pub(crate) latency: LatencySummary,
    pub(crate) thresholds: Thresholds,
    /// The largest share of its time in which a thread of the generator had work.
    pub(crate) generator_busy: f64,
    pub(crate) histogram: Latencies,
    pub(crate) series: Vec<Second>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub(crate) endpoint: String,
    pub(crate) version: String,
    pub(crate) series: Vec<MemberSample>,
}

/// A member's metrics since the sample before.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct MemberSample {
    pub(crate) second: f64,
    pub(crate) cpu_cores: Option<f64>,
    pub(crate) memory_bytes: Option<f64>,
    pub(crate) fsync_mean_ms: Option<f64>,
    pub(crate) size_bytes: Option<f64>,
    pub(crate) elections: Option<f64>,
}

/// The result of `--find-limit`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Limit {
    /// The largest scale that passed.
    pub(crate) carried: Option<u64>,
    /// The smallest scale that failed.
    pub(crate) failed: Option<u64>,
    /// Why the search ended before these were close.
    pub(crate) ended_early: Option<String>,
    pub(crate) steps: Vec<LimitStep>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct LimitStep {
    pub(crate) scale: u64,
    pub(crate) rate: f64,
    pub(crate) p99_ms: f64,
    pub(crate) verdict: Verdict,
}

impl RunReport {
    /// The rows that count watch events if `is_watch`, otherwise those that count calls.
    fn rows(&self, is_watch: bool) -> impl Iterator<Item = &WorkloadReport> {
        self.workloads.iter().filter(move |workload| workload.is_watch == is_watch)
    }

    /// Calls a second of all workloads.
    pub(crate) fn rate(&self) -> f64 {
        self.rows(false).map(|workload| workload.rate).sum()
    }

    /// Latencies of the calls of all workloads.
    pub(crate) fn latency(&self) -> LatencySummary {
        let mut all = Latencies::default();
        self.rows(false).for_each(|workload| all.merge(&workload.histogram));
        all.summary()
    }

    /// Whether something went wrong that overload does not explain. It explains missing events.
    pub(crate) fn has_problems(&self) -> bool {
        let mut violations = self.workloads.iter().flat_map(|it| it.violations.keys());
        !self.problems.is_empty() || violations.any(|kind| kind != MISSING)
    }
}

impl WorkloadReport {
    pub(crate) fn new(
        name: String,
        reading: Reading,
        errors: BTreeMap<String, u64>,
        seconds: f64,
    ) -> Self {
        Self {
            name,
            rate: if seconds > 0.0 { reading.calls as f64 / seconds } else { 0.0 },
            calls: reading.calls,
            error_count: errors.values().sum(),
            errors,
            latency: reading.latencies.summary(),
            generator_busy: reading.busy,
            histogram: reading.latencies,
            series: reading.series,
            ..Self::default()
        }
    }
}

impl LimitStep {
    pub(crate) fn of(report: &RunReport) -> Self {
        let (rate, p99_ms) = (report.rate(), report.latency().p99_ms);
        Self { scale: report.scale, rate, p99_ms, verdict: report.verdict.clone() }
    }
}
