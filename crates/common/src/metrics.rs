//! A server's page `/metrics`, for `castctl` and `loadtest`.

use std::collections::{BTreeMap, HashMap};
use std::io;

use castd_tls::{Connector, Dial};
pub use prometheus_parse::Labels;
use prometheus_parse::{Scrape, Value};

use crate::fetch::fetch;

/// The series of each metric. A histogram is three metrics, whose names end in `_bucket`, `_count`
/// and `_sum`.
#[derive(Debug, Default)]
pub struct Metrics(HashMap<String, SeriesByLabels>);

/// The key is the text of the labels.
type SeriesByLabels = BTreeMap<String, (Labels, f64)>;

impl Metrics {
    /// Reads the page at `path` of an endpoint, which is `host:port` with or without a scheme.
    ///
    /// # Errors
    /// When the endpoint does not send the page.
    pub async fn read(
        endpoint: &str,
        path: &str,
        tls: Option<&Connector>,
        dial: &dyn Dial,
    ) -> io::Result<Self> {
        let page = fetch(endpoint, path, tls, dial).await?;
        if !page.status().is_success() {
            return Err(io::Error::other(page.status().to_string()));
        }
        Ok(Self::parse(&String::from_utf8_lossy(page.body())))
    }

    /// Skips lines that are no samples.
    pub fn parse(text: &str) -> Self {
        // Without the comments that declare types, the parser keeps each bucket as its own series.
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let scrape = Scrape::parse(lines.map(|line| Ok(line.to_owned())));
        let mut metrics = Self::default();
        for sample in scrape.expect("only the reading of a line can fail").samples {
            if let Value::Untyped(value) = sample.value {
                let series = metrics.0.entry(sample.metric).or_default();
                series.insert(sample.labels.to_string(), (sample.labels, value));
            }
        }
        metrics
    }

    /// The labels and the value of each series of a metric.
    pub fn series(&self, name: &str) -> impl Iterator<Item = (&Labels, f64)> + use<'_> {
        let series = self.0.get(name).into_iter().flat_map(BTreeMap::values);
        series.map(|(labels, value)| (labels, *value))
    }

    /// The value of a metric without labels.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.get_with(name, &Labels::default())
    }

    /// The value of the series with exactly these labels.
    pub fn get_with(&self, name: &str, labels: &Labels) -> Option<f64> {
        let (_, value) = self.0.get(name)?.get(&labels.to_string())?;
        value.is_finite().then_some(*value)
    }

    /// The sum of the series that have all these `(label, value)` pairs.
    pub fn sum(&self, name: &str, pairs: &[(&str, &str)]) -> f64 {
        let matches = |labels: &Labels| pairs.iter().all(|(by, it)| labels.get(by) == Some(it));
        self.series(name).filter(|(labels, _)| matches(labels)).map(|(_, value)| value).sum()
    }

    /// The series of a metric, by the value of one label.
    pub fn by_label(&self, name: &str, by: &str) -> BTreeMap<String, f64> {
        let series = self.series(name);
        series.filter_map(|(labels, value)| Some((labels.get(by)?.to_owned(), value))).collect()
    }

    /// The growth of each series of a counter. A series that `before` lacks has begun at 0.
    pub fn growth(&self, before: &Self, name: &str) -> Vec<(&Labels, f64)> {
        let earlier = |labels| before.get_with(name, labels).unwrap_or(0.0);
        self.series(name).map(|(labels, value)| (labels, value - earlier(labels))).collect()
    }

    /// What a histogram's series that `is_wanted` selects have received since `before`. Returns
    /// ascending upper limits, each with the number of values up to that limit.
    pub fn buckets(
        &self,
        before: &Self,
        name: &str,
        is_wanted: impl Fn(&Labels) -> bool,
    ) -> Vec<(f64, f64)> {
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for (labels, count) in self.growth(before, &format!("{name}_bucket")) {
            let limit = labels.get("le").and_then(|limit| limit.parse().ok());
            let Some(limit) = limit.filter(|_| is_wanted(labels)) else { continue };
            match buckets.iter_mut().find(|(known, _)| *known == limit) {
                Some((_, sum)) => *sum += count,
                None => buckets.push((limit, count)),
            }
        }
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        buckets
    }

    /// The quantile of what a histogram has received since `before`, with any labels: the upper limit
    /// of its bucket, and twice the last limit beyond it. 0 if it has received nothing, and `None`
    /// if there is no such histogram.
    pub fn quantile(&self, before: &Self, name: &str, quantile: f64) -> Option<f64> {
        let buckets = self.buckets(before, name, |_| true);
        let [.., (last_limit, _), (_, total)] = buckets[..] else { return None };
        let reached = buckets.iter().find(|(_, count)| *count >= quantile * total)?;
        Some(if total > 0.0 { reached.0.min(2.0 * last_limit) } else { 0.0 })
    }

    /// Takes each metric whose name `is_kept` refuses from `other` instead.
    pub fn replace_except(&mut self, other: Self, is_kept: fn(&str) -> bool) {
        self.0.retain(|name, _| is_kept(name));
        self.0.extend(other.0.into_iter().filter(|(name, _)| !is_kept(name)));
    }

    /// Whether the name of a metric begins with `prefix`.
    pub fn has_prefix(&self, prefix: &str) -> bool {
        self.0.keys().any(|name| name.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_uses_only_samples_since_last_scrape() {
        let metrics = |counts: [u32; 3]| {
            let [low, high, all] = counts;
            Metrics::parse(&format!(
                "# TYPE t histogram\nt_bucket{{le=\"0.001\"}} {low}\nt_bucket{{le=\"0.01\"}} {high}\n\
                 t_bucket{{le=\"+Inf\"}} {all}\nt_count {all}"
            ))
        };
        let before = metrics([100, 100, 100]);
        let after = metrics([150, 199, 200]);
        assert_eq!(after.quantile(&before, "t", 0.5), Some(0.001));
        assert_eq!(after.quantile(&before, "t", 0.99), Some(0.01));
        assert_eq!(before.quantile(&before, "t", 0.5), Some(0.0));
        assert_eq!(before.quantile(&before, "other", 0.5), None);
        assert_eq!(after.get("t_count"), Some(200.0));
        assert_eq!(after.sum("t_bucket", &[("le", "0.01")]), 199.0);
    }
}
