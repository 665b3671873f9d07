//! What changed between runs, and whether their spread supports the claim.
//!
//! The intervals of all metrics hold together with 95% confidence (Bonferroni). One run cannot show how much
//! whole runs differ, so small changes are not claimed.

mod change;
mod input;
mod page;
mod statistics;

pub(crate) use input::Run;
pub(crate) use page::add_page;

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use super::run::{STALL_SECONDS_MIN, UNSENT_SHARE_MAX};
use crate::error::LoadError;
use crate::format::{Table, count, milliseconds, number, printable};
use crate::report::{Limit, Report};
use change::{Change, EVIDENT_RATIO, Finding, Metric};
use input::{FIGURES, Workload};
use statistics::mean;

const FALSE_CLAIM_PROBABILITY: f64 = 0.05;
/// Shares of errors or unsent calls that differ by less than this factor count as equal.
const FAILURES_RATIO_MIN: f64 = 1.5;
/// Conflicts are a matter of chance up to this share of the calls.
const CONFLICTS_SHARE_MAX: f64 = 0.05;
/// Limits that differ by less than this factor count as equal. Each is known to 10%.
const LIMIT_RATIO_MIN: f64 = 1.25;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Diff {
    changes: Vec<Change>,
    /// Differences that need no statistics.
    notes: Vec<String>,
    better: usize,
    worse: usize,
}

impl Diff {
    pub(crate) fn new(before: &[Run], after: &[Run]) -> Result<Self, LoadError> {
        let workloads = before.iter().chain(after).flat_map(|run| &run.workloads);
        let names: BTreeSet<&str> = workloads.map(|workload| workload.name.as_str()).collect();
        let probability = FALSE_CLAIM_PROBABILITY / (names.len() * Metric::TESTED.len()) as f64;
        let mut diff = Self::default();
        let runs = || before.iter().chain(after);
        let has_one_scale = runs().filter_map(|run| run.scale).collect::<BTreeSet<_>>().len() <= 1;
        if !has_one_scale {
            diff.notes.push("the runs had different scales, so their rows are not compared".into());
        }
        let has_paused = runs().any(|run| run.paused_for_quota);
        if has_paused {
            diff.notes.push("calls waited to spare the quota, so the rows are not compared".into());
        }
        // A run may fail or stop only because its scale was larger.
        let scales = means([before, after], |run| Some(run.scale? as f64));
        let scale_change = scales.map_or(0.0, |(before, after)| after - before);
        let [was_stopped, is_stopped] =
            [before, after].map(|runs| runs.iter().any(|run| run.stopped.is_some()));
        if was_stopped || is_stopped {
            let note = "a run was stopped before its end".into();
            diff.add_note(note, is_stopped && !was_stopped && scale_change <= 0.0, false);
        }
        diff.compare_verdicts([before, after], scale_change);
        diff.compare_limits([before, after]);
        if has_one_scale {
            diff.compare_figures([before, after]);
        }
        let mut shares_workload = false;
        for name in names {
            let sides = [before, after]
                .map(|runs| runs.iter().map(|run| run.workload(name)).collect::<Option<Vec<_>>>());
            let [Some(before), Some(after)] = sides else {
                diff.notes.push(format!("{name}: not in all reports"));
                continue;
            };
            let sides = [&before[..], &after];
            shares_workload = true;
            diff.compare_failures("violations", sides, 0.0, |it| it.violations.values().sum());
            if !has_one_scale || has_paused {
                continue;
            }
            diff.compare_failures("errors", sides, 0.0, |it| it.error_count);
            diff.compare_failures("unsent calls", sides, UNSENT_SHARE_MAX, |it| it.unsent);
            diff.compare_failures("undelivered events", sides, 0.0, |it| it.undelivered);
            diff.compare_failures("conflicts", sides, CONFLICTS_SHARE_MAX, |it| {
                it.conflicts.unwrap_or(0)
            });
            let metrics = Metric::TESTED.into_iter().chain([Metric::P999, Metric::Max]);
            diff.changes
                .extend(metrics.filter_map(|metric| Change::new(metric, sides, probability)));
        }
        if !shares_workload {
            return Err(LoadError::Usage("the reports share no workload".into()));
        }
        // The rest of a stopped run may have been slower.
        for change in
            diff.changes.iter_mut().filter(|it| is_stopped && it.finding == Finding::Better)
        {
            change.finding = Finding::TooFewSamples;
        }
        let count = |finding| diff.changes.iter().filter(|it| it.finding == finding).count();
        diff.better += count(Finding::Better);
        diff.worse += count(Finding::Worse);
        Ok(diff)
    }

