//! Latency histograms with three significant digits.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Longer latencies are recorded as ten minutes.
const LATENCY_NS_MAX: u64 = 600_000_000_000;

/// In JSON, pairs of nanoseconds and count.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "Buckets", into = "Buckets")]
pub(crate) struct Latencies(Histogram<u64>);

type Buckets = Vec<(u64, u64)>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LatencySummary {
    pub(crate) count: u64,
    pub(crate) mean_ms: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p90_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) p999_ms: f64,
    pub(crate) max_ms: f64,
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3);
        Self(histogram.expect("the bounds are valid"))
    }
}

impl From<Buckets> for Latencies {
    fn from(buckets: Buckets) -> Self {
        let mut latencies = Self::default();
        for (latency_ns, count) in buckets {
            latencies.record_ns(latency_ns, count);
        }
        latencies
    }
}

impl From<Latencies> for Buckets {
    fn from(latencies: Latencies) -> Self {
        let buckets = latencies.0.iter_recorded();
        buckets.map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value())).collect()
    }
}

impl Latencies {
    pub(crate) fn record(&mut self, latency: Duration) {
        self.record_ns(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX), 1);
    }

    /// Records the same latency `count` times.
    pub(crate) fn record_ns(&mut self, latency_ns: u64, count: u64) {
        self.0.saturating_record_n(latency_ns, count);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("all histograms have the same bounds");
    }

    pub(crate) fn clear(&mut self) {
        self.0.reset();
    }

    /// To the microsecond.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> f64 {
        (self.0.value_at_quantile(quantile) as f64 / 1e3).round() / 1e3
    }

    /// The share of the latencies that are longer than `ms`.
    pub(crate) fn share_above(&self, ms: f64) -> f64 {
        1.0 - self.0.quantile_below((ms * 1e6) as u64)
    }

    /// The share of the sum of all latencies that those of at least `min_ms` have.
    pub(crate) fn time_share_from(&self, min_ms: f64) -> f64 {
        let mut long = 0.0;
        let mut all = f64::MIN_POSITIVE;
        for bucket in self.0.iter_recorded() {
            let ms = bucket.value_iterated_to() as f64 / 1e6;
            all += ms * bucket.count_at_value() as f64;
            long += if ms >= min_ms { ms * bucket.count_at_value() as f64 } else { 0.0 };
        }
        long / all
    }

    pub(crate) fn summary(&self) -> LatencySummary {
        if self.0.is_empty() {
            return LatencySummary::default();
        }
        // To the microsecond.
        let ms = |ns: f64| (ns / 1e3).round() / 1e3;
        let at = |quantile| self.quantile_ms(quantile);
        LatencySummary {
            count: self.0.len(),
            mean_ms: ms(self.0.mean()),
            p50_ms: at(0.5),
            p90_ms: at(0.9),
            p99_ms: at(0.99),
            p999_ms: at(0.999),
            max_ms: ms(self.0.max() as f64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_has_the_percentiles_of_a_known_distribution() {
        let mut latencies = Latencies::default();
        for microseconds in 1..=10_000 {
            latencies.record(Duration::from_micros(microseconds));
        }
        let summary = latencies.summary();
        assert_eq!(summary.count, 10_000);
        let is_near = |value: f64, wanted: f64| (value - wanted).abs() <= wanted * 0.002;
        assert!(is_near(summary.mean_ms, 5.0), "{summary:?}");
        assert!(is_near(summary.p50_ms, 5.0), "{summary:?}");
        assert!(is_near(summary.p99_ms, 9.9), "{summary:?}");
        assert!(is_near(summary.max_ms, 10.0), "{summary:?}");
    }

    #[test]
    fn merged_histograms_equal_one_histogram() {
        let mut left = Latencies::default();
        let mut right = Latencies::default();
        let mut both = Latencies::default();
        for number in 0..5000_u64 {
            let latency = Duration::from_nanos(number * number);
            if number % 3 == 0 { &mut left } else { &mut right }.record(latency);
            both.record(latency);
        }
        left.merge(&right);
        assert_eq!(left.summary(), both.summary());
    }

    #[test]
    fn latency_above_the_maximum_is_not_lost() {
        assert_eq!(Latencies::default().summary(), LatencySummary::default());
        let mut latencies = Latencies::default();
        latencies.record(Duration::from_secs(3600));
        latencies.record_ns(7, 3);
        assert_eq!(latencies.summary().count, 4);
        assert!(latencies.summary().max_ms >= 599_000.0);
    }
}
