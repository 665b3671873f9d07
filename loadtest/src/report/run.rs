//! The results of `loadtest run`, as its JSON has them.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Span, verdict_word};
use crate::format::{count, number, printable};
use crate::load::driver::{Meter, PhaseCalls, Second};
use crate::load::latency::{Latencies, LatencySummary};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct RunReport {
    /// Follows from the other fields.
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
    /// The resource and the member for which the run was stopped.
    pub(crate) exhausted: Option<String>,
    /// Why other clients cannot write after the clean-up, and what helps.
    pub(crate) harm: Option<String>,
    /// After the clean-up.
    pub(crate) quota_use: Option<QuotaUse>,
    /// HTTP/2 in the window, without the overhead of TLS and TCP.
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
    /// Failures outside the workloads: of the history check, or of the clean-up.
    pub(crate) problems: Vec<String>,
    pub(crate) notes: Vec<String>,
    /// The share of all cores of its machine that the generator used.
    pub(crate) generator_cpu_share: f64,
    pub(crate) limit: Option<Limit>,
    pub(crate) phases: Vec<Span>,
    /// Whether clients moved to other members while one was down.
    pub(crate) fails_over: bool,
    pub(crate) outages: Vec<Outage>,
    pub(crate) workloads: Vec<WorkloadReport>,
    pub(crate) members: Vec<MemberReport>,
}

/// The size of a member's store, and its quota.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct QuotaUse {
    pub(crate) size_bytes: u64,
    pub(crate) quota_bytes: u64,
}

impl QuotaUse {
    pub(crate) fn share(self) -> f64 {
        self.size_bytes as f64 / self.quota_bytes as f64
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Thresholds {
    pub(crate) min_rate: Option<f64>,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p90_ms: Option<f64>,
    pub(crate) p95_ms: Option<f64>,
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
    /// What else was observed, and what follows from it.
    pub(crate) findings: Vec<String>,
}

/// Of several limits the verdict names the first in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Bottleneck {
    Quota,
    Resource,
    Generator,
    Clients,
    Link,
    Server,
    /// No measurement shows a cause.
    Unknown,
}

/// A time in which a member did not answer, or the generator did not run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Outage {
    pub(crate) kind: OutageKind,
    /// The endpoint; `None` for the generator.
    pub(crate) member: Option<String>,
    /// Seconds since the window began.
    pub(crate) start: f64,
    pub(crate) end: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OutageKind {
    /// The member came back as a new process.
    Restart,
    /// No connection was possible, and it is not known why.
    Down,
    /// Connections were lost, and the member's process went on.
    LinkCut,
    /// The member's machine accepted connections, and the member did not answer.
    Stall,
    /// Nothing passed the link.
    LinkStall,
    GeneratorPause,
}

/// Why a run ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stop {
    Interrupted,
    Quota,
    /// A member's disk, memory or connections were about to run out.
    Resource,
    Unreachable,
}

/// The calls of a workload, or the events of its watchers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct WorkloadReport {
    pub(crate) name: String,
    /// Whether `calls` are events, and latencies are the times from a put to its event.
    pub(crate) is_watch: bool,
    pub(crate) is_read: bool,
    /// Whether the workload has `rate = 0`, and only keeps its keys, leases, watchers and connections.
    #[serde(default)]
    pub(crate) is_held: bool,
    /// The calls that were due in each whole second.
    pub(crate) due_series: Vec<f64>,
    /// Calls a second that were due; only in the open loop.
    pub(crate) target_rate: Option<f64>,
    pub(crate) rate: f64,
    pub(crate) calls: u64,
    /// Calls that were due and not made.
    pub(crate) unsent: u64,
    pub(crate) error_count: u64,
    pub(crate) errors: BTreeMap<String, u64>,
    /// Broken guarantees, which no threshold allows.
    pub(crate) violations: BTreeMap<String, u64>,
    /// Events that were still on their way when the wait for them ended, or that a compaction had
    /// removed. No threshold allows them.
    pub(crate) undelivered: u64,
    /// The undelivered events that a compaction had removed.
    pub(crate) compacted_events: u64,
    /// Watchers that were cancelled because their revision was compacted, and that watched again.
    pub(crate) compacted: u64,
    /// The calls of a `txn` workload that put nothing, because their key had changed.
    pub(crate) conflicts: Option<u64>,
    /// The workload's settings, in TOML. A row of events has none.
    pub(crate) settings: BTreeMap<String, String>,
    /// One for each of the run's phases.
    pub(crate) phases: Vec<PhaseCalls>,
    pub(crate) latency: LatencySummary,
    pub(crate) thresholds: Thresholds,
    /// The largest share of its time in which a thread of the generator had work.
    pub(crate) generator_busy: f64,
    pub(crate) evidence: Evidence,
    /// Part of the verdict, like the next two fields.
    #[serde(skip_deserializing)]
    pub(crate) result: RowResult,
    #[serde(skip)]
    pub(crate) reasons: Vec<String>,
    #[serde(skip)]
    pub(crate) missed_columns: Vec<&'static str>,
    pub(crate) histogram: Latencies,
    pub(crate) series: Vec<Second>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RowResult {
    #[default]
    Ok,
    Failed,
    /// The workload has `rate = 0`, so it has no thresholds to meet.
    Held,
    /// No call or event was due in the window, so nothing was measured.
    Idle,
}