    /// It has passed if nothing became worse.
    pub(crate) fn report(&self) -> Report {
        Report { listing: Some(self.to_string()), ..Report::new(self.worse == 0, self) }
    }

    fn compare_figures(&mut self, sides: [&[Run]; 2]) {
        for figure in FIGURES {
            let Some((before, after)) = means(sides, figure.of) else { continue };
            let counts = figure.difference_min.is_some_and(|min| (after - before).abs() >= min)
                && before.max(after) >= EVIDENT_RATIO * before.min(after);
            let note =
                format!("{}: {} before, {} after", figure.name, number(before), number(after));
            self.add_note(note, counts && after > before, counts && after < before);
        }
    }

    fn compare_verdicts(&mut self, sides: [&[Run]; 2], scale_change: f64) {
        if let Some((before, after)) =
            means(sides, |run| Some(f64::from(u8::from(run.verdict.as_ref()?.passed))))
            && before != after
        {
            let verdicts =
                sides[usize::from(after < before)].iter().filter_map(|run| run.verdict.as_ref());
            let failed: String =
                verdicts.filter(|it| !it.passed).take(1).map(|it| it.line()).collect();
            let when = if after < before { "after" } else { "before" };
            self.add_note(
                format!("the verdict {when} was {failed}"),
                after < before && scale_change <= 0.0,
                after > before && scale_change >= 0.0,
            );
        }
        if let Some((before, after)) = means(sides, Run::outage_seconds).filter(|(a, b)| a != b) {
            let exceeds = |one: f64, other: f64| {
                one >= (FAILURES_RATIO_MIN * other).max(other + STALL_SECONDS_MIN)
            };
            let note = format!("the longest outage took {before:.1} s before, {after:.1} s after");
            self.add_note(
                note,
                exceeds(after, before) && scale_change <= 0.0,
                exceeds(before, after) && scale_change >= 0.0,
            );
        }
    }

    /// The smaller limit must be exact: a lower bound does not show that a cluster carries less.
    fn compare_limits(&mut self, sides: [&[Run]; 2]) {
        let carried = |run: &Run| Some(run.limit.as_ref()?.carried? as f64);
        let Some((before, after)) = means(sides, carried) else { return };
        let [was_exact, is_exact] =
            sides.map(|runs| runs.iter().flat_map(|run| &run.limit).all(Limit::is_exact));
        let text = |limit: f64, is_exact: bool| {
            format!("{}{}", if is_exact { "" } else { "at least " }, number(limit))
        };
        let note = format!(
            "the limit was {} before, {} after",
            text(before, was_exact),
            text(after, is_exact)
        );
        let is_worse = is_exact && after * LIMIT_RATIO_MIN < before;
        let is_better = was_exact && before * LIMIT_RATIO_MIN < after;
        self.add_note(note, is_worse, is_better);
    }

