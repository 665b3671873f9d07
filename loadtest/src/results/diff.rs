//! What changed between runs, and whether their spread supports the claim.
//!
//! Calls are not independent samples, and neighbouring seconds hardly are. So a run is divided
//! into a few batches of seconds, each of which is one sample; with several runs on both sides
//! each run is one. A t-test on the logarithms gives an interval for the ratio. The intervals of
//! all metrics hold together with 95% confidence (Bonferroni).
//!
//! One run cannot show how much whole runs differ. Small changes are therefore not claimed. The
//! generator does the same work for a call in each run, so its CPU time shows a drifting machine.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Stop;
use crate::driver::Second;
use crate::error::LoadError;
use crate::format::{Table, milliseconds, number, printable};
use crate::report::read_json;

const BATCHES_MAX: usize = 10;
const SAMPLES_MIN: usize = 3;
const FALSE_CLAIM_PROBABILITY: f64 = 0.05;
/// The drift that [`Metric::ratio_min`] allows for. Beyond it the minimum grows in proportion.
const DRIFT_ALLOWED: f64 = 0.05;

/// The part of a report that is compared.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Run {
    scale: Option<u64>,
    stopped: Option<Stop>,
    seconds: f64,
    /// Of all cores in the report of a profile, and of one in that of a single command.
    generator_cpu_share: Option<f64>,
    workloads: Vec<Workload>,
}

#[derive(Debug, Deserialize)]
struct Workload {
    #[serde(alias = "work")]
    name: String,
    series: Vec<Second>,
}

impl Run {
    /// Reads the report of a profile or of a single command.
    pub(crate) fn read(path: &Path) -> Result<Self, LoadError> {
        let mut json: serde_json::Value = read_json(path)?;
        if json.get("work").is_some() {
            let seconds = json["seconds"].as_f64();
            let share =
                json["generator_cpu_seconds"].as_f64().zip(seconds).map(|(cpu, all)| cpu / all);
            json = serde_json::json!({
                "seconds": seconds, "generator_cpu_share": share, "workloads": [json]
            });
        }
        Self::deserialize(json).map_err(|source| LoadError::Report { path: path.into(), source })
    }

    /// The logarithm of the generator's CPU time for a call.
    fn generator_cost(&self) -> Option<f64> {
        let seconds = self.workloads.iter().flat_map(|workload| &workload.series);
        let calls: f64 = seconds.map(|second| second.calls as f64).sum();
        Some((self.generator_cpu_share? * self.seconds / calls).ln()).filter(|it| it.is_finite())
    }

