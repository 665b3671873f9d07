//! Reads `/metrics` of a server.

use std::collections::BTreeMap;
use std::io;

use castd_tls::Connector;

use crate::fetch::fetch;

/// The values of all samples, by their names with labels.
#[derive(Default)]
pub(super) struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    /// Reads the metrics of an endpoint, which is `host:port` with or without a scheme.
    pub(super) async fn read(endpoint: &str, tls: Option<&Connector>) -> io::Result<Self> {
        let page = fetch(endpoint, "/metrics", tls).await?;
        Ok(Self::parse(&String::from_utf8_lossy(page.body())))
    }

    fn parse(text: &str) -> Self {
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let samples = samples.filter_map(|line| line.rsplit_once(' '));
        Self(samples.filter_map(|(name, value)| Some((name.into(), value.parse().ok()?))).collect())
    }

    pub(super) fn get(&self, name: &str) -> Option<f64> {
        self.0.get(name).copied()
    }

    /// The sum of a metric's samples whose labels contain all of `labels`.
    pub(super) fn sum(&self, name: &str, labels: &[&str]) -> f64 {
        let matching = self.family(name).filter(|(all, _)| labels.iter().all(|l| all.contains(l)));
        matching.map(|(_, value)| value).sum()
    }

    /// The samples of a metric, with their labels.
    pub(super) fn family(&self, name: &str) -> impl Iterator<Item = (&str, f64)> {
        self.0.iter().filter_map(move |(sample, value)| {
            let labels = sample.strip_prefix(name)?;
            (labels.is_empty() || labels.starts_with('{')).then_some((labels, *value))
        })
    }

    /// The quantile of what a histogram has received since `before`, in seconds: the upper limit of
    /// its bucket. `None` if it has received nothing.
    pub(super) fn quantile(&self, before: &Self, name: &str, quantile: f64) -> Option<f64> {
        let bucket = format!("{name}_bucket");
        let count = |metrics: &Self, labels: &str| metrics.get(&format!("{bucket}{labels}"));
        let mut buckets: Vec<(f64, f64)> = self
            .family(&bucket)
            .filter_map(|(labels, value)| {
                let limit = labels.split_once("le=\"")?.1.split('"').next()?.parse().ok()?;
                Some((limit, value - count(before, labels).unwrap_or(0.0)))
            })
            .collect();
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        let total = buckets.last().map_or(0.0, |(_, count)| *count);
        let reached = buckets.iter().find(|(_, count)| *count >= quantile * total);
        reached.filter(|_| total > 0.0).map(|(limit, _)| *limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_is_that_of_the_interval() {
        let metrics = |counts: [u32; 3]| {
            let [low, high, all] = counts;
            Metrics::parse(&format!(
                "# TYPE t histogram\nt_bucket{{le=\"0.001\"}} {low}\nt_bucket{{le=\"0.01\"}} {high}\n\
                 t_bucket{{le=\"+Inf\"}} {all}\nt_count {all}"
            ))
        };
        let (before, after) = (metrics([100, 100, 100]), metrics([150, 199, 200]));
        assert_eq!(after.quantile(&before, "t", 0.5), Some(0.001));
        assert_eq!(after.quantile(&before, "t", 0.99), Some(0.01));
        assert_eq!(before.quantile(&before, "t", 0.5), None);
        assert_eq!(after.get("t_count"), Some(200.0));
        assert_eq!(after.sum("t_bucket", &["0.0"]), 349.0);
    }
}
