//! Finds the largest scale at which a profile passes: doubles it until a run fails, then bisects.

use std::io::Write;
use std::time::{Duration, Instant};

use crate::error::LoadError;
use crate::format::{megabytes, percent, printable};
use crate::load::profile::Profile;
use crate::report::{Limit, LimitStep, QuotaUse, RunReport, Stop};

/// The search ends when a scale fails that is at most this much above one that passed.
const PRECISION: f64 = 1.1;
/// A workload that lacks clients gets this many times as many, up to a maximum.
const CLIENTS_FACTOR: u64 = 4;
const CLIENTS_MAX: u64 = 16_384;

/// Calls `run` with scales from `first` on. Starts no run that is unlikely to end in `time_max`.
/// Returns the report of the largest scale that passed, or else of the last one.
pub(crate) fn find_limit(
    profile: &Profile,
    first: u64,
    time_max: Option<Duration>,
    mut run: impl FnMut(&Profile, u64) -> Result<RunReport, LoadError>,
) -> Result<RunReport, LoadError> {
    let start = Instant::now();
    let mut longest = Duration::ZERO;
    let mut limit = Limit::default();
    let mut best = None;
    let mut disturbed = None;
    let mut profile = profile.clone();
    let mut with_fewer_clients = None;
    let mut report = run(&profile, first)?;
    let mut run_start = start;
    loop {
        longest = longest.max(run_start.elapsed());
        // A repeated run replaces the earlier one.
        limit.steps.retain(|step| step.scale != report.scale);
        limit.steps.push(LimitStep::of(&report));
        let is_aborted = matches!(report.stopped, Some(Stop::Interrupted | Stop::Unreachable));
        let is_last = is_aborted || report.has_problems();
        let has_more_clients =
            !is_last && raise_clients(&mut profile, &report, with_fewer_clients.take());
        // One outage may have nothing to do with the load.
        let is_disturbed =
            !report.verdict.passed && report.stopped.is_none() && !report.outages.is_empty();
        let is_repeated = has_more_clients
            || !is_last && is_disturbed && disturbed.replace(report.scale) != Some(report.scale);
        let load = report.load(report.scale);
        let progress = match is_repeated {
            true if has_more_clients => format!("Trying {load} again, with more clients"),
            true => format!("Trying {load} again, after an outage"),
            false => report.verdict.line(),
        };
        // A closed terminal must not prevent the report.
        let _ = writeln!(std::io::stderr(), "{}", printable(&progress));
        if is_last {
            // A smaller run that passed must not hide this.
            best = None;
            break;
        }
        if report.verdict.passed {
            limit.carried = Some(report.scale);
            best = Some(report.clone());
        } else if has_more_clients {
            with_fewer_clients = Some(report.rate());
        } else if !is_repeated {
            limit.failed = Some(report.scale);
        }
        let Some(scale) = is_repeated.then_some(report.scale).or(next_scale(&limit)) else { break };
        limit.ended_early = if matches!(report.stopped, Some(Stop::Quota | Stop::Resource)) {
            Some(format!("no room for further runs in {}", report.exhausted()))
        } else {
            time_max.filter(|max| start.elapsed() + longest > *max).map(|_| "time limit".into())
        };
        if limit.ended_early.is_some() {
            break;
        }
        run_start = Instant::now();
        match run(&profile, scale) {
            Ok(next) => report = next,
            Err(error) => {
                limit.ended_early = Some(format!("scale {scale}: {error}"));
                break;
            }
        }
    }
    let quota_use = report.quota_use;
    let passed_before = limit.carried.filter(|scale| best.is_none() && *scale < report.scale);
    let mut report = RunReport { limit: Some(limit), quota_use, ..best.unwrap_or(report) };
    let passed_before = passed_before.map(|scale| report.load(scale));
    report
        .notes
        .extend(passed_before.map(|load| format!("An earlier run has passed with {load}.")));
    report.notes.extend(quota_use.map(describe_quota));
    Ok(report.judged())
}