    /// The complete seconds of a workload.
    fn series(&self, name: &str) -> Option<&[Second]> {
        let series = &self.workloads.iter().find(|workload| workload.name == name)?.series;
        Some(&series[..series.len().min(self.seconds as usize)])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Metric {
    Rate,
    P50,
    P99,
}

impl Metric {
    const ALL: [Self; 3] = [Self::Rate, Self::P50, Self::P99];

    /// The logarithm of the mean of some seconds.
    fn sample(self, seconds: &[Second]) -> Option<f64> {
        let values: Vec<f64> = seconds
            .iter()
            .filter_map(|second| match self {
                Self::Rate => Some(second.calls as f64),
                Self::P50 => (second.calls > 0).then_some(second.p50_ms),
                Self::P99 => (second.calls > 0).then_some(second.p99_ms),
            })
            .collect();
        // Half a call keeps the logarithm of a stall finite.
        let least = if self == Self::Rate { 0.5 / values.len() as f64 } else { 1e-3 };
        (!values.is_empty()).then(|| mean(&values).max(least).ln())
    }

    /// The smallest ratio between single runs that is claimed. A short run can lie within one
    /// slow or fast spell of the machine, which its spread does not show.
    fn ratio_min(self, is_short: bool) -> f64 {
        match self {
            Self::P99 => 1.5,
            _ if is_short => 1.16,
            _ => 1.12,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Finding {
    Better,
    Worse,
    WithinSpread,
    TooSmall,
    MachineDrifted,
    TooFewSamples,
}

#[derive(Debug, Serialize)]
struct Change {
    workload: String,
    metric: Metric,
    /// The mean rate, or the geometric mean of the samples of a latency.
    before: f64,
    after: f64,
    /// The confidence interval of `after / before`.
    interval: Option<[f64; 2]>,
    finding: Finding,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Diff {
    changes: Vec<Change>,
    /// Differences that need no statistics.
    notes: Vec<String>,
    better: usize,
    pub(crate) worse: usize,
}

impl Diff {
    pub(crate) fn new(before: &[Run], after: &[Run]) -> Result<Self, LoadError> {
        let workloads = before.iter().chain(after).flat_map(|run| &run.workloads);
        let names: BTreeSet<&str> = workloads.map(|workload| workload.name.as_str()).collect();
        let probability = FALSE_CLAIM_PROBABILITY / (names.len() * Metric::ALL.len()) as f64;
        let mut diff = Self::default();
        let runs = || before.iter().chain(after);
        if runs().map(|run| run.scale).collect::<BTreeSet<_>>().len() > 1 {
            diff.notes.push("the runs had different scales, and so different loads".into());
        }
        if runs().any(|run| run.stopped.is_some()) {
            diff.notes.push("a run was stopped before its end".into());
        }
        let drift = drift(before, after).unwrap_or(0.0);
        for name in names {
            let series = [before, after]
                .map(|runs| runs.iter().map(|run| run.series(name)).collect::<Option<Vec<_>>>());
            let [Some(before), Some(after)] = series else {
                diff.notes.push(format!("{name}: not in all reports"));
                continue;
            };
            diff.compare_errors(name, [&before, &after]);
            for metric in Metric::ALL {
                diff.changes.extend(compare(name, metric, [&before, &after], probability, drift));
            }
        }
        if diff.changes.is_empty() {
            return Err(LoadError::Usage(
                "the reports share no workload that ran for a second".into(),
            ));
        }
        let count = |finding| diff.changes.iter().filter(|it| it.finding == finding).count();
        diff.better += count(Finding::Better);
        diff.worse += count(Finding::Worse);
        if count(Finding::MachineDrifted) > 0 {
            diff.notes.push(format!(
                "the generator's own CPU time for a call differs by {:.0}%: make three runs of each, in turns",
                drift.exp_m1() * 100.0
            ));
        }
        Ok(diff)
    }

    fn compare_errors(&mut self, name: &str, sides: [&[&[Second]]; 2]) {
        let [before, after]: [u64; 2] =
            sides.map(|runs| runs.iter().copied().flatten().map(|second| second.errors).sum());
        if before != after {
            self.notes.push(format!("{name}: {before} errors before, {after} after"));
            self.better += usize::from(after == 0);
            self.worse += usize::from(before == 0);
        }
    }
}

/// How much the speed of the generator's machine differs, as the logarithm of a ratio.
fn drift(before: &[Run], after: &[Run]) -> Option<f64> {
    let costs = |runs: &[Run]| runs.iter().map(Run::generator_cost).collect::<Option<Vec<f64>>>();
    Some((mean(&costs(after)?) - mean(&costs(before)?)).abs())
}

/// Compares one metric. Each side has the seconds of each of its runs.
fn compare(
    name: &str,
    metric: Metric,
    sides: [&[&[Second]]; 2],
    probability: f64,
    drift: f64,
) -> Option<Change> {
    let has_repeats = sides.iter().all(|runs| runs.len() >= SAMPLES_MIN);
    let [before, after]: [Vec<f64>; 2] = sides.map(|runs| {
        let batches = if has_repeats { 1 } else { BATCHES_MAX };
        let batches = runs.iter().flat_map(|run| run.chunks(run.len().div_ceil(batches).max(1)));
        batches.filter_map(|batch| metric.sample(batch)).collect()
    });
    let samples = before.len().min(after.len());
    let shift = mean(&after) - mean(&before);
    let margin = (samples >= SAMPLES_MIN).then(|| margin(&before, &after, probability));
    let is_short = sides.iter().copied().flatten().any(|run| run.len() < BATCHES_MAX);
    let shift_min = if has_repeats { 0.0 } else { metric.ratio_min(is_short).ln() };
    let finding = match margin {
        None => Finding::TooFewSamples,
        Some(margin) if shift.abs() <= margin + 1e-9 => Finding::WithinSpread,
        Some(_) if shift.abs() < shift_min => Finding::TooSmall,
        Some(_) if shift.abs() < shift_min * drift / DRIFT_ALLOWED => Finding::MachineDrifted,
        Some(_) if (shift > 0.0) == (metric == Metric::Rate) => Finding::Better,
        Some(_) => Finding::Worse,
    };
    let interval = margin.map(|margin| [shift - margin, shift + margin].map(f64::exp));
    let mut shown = [&before, &after].map(|samples| mean(samples).exp());
    if metric == Metric::Rate {
        shown = sides.map(|runs| {
            mean(&Vec::from_iter(runs.iter().copied().flatten().map(|second| second.calls as f64)))
        });
    }
    let [before, after] = shown;
    (samples > 0).then(|| Change {
        workload: name.into(),
        metric,
        before,
        after,
        interval,
        finding,
    })
}

fn mean(samples: &[f64]) -> f64 {
    samples.iter().sum::<f64>() / samples.len() as f64
}

/// Half the width of Welch's interval for the difference of two means.
fn margin(one: &[f64], other: &[f64], probability: f64) -> f64 {
    let (mut variance, mut weights) = (0.0, 0.0);
    for samples in [one, other] {
        let (centre, count) = (mean(samples), samples.len() as f64);
        let squares: f64 = samples.iter().map(|sample| (sample - centre).powi(2)).sum();
        let of_mean = squares / (count - 1.0) / count;
        variance += of_mean;
        weights += of_mean.powi(2) / (count - 1.0);
    }
    if weights == 0.0 {
        return 0.0;
    }
    variance.sqrt() * t_quantile(probability / 2.0, variance.powi(2) / weights)
}

/// The value that Student's t exceeds with the probability `tail`: Hastings' approximation of the
/// normal quantile, and Wallace's transformation.
fn t_quantile(tail: f64, freedom: f64) -> f64 {
    let root = (-2.0 * tail.ln()).sqrt();
    let normal = root - (2.30753 + 0.27061 * root) / (1.0 + 0.99229 * root + 0.04481 * root * root);
    let scaled = normal * (8.0 * freedom + 3.0) / (8.0 * freedom + 1.0);
    (freedom * (scaled * scaled / freedom).exp_m1()).sqrt()
}

impl fmt::Display for Diff {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headings =
            ["workload", "metric", "finding", "before", "after", "change", "95% interval"];
        let mut table = Table::new(3, &headings);
        let signed = |ratio: f64| format!("{:+.0}%", (ratio - 1.0) * 100.0);
        for change in &self.changes {
            let (metric, format): (_, fn(f64) -> String) = match change.metric {
                Metric::Rate => ("rate/s", number),
                Metric::P50 => ("p50", milliseconds),
                Metric::P99 => ("p99", milliseconds),
            };
            let finding = match change.finding {
                Finding::Better => "BETTER",
                Finding::Worse => "WORSE",
                Finding::WithinSpread => "within the spread",
                Finding::TooSmall => "too small for one run",
                Finding::MachineDrifted => "may be the machine",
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
        writeln!(out, "{table}")?;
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
    use rand::{Rng, SeedableRng};

    use super::*;

    /// Five workloads. Each has its own offset of up to 3%, and noise that lasts some seconds.
    fn run(random: &mut SmallRng, seconds: usize, slowdown: f64) -> Run {
        let workload = |number: u32| {
            let (offset, mut noise) = (random.random_range(0.97..1.03), 0.0_f64);
            let second = |_| {
                noise = 0.5 * noise + random.random_range(-0.08..0.08);
                let p50_ms = slowdown * offset * noise.exp();
                let p99_ms = p50_ms * random.random_range(2.0..8.0);
                Second { calls: (1e4 / p50_ms) as u64, p50_ms, p99_ms, ..Second::default() }
            };
            Workload { name: number.to_string(), series: (0..seconds).map(second).collect() }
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
    fn slowdown_that_the_generator_shares_is_not_claimed() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut side = |slowdown, share| {
            [Run { generator_cpu_share: Some(share), ..run(&mut random, 30, slowdown) }]
        };
        let before = side(1.0, 0.3);
        for (share, finding) in [(0.2, Finding::Worse), (0.3, Finding::MachineDrifted)] {
            assert_eq!(Diff::new(&before, &side(1.5, share)).unwrap().changes[0].finding, finding);
        }
    }

    #[test]
    fn run_without_calls_has_the_rate_zero() {
        let side = |calls| {
            let series = (0..4).map(|_| Second { calls, ..Second::default() }).collect();
            let workloads = vec![Workload { name: "put".into(), series }];
            [Run { seconds: 4.0, workloads, ..Run::default() }]
        };
        let diff = Diff::new(&side(2), &side(0)).unwrap();
        assert_eq!((diff.changes[0].before, diff.changes[0].after), (2.0, 0.0));
        assert!(diff.to_string().contains("-100%"));
    }

    #[test]
    fn t_quantiles_are_near_those_of_the_table() {
        for (tail, freedom, value) in
            [(0.025, 4.0, 2.776), (0.005, 8.0, 3.355), (0.0005, 18.0, 3.922)]
        {
            assert!((t_quantile(tail, freedom) / value - 1.0).abs() < 0.02, "{tail} {freedom}");
        }
    }
}
