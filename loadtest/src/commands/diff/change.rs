//! The change of one metric of one workload.
//!
//! Calls are not independent samples, and neighbouring seconds hardly are. So a run is divided
//! into a few batches of seconds, each of which is one sample; with several runs on both sides
//! each run is one. A t-test on the logarithms gives an interval for the ratio.
//!
//! A stall makes the spread wide, so the test cannot find it. It is claimed for its size alone.

use serde::Serialize;

use super::input::Workload;
use super::statistics::{margin, mean};
use crate::commands::run::STALL_SECONDS_MIN;
use crate::load::driver::Second;

const BATCHES_MAX: usize = 10;
const SAMPLES_MIN: usize = 3;
/// A rate, a median or a single figure that changes by this factor needs no samples.
pub(super) const EVIDENT_RATIO: f64 = 2.0;
/// A metric shows a stall if it is this many times that of the other side, and a latency also this much longer.
const STALL_RATIO: f64 = 3.0;
const STALL_MS_MIN: f64 = 100.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Metric {
    Rate,
    P50,
    P99,
    /// These two are only compared for stalls.
    P999,
    Max,
}

impl Metric {
    pub(super) const TESTED: [Self; 3] = [Self::Rate, Self::P50, Self::P99];

    /// As in the report. Of several runs it is the mean rate, the geometric mean of a percentile, or the maximum.
    fn value(self, runs: &[&Workload]) -> Option<f64> {
        let latencies = runs.iter().map(|run| run.latency).filter(|latency| latency.count > 0);
        let values: Vec<f64> = match self {
            Self::Rate => {
                return runs
                    .iter()
                    .map(|run| run.rate)
                    .collect::<Option<Vec<f64>>>()
                    .map(|it| mean(&it));
            }
            Self::Max => return latencies.map(|it| it.max_ms).reduce(f64::max),
            Self::P50 => latencies.map(|it| it.p50_ms).collect(),
            Self::P99 => latencies.map(|it| it.p99_ms).collect(),
            Self::P999 => latencies.map(|it| it.p999_ms).collect(),
        };
        let root = (values.len() as f64).recip();
        values.into_iter().map(|value| value.powf(root)).reduce(|one, other| one * other)
    }

    /// A percentile needs ten calls above it. With fewer, it is the latency of some single calls.
    fn calls_min(self) -> u64 {
        match self {
            Self::P50 => 20,
            Self::P99 => 1000,
            Self::P999 => 10_000,
            Self::Rate | Self::Max => 0,
        }
    }

    fn shows_stall(self, before: f64, after: f64) -> bool {
        let low = before.min(after);
        let high = before.max(after);
        match self {
            Self::Rate => low == 0.0 && high >= 1.0,
            Self::P50 | Self::P99 | Self::P999 => {
                high >= (STALL_RATIO * low).max(low + STALL_MS_MIN)
            }
            Self::Max => high >= (STALL_RATIO * low).max(STALL_SECONDS_MIN * 1e3),
        }
    }