/// What shows why a workload was slow.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Evidence {
    pub(crate) clients: u64,
    /// The highest rate that was due, times `call_p50_ms`.
    pub(crate) clients_needed: f64,
    /// How long a call occupied its client, without the wait for a free client.
    pub(crate) call_min_ms: f64,
    pub(crate) call_p50_ms: f64,
    /// How late the generator's threads were woken.
    pub(crate) generator_lag: LatencySummary,
    /// The time in which at least one of them did not run.
    pub(crate) generator_paused_seconds: f64,
    /// These times, in seconds of the window.
    #[serde(skip)]
    pub(crate) generator_pauses: Vec<Range<f64>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub(crate) endpoint: String,
    /// `None` without metrics. Both programs report a `version` of etcd.
    pub(crate) program: Option<String>,
    pub(crate) version: String,
    /// The member whose metrics the series has. The endpoint may lead to several.
    pub(crate) id: Option<String>,
    /// The limit of client connections.
    pub(crate) connections_max: Option<f64>,
    /// The time of the quickest `Status` call, which does no work. 0 if only metrics were read.
    pub(crate) round_trip_ms: f64,
    pub(crate) status_latency: LatencySummary,
    pub(crate) series: Vec<MemberSample>,
}

/// A member's metrics since the sample before.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct MemberSample {
    pub(crate) second: f64,
    pub(crate) cpu_cores: Option<f64>,
    pub(crate) memory_bytes: Option<f64>,
    /// For etcd, all open descriptors.
    pub(crate) connections: Option<f64>,
    pub(crate) fsync_mean_ms: Option<f64>,
    /// Seconds in each second for which a CPU limit stopped the member.
    pub(crate) cpu_throttled: Option<f64>,
    /// The times of requests inside the member. Before etcd 3.7, those of writes are the times of fsyncs.
    pub(crate) read_mean_ms: Option<f64>,
    pub(crate) read_max_ms: Option<f64>,
    pub(crate) write_mean_ms: Option<f64>,
    pub(crate) write_max_ms: Option<f64>,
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
    /// The rows that have measured something.
    pub(crate) workloads: Vec<StepWorkload>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StepWorkload {
    pub(crate) name: String,
    pub(crate) is_watch: bool,
    pub(crate) rate: f64,
    pub(crate) p99_ms: f64,
}

impl RunReport {
    /// The rows that count watch events if `is_watch`, otherwise those that count calls.
    pub(super) fn rows(&self, is_watch: bool) -> impl Iterator<Item = &WorkloadReport> {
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

    /// Whether something went wrong that overload does not explain.
    pub(crate) fn has_problems(&self) -> bool {
        self.harm.is_some()
            || !self.problems.is_empty()
            || self.workloads.iter().any(|it| !it.violations.is_empty())
    }

    /// The resource for which the run was stopped.
    pub(crate) fn exhausted(&self) -> String {
        printable(self.exhausted.as_deref().unwrap_or_default())
    }

    /// Bytes of the window as a rate.
    pub(crate) fn bit_rate(&self, bytes: u64) -> String {
        format!("{} Mbit/s", number(8.0 * bytes as f64 / 1e6 / self.seconds.max(1e-3)))
    }

    /// A scale in words: `100 nodes`.
    pub(crate) fn load(&self, scale: u64) -> String {
        let in_unit = |unit: &String| format!("{} {}", count(scale), printable(unit));
        self.unit.as_ref().map_or("this load".into(), in_unit)
    }
}

impl MemberReport {
    /// False for a member that only `--metrics-urls` names.
    pub(crate) fn is_endpoint(&self) -> bool {
        self.round_trip_ms > 0.0
    }