fn describe_quota(used: QuotaUse) -> String {
    format!(
        "After the search, {} of the quota is in use ({} of {}). A compaction and `etcdctl defrag` free what the runs wrote.",
        percent(used.share()),
        megabytes(used.size_bytes as f64),
        megabytes(used.quota_bytes as f64)
    )
}

/// Gives more clients to the workloads that lack them, unless the profile fixes their number or the last raise
/// has not helped. `rate_before` is that of the same scale with fewer clients. Returns whether any workload got more.
fn raise_clients(profile: &mut Profile, report: &RunReport, rate_before: Option<f64>) -> bool {
    if report.stopped.is_some()
        || rate_before.is_some_and(|before| report.rate() < before * PRECISION)
    {
        return false;
    }
    let mut is_raised = false;
    for row in report.workloads.iter().filter(|row| row.lacks_clients()) {
        let clients = row.evidence.clients * CLIENTS_FACTOR;
        let spec =
            profile.workloads.iter_mut().find(|it| it.name == row.name && it.clients.is_none());
        if let Some(spec) =
            spec.filter(|it| clients <= CLIENTS_MAX && it.raised_clients < Some(clients))
        {
            spec.raised_clients = Some(clients);
            is_raised = true;
        }
    }
    is_raised
}

fn next_scale(limit: &Limit) -> Option<u64> {
    let carried = limit.carried.unwrap_or(0);
    let Some(failed) = limit.failed else { return carried.checked_mul(2) };
    let is_found = failed == carried + 1 || failed as f64 <= carried as f64 * PRECISION;
    (!is_found).then(|| carried.midpoint(failed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Outage, OutageKind, WorkloadReport};

    /// Above `capacity` the runs cannot send their load, and are stopped for `reason`.
    fn search(capacity: u64, reason: Option<Stop>) -> RunReport {
        let run = |_: &Profile, scale: u64| {
            let unsent = scale.saturating_sub(capacity);
            let workloads = vec![WorkloadReport {
                unsent,
                target_rate: Some(1.0),
                ..WorkloadReport::default()
            }];
            let stopped = if unsent > 0 { reason } else { None };
            let unit = Some("nodes".into());
            Ok(RunReport { scale, unit, workloads, stopped, ..RunReport::default() }.judged())
        };
        find_limit(&Profile::load("kubernetes").unwrap(), 100, None, run).unwrap()
    }

    #[test]
    fn limit_is_found_above_and_below_the_first_scale() {
        for capacity in [1, 7, 99, 100, 101, 5000, 123_456] {
            let report = search(capacity, None);
            assert!(report.verdict.passed && report.scale <= capacity, "{capacity}");
            assert!(report.scale as f64 * PRECISION >= capacity as f64, "{capacity}");
        }
        assert_eq!(search(400, None).verdict.summary, "this cluster carries at least 400 nodes");
        assert!(!search(0, None).verdict.passed);
    }

    #[test]
    fn one_outage_is_not_the_limit() {
        let mut runs = 0;
        let run = |_: &Profile, scale: u64| {
            runs += 1;
            let has_failed = runs == 2 || scale > 400;
            let outage = Outage { kind: OutageKind::Down, member: None, start: 0.0, end: 1.0 };
            let outages = Vec::from_iter(has_failed.then_some(outage));
            Ok(RunReport { scale, outages, ..RunReport::default() }.judged())
        };
        let report = find_limit(&Profile::load("kubernetes").unwrap(), 100, None, run).unwrap();
        assert_eq!(report.scale, 400);
    }

    #[test]
    fn stopped_search_claims_no_limit() {
        let summary = search(400, Some(Stop::Quota)).verdict.summary;
        assert_eq!(summary, "this cluster carries at least 400 nodes");
        assert!(!search(400, Some(Stop::Interrupted)).verdict.passed);
    }
}
