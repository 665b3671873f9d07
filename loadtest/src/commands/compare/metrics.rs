//! What is measured of a workload, and how it is printed.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Serialize, Serializer};

use crate::format::number;
use crate::report::{RunReport, SingleReport, WorkloadReport};

/// A column of the result tables. Columns are ordered by their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Metric {
    column: u8,
    pub(super) name: &'static str,
    unit: &'static str,
}

const fn metric(column: u8, name: &'static str, unit: &'static str) -> Metric {
    Metric { column, name, unit }
}

/// Calls or events a second.
pub(super) const RATE: Metric = metric(0, "rate", "/s");
pub(super) const P50: Metric = metric(1, "p50", "ms");
pub(super) const P99: Metric = metric(2, "p99", "ms");
pub(super) const SERVER_CPU: Metric = metric(3, "server CPU", "us/op");
pub(super) const GENERATOR_CPU: Metric = metric(4, "generator CPU", "us/op");
pub(super) const PEAK_RSS: Metric = metric(5, "peak RSS", "MiB");
/// Resident memory that is not backed by a file.
pub(super) const ANON: Metric = metric(6, "anonymous", "MiB");
/// Bytes written to storage.
pub(super) const WRITTEN: Metric = metric(7, "written", "B/op");
/// Size of the data directories.
pub(super) const DISK: Metric = metric(8, "disk", "MiB");
/// From starting the process to its first response.
pub(super) const READY: Metric = metric(9, "ready", "s");
/// The longest time without a successful write while members end or restart.
pub(super) const WRITE_GAP: Metric = metric(10, "write gap", "ms");
/// The longest time that a write waited for its response.
pub(super) const SLOWEST: Metric = metric(11, "slowest", "ms");
pub(super) const FAILED: Metric = metric(12, "failed", "writes");
/// Acknowledged writes that a member does not have.
pub(super) const LOST: Metric = metric(13, "lost", "writes");
/// Until a member had caught up.
pub(super) const CAUGHT_UP: Metric = metric(14, "caught up", "s");
pub(super) const P99_BEFORE: Metric = metric(15, "p99 before", "ms");
pub(super) const P99_GROWTH: Metric = metric(16, "p99 growth", "times");
pub(super) const PUTS: Metric = metric(18, "puts", "/s");
/// Puts a second without watchers.
pub(super) const PUTS_ALONE: Metric = metric(19, "puts alone", "/s");
pub(super) const PUTS_RATIO: Metric = metric(20, "puts ratio", "times");
pub(super) const PUT_CPU: Metric = metric(21, "put CPU", "us/put");
pub(super) const WATCHER_RSS: Metric = metric(23, "RSS per watcher", "B");
/// The write gap before any member ends.
pub(super) const GAP_BEFORE: Metric = metric(30, "gap before", "ms");
/// Failed writes that are stored nevertheless.
pub(super) const APPLIED: Metric = metric(31, "applied", "writes");
pub(super) const LEADER_CPU: Metric = metric(32, "leader CPU", "us/op");
/// The mean of the followers.
pub(super) const FOLLOWER_CPU: Metric = metric(33, "follower CPU", "us/op");
/// The largest simulated Kubernetes cluster that the server handled.
pub(super) const CARRIES: Metric = metric(34, "carries", "nodes");
/// The smallest simulated Kubernetes cluster that failed because of the server, or for an unknown reason.
pub(super) const FAILS_AT: Metric = metric(35, "fails at", "nodes");
/// The latency of another client, and its ratio to that of the load.
pub(super) const BYSTANDER_P99: Metric = metric(36, "bystander p99", "ms");
pub(super) const BYSTANDER_SHARE: Metric = metric(37, "bystander ratio", "times");
/// Until the last watcher of a killed member had received an event from another member.
pub(super) const RESUMED: Metric = metric(38, "resumed", "s");
pub(super) const ELECTIONS: Metric = metric(39, "elections", "terms");
/// The part of [`READY`] that a restore takes.
pub(super) const RESTORE: Metric = metric(40, "restore", "s");
/// Name and CPU metric of each thread that castd starts at most once, however many cores it has.
const SINGLE_THREADS: [(&str, Metric); 4] = [
    ("consensus", metric(41, "consensus CPU", "us/op")),
    ("wal-writer", metric(42, "WAL CPU", "us/op")),
    ("mvcc", metric(43, "Mvcc CPU", "us/op")),
    ("peer-transport", metric(51, "PeerTransport CPU", "us/op")),
];
pub(super) const P999: Metric = metric(44, "p99.9", "ms");
/// CPU time of a command-line client.
pub(super) const COMMAND_CPU: Metric = metric(45, "command CPU", "ms");
/// [`CARRIES`] and [`FAILS_AT`] for a profile whose unit is not nodes.
pub(super) const CARRIED_SCALE: Metric = metric(46, "carried", "scale");
pub(super) const FAILED_SCALE: Metric = metric(47, "failed at", "scale");

