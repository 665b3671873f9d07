//! One report from those of generators that ran the same profile at the same time.

use std::path::PathBuf;

use crate::error::LoadError;
use crate::report::{RunReport, Thresholds, WorkloadReport, read_json};

/// Rates of runs that began further apart cannot be added.
const START_SPREAD_MS_MAX: u64 = 1000;

/// Reads the reports, of which there is at least one, and judges their sum.
pub(crate) fn merge(paths: &[PathBuf]) -> Result<RunReport, LoadError> {
    let mut sum: RunReport = read_json(&paths[0])?;
    for path in &paths[1..] {
        sum = add(sum, read_json(path)?, &path.to_string_lossy())?;
    }
    Ok(sum.judged())
}

/// Adds `other`, which was read from `file`, to `sum`.
fn add(mut sum: RunReport, mut other: RunReport, file: &str) -> Result<RunReport, LoadError> {
    if let Some(mismatch) = mismatch(&sum, &other) {
        return Err(LoadError::Usage(format!("cannot merge {file:?}: {mismatch}")));
    }
    sum.scale += other.scale;
    let seconds = sum.seconds.max(other.seconds);
    // A generator that was stopped made no calls in the rest of the time.
    for shorter in [&mut sum, &mut other].into_iter().filter(|it| it.seconds < seconds) {
        let share = std::mem::replace(&mut shorter.seconds, seconds) / seconds;
        shorter.workloads.iter_mut().for_each(|workload| workload.rate *= share);
    }
    sum.stopped = sum.stopped.or(other.stopped);
    sum.exhausted = sum.exhausted.or(other.exhausted);
    sum.harm = sum.harm.or(other.harm);
    sum.sent_bytes += other.sent_bytes;
    sum.received_bytes += other.received_bytes;
    sum.generator_cpu_share = sum.generator_cpu_share.max(other.generator_cpu_share);
    sum.fails_over &= other.fails_over;
    for outage in other.outages {
        // All generators see the outage of a member.
        let mut known = sum.outages.iter().filter(|it| it.member == outage.member);
        if !known.any(|it| it.start <= outage.end && outage.start <= it.end) {
            sum.outages.push(outage);
        }
    }
    sum.prefixes.extend(other.prefixes);
    sum.problems.extend(other.problems);
    other.notes.retain(|note| !sum.notes.contains(note));
    sum.notes.extend(other.notes);
    for member in other.members {
        if sum.members.iter().all(|known| known.endpoint != member.endpoint) {
            sum.members.push(member);
        }
    }
    for (workload, other) in sum.workloads.iter_mut().zip(other.workloads) {
        workload.add(other);
    }
    Ok(sum)
}

fn mismatch(one: &RunReport, other: &RunReport) -> Option<&'static str> {
    let [names, other_names] = [one, other].map(|it| it.workloads.iter().map(|it| &it.name));
    // Rates are added.
    let without_rate = |it: &WorkloadReport| Thresholds { min_rate: None, ..it.thresholds };
    let [limits, other_limits] = [one, other].map(|it| it.workloads.iter().map(without_rate));
    if !names.eq(other_names) {
        Some("it has other workloads")
    } else if !limits.eq(other_limits) {
        Some("it has other thresholds")
    } else if one.prefixes.iter().any(|prefix| other.prefixes.contains(prefix)) {
        Some("the same run is given twice")
    } else if one.started_unix_ms.abs_diff(other.started_unix_ms) > START_SPREAD_MS_MAX {
        Some("it began at another time; use the same --start-at")
    } else if one.seconds != other.seconds && one.stopped.or(other.stopped).is_none() {
        Some("it has another duration")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::json_line;

    /// A report as it is read from its file.
    fn report(prefix: &str, latency_ms: u64, calls: u64) -> RunReport {
        let mut workload = WorkloadReport { calls, ..WorkloadReport::default() };
        workload.histogram.record_ns(latency_ms * 1_000_000, calls);
        workload.thresholds.p99_ms = Some(50.0);
        let prefixes = vec![prefix.into()];
        let workloads = vec![workload];
        let report = RunReport { prefixes, workloads, ..RunReport::default() };
        serde_json::from_str(&json_line(&report)).unwrap()
    }

    #[test]
    fn percentiles_and_verdict_are_those_of_all_calls() {
        for (slow_calls, p99_ms) in [(5, 1.0), (20, 100.0)] {
            let sum =
                add(report("a", 1, 1000), report("b", 100, slow_calls), "b").unwrap().judged();
            assert_eq!(sum.workloads[0].calls, 1000 + slow_calls);
            assert_eq!(sum.workloads[0].latency.p99_ms.round(), p99_ms);
            assert_eq!(sum.verdict.passed, p99_ms < 50.0);
        }
    }

    #[test]
    fn runs_that_do_not_belong_together_are_refused() {
        let later = RunReport { started_unix_ms: 5000, ..report("b", 1, 1) };
        let longer = RunReport { seconds: 5.0, ..report("b", 1, 1) };
        let mut stricter = report("b", 1, 1);
        stricter.workloads[0].thresholds.p99_ms = Some(1.0);
        for other in [report("a", 1, 1), stricter, later, longer, RunReport::default()] {
            assert!(add(report("a", 1, 1), other, "b").is_err());
        }
    }
}
