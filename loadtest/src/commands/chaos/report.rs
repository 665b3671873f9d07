//! The results of a run, as its JSON has them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use castd_check::{CheckReport, Nanos, Problem, Tally};
use serde::Serialize;

use crate::load::usage::cpu_time;
use crate::report::WorkloadReport;

/// A fault may affect writes for this long after its end.
const AFTER_FAULT: Nanos = 3_000_000_000;

/// A fault that was injected, with its times in the history.
#[derive(Debug, Clone)]
pub(super) struct FinishedFault {
    pub(super) kind: String,
    /// The affected members.
    pub(super) text: String,
    pub(super) begin: Nanos,
    pub(super) end: Nanos,
}

/// A fault and its effect on clients.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct FaultReport {
    pub(super) kind: String,
    pub(super) text: String,
    pub(super) begin_seconds: f64,
    pub(super) end_seconds: f64,
    /// The longest time without a successful write during the fault or shortly after it.
    pub(super) write_gap_ms: f64,
}

/// Adds the effect on clients to the faults of a round. `successes` are the times of successful
/// writes in ascending order.
pub(super) fn fault_reports(faults: Vec<FinishedFault>, successes: &[Nanos]) -> Vec<FaultReport> {
    let mut next_begins: Vec<Nanos> = faults.iter().skip(1).map(|fault| fault.begin).collect();
    next_begins.push(Nanos::MAX);
    let seconds = |moment| Duration::from_nanos(moment).as_secs_f64();
    let report = |(fault, next_begin): (FinishedFault, Nanos)| FaultReport {
        write_gap_ms: write_gap_ms(successes, fault.begin, fault.end + AFTER_FAULT, next_begin),
        begin_seconds: seconds(fault.begin),
        end_seconds: seconds(fault.end),
        kind: fault.kind,
        text: fault.text,
    };
    faults.into_iter().zip(next_begins).map(report).collect()
}

/// The longest time without a successful write that overlaps `from..to`, without what lies after
/// `limit`.
pub(super) fn write_gap_ms(successes: &[Nanos], from: Nanos, to: Nanos, limit: Nanos) -> f64 {
    let first = successes.partition_point(|moment| *moment < from).saturating_sub(1);
    let gaps = successes[first..].windows(2).take_while(|pair| pair[0] < to);
    let longest = gaps.map(|pair| pair[1].min(limit) - pair[0].min(limit)).max().unwrap_or(0);
    Duration::from_nanos(longest).as_secs_f64() * 1e3
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct RoundReport {
    pub(super) seed: u64,
    pub(super) members: usize,
    pub(super) seconds: f64,
    /// Calls by outcome.
    pub(super) tally: Tally,
    pub(super) faults: Vec<FaultReport>,
    /// The longest time without a successful write.
    pub(super) write_gap_ms: f64,
    pub(super) check_report: CheckReport,
    /// Violated guarantees; empty if the round succeeded.
    pub(super) problems: Vec<Problem>,
    /// The number of problems that are crashes of etcd by a race of its own.
    #[serde(skip)]
    pub(super) etcd_races: usize,
    /// The directory with data and logs, if it was kept.
    pub(super) kept: Option<PathBuf>,
    pub(super) reopened_watches: usize,
    /// Packets delivered and lost, in a network of namespaces.
    pub(super) packets: Option<(u64, u64)>,
    /// CPU time of the processes that ran at the end.
    pub(super) servers_cpu_seconds: f64,
    /// The clients' calls in the first `load_seconds`, for the charts.
    #[serde(skip)]
    pub(super) calls: WorkloadReport,
    #[serde(skip)]
    pub(super) load_seconds: f64,
}

impl RoundReport {
    pub(super) fn outcome(&self) -> &'static str {
        if self.problems.is_empty() { "all guarantees held" } else { "FAILED" }
    }
}

/// All faults of one kind.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct KindReport {
    pub(super) count: usize,
    pub(super) median_write_gap_ms: f64,
    pub(super) longest_write_gap_ms: f64,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct ChaosReport {
    /// The versions of the programs.
    pub(super) server: String,
    pub(super) kinds: BTreeMap<String, KindReport>,
    pub(super) rounds: Vec<RoundReport>,
    generator_cpu_seconds: f64,
}

impl ChaosReport {
    pub(super) fn new(server: String, rounds: Vec<RoundReport>) -> Self {
        let mut gaps: BTreeMap<String, Vec<f64>> = BTreeMap::new();
        for fault in rounds.iter().flat_map(|round| &round.faults) {
            gaps.entry(fault.kind.clone()).or_default().push(fault.write_gap_ms);
        }
        let kinds = gaps.into_iter().map(|(kind, mut gaps)| {
            gaps.sort_unstable_by(f64::total_cmp);
            let median_write_gap_ms = gaps[gaps.len() / 2];
            let longest = gaps[gaps.len() - 1];
            let count = gaps.len();
            (kind, KindReport { count, median_write_gap_ms, longest_write_gap_ms: longest })
        });
        let generator_cpu_seconds = cpu_time(std::process::id()).unwrap_or_default().as_secs_f64();
        Self { server, kinds: kinds.collect(), rounds, generator_cpu_seconds }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.rounds.iter().all(|round| round.problems.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Nanos = 1_000_000_000;

    #[test]
    fn write_gap_overlaps_the_fault() {
        let successes = [1, 2, 3, 7, 8, 9, 20].map(|seconds| seconds * SECOND);
        let gap = |from, to| write_gap_ms(&successes, from * SECOND, to * SECOND, Nanos::MAX);
        assert_eq!(gap(0, 60), 11_000.0);
        assert_eq!(gap(4, 5), 4000.0);
        assert_eq!(gap(8, 9), 1000.0);
        assert_eq!(gap(30, 40), 0.0);
        assert_eq!(write_gap_ms(&[], 0, 1, Nanos::MAX), 0.0);
        let fault = |begin, end| FinishedFault {
            kind: "kind".into(),
            text: "text".into(),
            begin: begin * SECOND,
            end: end * SECOND,
        };
        // The second fault begins during the gap of the first one.
        let reports = fault_reports(vec![fault(2, 4), fault(6, 10)], &successes);
        let gaps: Vec<f64> = reports.iter().map(|report| report.write_gap_ms).collect();
        assert_eq!(gaps, [3000.0, 11_000.0]);
    }
}