    /// The logarithm of the mean of some seconds.
    fn sample(self, seconds: &[Second]) -> Option<f64> {
        let values: Vec<f64> = seconds
            .iter()
            .filter_map(|second| match self {
                Self::Rate => Some(second.calls as f64),
                Self::P50 => (second.calls > 0).then_some(second.p50_ms),
                Self::P99 | Self::P999 | Self::Max => (second.calls > 0).then_some(second.p99_ms),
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
pub(super) enum Finding {
    Better,
    Worse,
    WithinSpread,
    TooSmall,
    GeneratorPaused,
    TooFewSamples,
}

#[derive(Debug, Serialize)]
pub(super) struct Change {
    pub(super) workload: String,
    pub(super) metric: Metric,
    /// See [`Metric::value`].
    pub(super) before: f64,
    pub(super) after: f64,
    /// The confidence interval of `after / before`.
    pub(super) interval: Option<[f64; 2]>,
    pub(super) finding: Finding,
}

impl Change {
    /// Each side has the workload of each of its runs. `probability` is that of a false claim.
    pub(super) fn new(metric: Metric, sides: [&[&Workload]; 2], probability: f64) -> Option<Self> {
        let before = metric.value(sides[0])?;
        let after = metric.value(sides[1])?;
        let logarithm = |value: f64| value.max(1e-3).ln();
        let shift = logarithm(after) - logarithm(before);
        let has_repeats = sides.iter().all(|runs| runs.len() >= SAMPLES_MIN);
        let samples: [Vec<f64>; 2] = sides.map(|runs| {
            if has_repeats {
                runs.iter().filter_map(|run| metric.value(&[run])).map(logarithm).collect()
            } else {
                let batches = runs
                    .iter()
                    .flat_map(|it| it.series.chunks(it.series.len().div_ceil(BATCHES_MAX).max(1)));
                batches.filter_map(|batch| metric.sample(batch)).collect()
            }
        });
        // A percentile of all calls can move further than those of the samples, which is then no more certain.
        let sample_shift = mean(&samples[1]) - mean(&samples[0]);
        let bias = (sample_shift - shift).abs();
        let size = shift.abs().min(sample_shift.abs());
        let has_calls = sides
            .iter()
            .all(|runs| runs.iter().map(|it| it.latency.count).sum::<u64>() >= metric.calls_min());
        let is_tested = Metric::TESTED.contains(&metric);
        if !(is_tested || has_calls && metric.shows_stall(before, after)) {
            return None;
        }
        let has_samples =
            has_calls && is_tested && samples.iter().all(|it| it.len() >= SAMPLES_MIN);
        let margin = has_samples.then(|| margin(&samples[0], &samples[1], probability) + bias);
        let is_short = sides.iter().copied().flatten().any(|run| run.series.len() < BATCHES_MAX);
        let shift_min = if has_repeats { 0.0 } else { metric.ratio_min(is_short).ln() };
        let is_better = (shift > 0.0) == (metric == Metric::Rate);
        let claim = if is_better { Finding::Better } else { Finding::Worse };
        let lag_ms = sides[usize::from(!is_better)]
            .iter()
            .map(|it| it.evidence.generator_lag.max_ms)
            .fold(0.0, f64::max);
        let is_evident = metric != Metric::P99
            && shift.abs() >= EVIDENT_RATIO.ln()
            && sides.iter().all(|runs| runs[0].latency.count >= Metric::P50.calls_min());
        let finding = match margin {
            _ if !has_calls => Finding::TooFewSamples,
            _ if metric.shows_stall(before, after) => {
                if metric != Metric::Rate && 2.0 * lag_ms >= before.max(after) {
                    Finding::GeneratorPaused
                } else {
                    claim
                }
            }
            None if is_evident => claim,
            Some(_) if !has_repeats && stands_out(&samples, shift) => claim,
            None => Finding::TooFewSamples,
            Some(margin) if shift.abs() <= margin + 1e-9 => Finding::WithinSpread,
            Some(_) if size < shift_min => Finding::TooSmall,
            Some(_) => claim,
        };
        let interval = margin.filter(|_| !metric.shows_stall(before, after));
        let interval = interval.map(|margin| [shift - margin, shift + margin].map(f64::exp));
        Some(Self { workload: sides[0][0].name.clone(), metric, before, after, interval, finding })
    }
}

/// Whether the metric has doubled or halved, and a quarter of the samples after are that far beyond
/// all samples before. A change in part of a run widens its own interval.
fn stands_out([before, after]: &[Vec<f64>; 2], shift: f64) -> bool {
    let step = EVIDENT_RATIO.ln();
    let edge = before.iter().map(|sample| sample * shift.signum()).fold(f64::MIN, f64::max);
    let beyond = after.iter().filter(|sample| *sample * shift.signum() >= edge + step).count();
    shift.abs() >= step && beyond >= after.len().div_ceil(4).max(SAMPLES_MIN)
}