    /// Failures of up to `share_max` of the calls do not count.
    fn compare_failures(
        &mut self,
        kind: &str,
        sides: [&[&Workload]; 2],
        share_max: f64,
        of: fn(&Workload) -> u64,
    ) {
        let [(before, share_before), (after, share_after)] = sides.map(|runs| {
            let failures: u64 = runs.iter().map(|run| of(run)).sum();
            let calls: u64 = runs.iter().map(|run| run.latency.count).sum();
            (failures, failures as f64 / (calls + failures).max(1) as f64)
        });
        // The odds still differ when most calls fail on both sides.
        let exceeds = |one: f64, other: f64| {
            one > share_max && one * (1.0 - other) > FAILURES_RATIO_MIN * other * (1.0 - one)
        };
        if before != after && share_before.max(share_after) > share_max {
            let note = format!(
                "{}: {} {kind} before, {} after",
                sides[0][0].name,
                count(before),
                count(after)
            );
            self.add_note(
                note,
                exceeds(share_after, share_before),
                exceeds(share_before, share_after),
            );
        }
    }

    fn add_note(&mut self, note: String, is_worse: bool, is_better: bool) {
        self.worse += usize::from(is_worse);
        self.better += usize::from(is_better);
        self.notes.push(
            note + if is_worse {
                ": WORSE"
            } else if is_better {
                ": BETTER"
            } else {
                ""
            },
        );
    }
}

/// The means of both sides. `None` unless all runs have the figure.
fn means(sides: [&[Run]; 2], of: fn(&Run) -> Option<f64>) -> Option<(f64, f64)> {
    let [before, after] = sides.map(|runs| runs.iter().map(of).collect::<Option<Vec<f64>>>());
    Some((mean(&before?), mean(&after?)))
}

impl Diff {
    fn table(&self) -> Table {
        let headings =
            ["workload", "metric", "finding", "before", "after", "change", "95% interval"];
        let mut table = Table::new(3, &headings);
        let signed = |ratio: f64| format!("{:+.0}%", (ratio - 1.0) * 100.0);
        for change in &self.changes {
            let (metric, format): (_, fn(f64) -> String) = match change.metric {
                Metric::Rate => ("rate/s", number),
                Metric::P50 => ("p50", milliseconds),
                Metric::P99 => ("p99", milliseconds),
                Metric::P999 => ("p99.9", milliseconds),
                Metric::Max => ("max", milliseconds),
            };
            let finding = match change.finding {
                Finding::Better => "BETTER",
                Finding::Worse => "WORSE",
                Finding::WithinSpread => "within the spread",
                Finding::TooSmall => "too small for one run",
                Finding::GeneratorPaused => "the generator paused",
                Finding::TooFewSamples => "too few samples",
            };
            table.push([
                change.workload.clone(),
                metric.into(),
                finding.into(),
                format(change.before),
                format(change.after),
                if change.before > 0.0 { signed(change.after / change.before) } else { "-".into() },
                change.interval.map_or("-".into(), |ends| ends.map(signed).join(" to ")),
            ]);
        }
        table
    }
}