pub(super) const LEADER_CPU_BEFORE: Metric = metric(48, "leader CPU before", "us/op");
pub(super) const LEADER_CPU_GROWTH: Metric = metric(49, "leader CPU growth", "times");
pub(super) const REPLICA_CPU: Metric = metric(50, "replica CPU", "us/op");

/// The figures that the page has of a work, unless the work is a profile.
pub(super) const PAGE_METRICS: [Metric; 12] = [
    RATE,
    P50,
    P99,
    BYSTANDER_P99,
    SERVER_CPU,
    PEAK_RSS,
    READY,
    WRITE_GAP,
    LOST,
    CAUGHT_UP,
    RESUMED,
    ELECTIONS,
];

impl Metric {
    /// The heading of a column with values.
    pub(super) fn heading(self) -> String {
        format!("{} {}", self.name, self.unit)
    }

    pub(super) fn format(self, value: f64) -> String {
        match self.unit {
            "MiB" => thousands(value / f64::from(1 << 20)),
            "B" | "B/op" | "writes" | "nodes" | "scale" | "terms" => thousands(value),
            _ => match value.abs() {
                v if v >= 1000.0 => thousands(value),
                v if v >= 100.0 => format!("{value:.0}"),
                v if v >= 10.0 => format!("{value:.1}"),
                v if v >= 1.0 => format!("{value:.2}"),
                _ => format!("{value:.3}"),
            },
        }
    }
}

impl Serialize for Metric {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name)
    }
}

fn thousands(value: f64) -> String {
    number(value.round())
}

/// Values in the units of their metrics; MiB are bytes.
pub(super) type Metrics = BTreeMap<Metric, f64>;

/// The result of one workload on one server.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Row {
    pub(super) work: String,
    pub(super) server: String,
    /// Set if the workload is compared with empty calls of as many clients.
    pub(super) clients: Option<usize>,
    pub(super) metrics: Metrics,
    /// Failed calls, missing or wrong events, lost writes.
    pub(super) failures: u64,
    /// The failures that `--max-errors` does not allow.
    #[serde(skip)]
    pub(super) broken_guarantees: u64,
    /// Whether no call has succeeded.
    #[serde(skip)]
    pub(super) has_only_failures: bool,
    /// Failed calls by error text.
    pub(super) errors: BTreeMap<String, u64>,
    /// The operations by second, for the charts.
    #[serde(skip)]
    pub(super) timeline: Option<WorkloadReport>,
    /// Set in the row of a whole profile.
    #[serde(skip)]
    pub(super) run: Option<Box<RunReport>>,
    /// Whether the row is that of one workload in a profile.
    #[serde(skip)]
    pub(super) is_part_of_profile: bool,
}

impl Row {
    pub(super) fn new(work: &str, server: &str, metrics: Metrics) -> Self {
        Self { work: work.to_owned(), server: server.to_owned(), metrics, ..Self::default() }
    }