    /// The mean of the samples that have a value.
    pub(crate) fn mean(&self, value: impl Fn(&MemberSample) -> Option<f64>) -> Option<f64> {
        let values: Vec<f64> = self.series.iter().filter_map(value).collect();
        (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
    }
}

impl Verdict {
    /// The summary with the first reason.
    pub(crate) fn line(&self) -> String {
        let reason = self.reasons.first().map(|it| format!(" ({it})")).unwrap_or_default();
        format!("{}: {}{reason}", verdict_word(self.passed), self.summary)
    }
}

impl OutageKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Restart => "restart",
            Self::Down => "member down",
            Self::LinkCut => "link cut",
            Self::Stall => "member stalled",
            Self::LinkStall => "link stalled",
            Self::GeneratorPause => "generator paused",
        }
    }
}

impl Outage {
    /// The times in which a thread of any workload did not run.
    pub(crate) fn of_generator(workloads: &[WorkloadReport]) -> impl Iterator<Item = Self> + use<> {
        let pauses = workloads.iter().flat_map(|it| it.evidence.generator_pauses.iter().cloned());
        let kind = OutageKind::GeneratorPause;
        let outage = move |Range { start, end }| Self { kind, member: None, start, end };
        union(pauses.collect()).into_iter().map(outage)
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.end - self.start
    }
}

/// The same times without overlaps, in order.
fn union(mut times: Vec<Range<f64>>) -> Vec<Range<f64>> {
    times.sort_by(|one, other| one.start.total_cmp(&other.start));
    times.dedup_by(|next, kept| {
        let overlaps = next.start <= kept.end;
        kept.end = if overlaps { kept.end.max(next.end) } else { kept.end };
        overlaps
    });
    times
}

impl WorkloadReport {
    pub(crate) fn p95_ms(&self) -> f64 {
        self.histogram.quantile_ms(0.95)
    }

    /// Ends the recording of `meter`.
    pub(crate) fn new(
        name: &str,
        meter: &Meter,
        errors: BTreeMap<String, u64>,
        seconds: f64,
    ) -> Self {
        let name = name.to_owned();
        let reading = meter.finish(seconds);
        let generator_pauses = union(reading.pauses);
        Self {
            name,
            rate: if seconds > 0.0 { reading.calls as f64 / seconds } else { 0.0 },
            calls: reading.calls,
            error_count: errors.values().sum(),
            errors,
            latency: reading.latencies.summary(),
            generator_busy: reading.busy,
            evidence: Evidence {
                generator_lag: reading.lags.summary(),
                generator_paused_seconds: generator_pauses.iter().map(|it| it.end - it.start).sum(),
                generator_pauses,
                ..Evidence::default()
            },
            histogram: reading.latencies,
            series: reading.series,
            phases: reading.phases,
            ..Self::default()
        }
    }
}

impl Limit {
    pub(crate) fn failed_step(&self) -> Option<&LimitStep> {
        self.steps.iter().find(|step| Some(step.scale) == self.failed)
    }

    /// Whether the server was shown to be the limit. Otherwise `carried` is only a lower bound.
    pub(crate) fn is_exact(&self) -> bool {
        let limited_by = self.failed_step().and_then(|step| step.verdict.limited_by);
        self.ended_early.is_none() && limited_by == Some(Bottleneck::Server)
    }
}

impl LimitStep {
    pub(crate) fn of(report: &RunReport) -> Self {
        let measured = report.workloads.iter().filter(|row| row.latency.count > 0);
        let workloads = measured.map(|row| StepWorkload {
            name: row.name.clone(),
            is_watch: row.is_watch,
            rate: row.rate,
            p99_ms: row.latency.p99_ms,
        });
        Self {
            scale: report.scale,
            rate: report.rate(),
            p99_ms: report.latency().p99_ms,
            verdict: report.verdict.clone(),
            workloads: workloads.collect(),
        }
    }
}