impl fmt::Display for Diff {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = self.table();
        if !table.is_empty() {
            writeln!(out, "{table}")?;
        }
        self.notes.iter().try_for_each(|note| writeln!(out, "{}", printable(note)))?;
        match (self.better, self.worse) {
            (0, 0) => writeln!(out, "no change that the spread supports"),
            (better, worse) => writeln!(out, "changed: {better} better, {worse} worse"),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::load::driver::Second;
    use crate::load::latency::LatencySummary;
    use crate::report::{Bottleneck, LimitStep, Outage, OutageKind, Stop, Verdict};

    fn workload_of(name: String, series: Vec<Second>) -> Workload {
        let median = |of: fn(&Second) -> f64| {
            let mut values = Vec::from_iter(series.iter().map(of));
            values.sort_by(f64::total_cmp);
            values.get(values.len() / 2).copied().unwrap_or(0.0)
        };
        let p50_ms = median(|it| it.p50_ms);
        let p99_ms = median(|it| it.p99_ms);
        let count: u64 = series.iter().map(|second| second.calls).sum();
        let latency =
            LatencySummary { count, p50_ms, p99_ms, max_ms: p99_ms, ..Default::default() };
        let rate = count as f64 / series.len().max(1) as f64;
        Workload { name, rate: Some(rate), latency, series, ..Workload::default() }
    }

    /// Five workloads. Each has its own offset of up to 3%, and noise that lasts some seconds.
    fn run(random: &mut SmallRng, seconds: usize, slowdown: f64) -> Run {
        let workload = |number: u32| {
            let offset = random.random_range(0.97..1.03);
            let mut noise = 0.0_f64;
            let second = |_| {
                noise = 0.5 * noise + random.random_range(-0.08..0.08);
                let p50_ms = slowdown * offset * noise.exp();
                let p99_ms = p50_ms * random.random_range(2.0..8.0);
                Second { calls: (1e4 / p50_ms) as u64, p50_ms, p99_ms, ..Second::default() }
            };
            workload_of(number.to_string(), (0..seconds).map(second).collect())
        };
        Run { seconds: seconds as f64, workloads: (0..5).map(workload).collect(), ..Run::default() }
    }

    /// In how many of 200 comparisons `is_claimed` holds.
    fn claims(runs: usize, seconds: usize, slowdown: f64, is_claimed: fn(&Diff) -> bool) -> usize {
        let mut random = SmallRng::seed_from_u64(1);
        let mut side =
            |slowdown| Vec::from_iter((0..runs).map(|_| run(&mut random, seconds, slowdown)));
        (0..200).filter(|_| is_claimed(&Diff::new(&side(1.0), &side(slowdown)).unwrap())).count()
    }

    #[test]
    fn equal_runs_differ_in_at_most_one_of_ten_pairs() {
        for (runs, seconds) in [(1, 2), (1, 5), (1, 10), (1, 60), (5, 10)] {
            let claims = claims(runs, seconds, 1.0, |diff| diff.better + diff.worse > 0);
            assert!(claims <= 20, "{runs} runs of {seconds} s: {claims}");
        }
    }

    #[test]
    fn slowdown_of_a_fifth_is_found_in_one_workload() {
        for (runs, seconds) in [(1, 10), (1, 30), (5, 10)] {
            let claims = claims(runs, seconds, 1.2, |it| it.changes[0].finding == Finding::Worse);
            assert!(claims >= 180, "{runs} runs of {seconds} s: {claims}");
        }
    }

    #[test]
    fn slowdown_in_a_third_of_the_run_is_found() {
        let side = |last_ms: f64| {
            let second = |second| {
                let p99_ms = if second < 7 { 20.0 } else { last_ms };
                Second { calls: 200, p50_ms: 5.0, p99_ms, ..Second::default() }
            };
            let mut workload = workload_of("put".into(), (0..10).map(second).collect());
            workload.latency.p99_ms = last_ms;
            [Run { seconds: 10.0, workloads: vec![workload], ..Run::default() }]
        };
        assert_eq!(Diff::new(&side(20.0), &side(35.0)).unwrap().worse, 0);
        assert_eq!(Diff::new(&side(20.0), &side(80.0)).unwrap().worse, 1);
    }

    #[test]
    fn lower_bounds_and_rows_of_other_scales_are_never_worse() {
        let search = |scale: u64, limited_by| {
            let verdict = Verdict { limited_by: Some(limited_by), ..Verdict::default() };
            let steps = vec![LimitStep { scale: scale + 1, verdict, ..LimitStep::default() }];
            let limit =
                Limit { carried: Some(scale), failed: Some(scale + 1), steps, ended_early: None };
            let rows = run(&mut SmallRng::seed_from_u64(1), 12, 100.0 / scale as f64);
            [Run { scale: Some(scale), limit: Some(limit), ..rows }]
        };
        for (limited_by, claims) in [(Bottleneck::Quota, 0), (Bottleneck::Server, 1)] {
            let [large, small] = [100, 20].map(|scale| search(scale, limited_by));
            assert_eq!(Diff::new(&large, &small).unwrap().worse, claims);
            assert_eq!(Diff::new(&small, &large).unwrap().better, claims);
        }
    }

    #[test]
    fn run_without_samples_shows_only_a_factor_of_two() {
        assert_eq!(claims(1, 2, 1.5, |diff| diff.worse > 0), 0);
        assert_eq!(claims(1, 2, 3.0, |diff| diff.worse > 0), 200);
    }

    #[test]
    fn run_without_calls_has_the_rate_zero() {
        let side = |calls| {
            let series = (0..4).map(|_| Second { calls, ..Second::default() }).collect();
            let workloads = vec![workload_of("put".into(), series)];
            [Run { seconds: 4.0, workloads, ..Run::default() }]
        };
        let diff = Diff::new(&side(2), &side(0)).unwrap();
        assert_eq!((diff.changes[0].before, diff.changes[0].after), (2.0, 0.0));
        assert!(diff.to_string().contains("-100%") && diff.worse == 1);
    }

    #[test]
    fn nothing_hides_a_violation_a_longer_outage_or_a_stop() {
        fn stall(run: &mut Run, end: f64) {
            let outage =
                Outage { kind: OutageKind::Stall, member: Some("m".into()), start: 0.0, end };
            run.outages = Some(vec![outage]);
        }
        let pairs: [[fn(&mut Run); 2]; 3] = [
            [
                |it| it.workloads[0].error_count = 4,
                |it| it.workloads[0].violations = [("lost".into(), 1)].into(),
            ],
            [|it| stall(it, 1.5), |it| stall(it, 4.0)],
            [
                |it| it.workloads[0].latency.max_ms = 5900.0,
                |it| it.stopped = Some(Stop::Interrupted),
            ],
        ];
        for pair in pairs {
            let [before, after] = pair.map(|change| {
                let mut run = run(&mut SmallRng::seed_from_u64(1), 12, 1.0);
                change(&mut run);
                [run]
            });
            let diff = Diff::new(&before, &after).unwrap();
            assert!(
                diff.worse == 1 && diff.changes.iter().all(|it| it.finding != Finding::Better),
                "{diff}"
            );
        }
    }

    #[test]
    fn stalls_errors_unsent_calls_and_a_lost_verdict_are_worse() {
        let changes: [fn(&mut Run); 7] = [
            |it| it.workloads[0].latency.max_ms = 5900.0,
            |it| it.workloads[0].latency.p99_ms = 200.0,
            |it| it.workloads[0].error_count = 1,
            |it| it.workloads[0].violations = [("lost".into(), 1)].into(),
            |it| it.workloads[0].unsent = 5000,
            |it| it.verdict = Some(Verdict::default()),
            |it| {
                it.workloads
                    .iter_mut()
                    .for_each(|it| *it = workload_of(it.name.clone(), Vec::new()))
            },
        ];
        let side = |change: fn(&mut Run)| {
            let verdict = Some(Verdict { passed: true, ..Verdict::default() });
            let mut run = Run { verdict, ..run(&mut SmallRng::seed_from_u64(1), 12, 1.0) };
            change(&mut run);
            [run]
        };
        for (number, change) in changes.into_iter().enumerate() {
            let diff = Diff::new(&side(|_| ()), &side(change)).unwrap();
            assert!(diff.worse > 0 && diff.better == 0, "{number}: {diff}");
            assert_eq!(Diff::new(&side(change), &side(|_| ())).unwrap().worse, 0, "{number}");
        }
    }

    #[test]
    fn percentile_is_judged_only_from_enough_calls() {
        for (calls, finding) in [(99, Finding::TooFewSamples), (100, Finding::Worse)] {
            let [before, after] = [1.0, 200.0].map(|p99_ms| {
                workload_of("put".into(), vec![Second { calls, p99_ms, ..Second::default() }; 10])
            });
            assert_eq!(
                Change::new(Metric::P99, [&[&before], &[&after]], 0.05).unwrap().finding,
                finding
            );
        }
    }
}