    /// The row of a report. With watchers its operations are events, else calls.
    pub(super) fn from_report(work: &str, server: &str, report: &SingleReport) -> Self {
        let mut metrics = Metrics::from([
            (RATE, report.calls_per_second),
            (P50, report.latency.p50_ms),
            (P99, report.latency.p99_ms),
            (P999, report.latency.p999_ms),
            (GENERATOR_CPU, report.generator_cpu_us_per_call),
        ]);
        if let Some(server) = &report.server {
            metrics.insert(SERVER_CPU, server.cpu_us_per_call);
            metrics.insert(PEAK_RSS, server.memory.rss_peak_bytes as f64);
            metrics.insert(ANON, server.memory.anon_bytes as f64);
            metrics.insert(WRITTEN, server.written_bytes_per_call);
        }
        let errors = report.all_errors();
        if let Some(watch) = &report.watch {
            metrics.insert(RATE, watch.events_per_second);
            metrics.insert(P50, watch.latency.p50_ms);
            metrics.insert(P99, watch.latency.p99_ms);
            metrics.insert(P999, watch.latency.p999_ms);
            metrics.insert(GENERATOR_CPU, watch.generator_cpu_us_per_event);
            metrics.extend(watch.server_cpu_us_per_event.map(|cpu| (SERVER_CPU, cpu)));
            metrics.remove(&WRITTEN);
        }
        let meter = report.watch.as_ref().map_or(&report.meter, |watch| &watch.meter);
        let timeline = Some(WorkloadReport::new(server, meter, errors.clone(), report.seconds));
        let has_only_failures = report.latency.count == 0 && report.failures() > 0;
        Self {
            failures: report.failures(),
            broken_guarantees: report.broken_guarantees(),
            has_only_failures,
            errors,
            timeline,
            ..Self::new(work, server, metrics)
        }
    }

    /// Adds the CPU time of the [`SINGLE_THREADS`] of the process `leader`, if it is a castd.
    pub(super) fn add_cpu_by_thread(&mut self, report: &SingleReport, leader: u32) {
        let mut processes = report.server.iter().flat_map(|server| &server.processes);
        let Some(leader) = processes.find(|process| process.pid == leader) else { return };
        for (thread, metric) in SINGLE_THREADS {
            self.metrics.extend(leader.threads.get(thread).map(|cpu| (metric, *cpu)));
        }
    }

    /// Divides the server's CPU time between the process `leader` and the others, if there are any.
    pub(super) fn add_cpu_by_role(&mut self, report: &SingleReport, leader: u32) {
        let Some(server) = report.server.as_ref().filter(|it| it.processes.len() > 1) else {
            return;
        };
        let followers = (server.processes.len() - 1) as f64;
        for process in &server.processes {
            let (metric, count) =
                if process.pid == leader { (LEADER_CPU, 1.0) } else { (FOLLOWER_CPU, followers) };
            *self.metrics.entry(metric).or_default() += process.cpu_us_per_call / count;
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:<14} {:<14}", self.work, self.server)?;
        for (metric, value) in &self.metrics {
            write!(out, "  {} {} {}", metric.name, metric.format(*value), metric.unit)?;
        }
        if self.failures > 0 {
            write!(out, "  {} FAILURES", self.failures)?;
        }
        self.errors.iter().try_for_each(|(text, count)| write!(out, "\n  {count:>8} x {text}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_significant_digits() {
        assert_eq!(RATE.format(1_234_567.8), "1,234,568");
        assert_eq!(RATE.format(123.4), "123");
        assert_eq!(RATE.format(66.12), "66.1");
        assert_eq!(P99.format(0.1234), "0.123");
        assert_eq!(PEAK_RSS.format(104_857_600.0), "100");
        assert_eq!(WRITTEN.format(8254.3), "8,254");
    }
}
