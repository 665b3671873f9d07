//! Reads `/metrics` of a server.

use std::collections::BTreeMap;
use std::io;

use castd_common::fetch::fetch;

use super::connect::Servers;

/// The values of all samples, by their names with labels.
#[derive(Default)]
pub(super) struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    /// Reads the metrics of an endpoint, which is `host:port` with or without a scheme.
    pub(super) async fn read(endpoint: &str, servers: &Servers) -> io::Result<Self> {
        let tls = servers.options.tls.as_deref();
        let page = fetch(endpoint, "/metrics", tls, &*servers.dial).await?;
        if !page.status().is_success() {
            return Err(io::Error::other(page.status().to_string()));
        }
        Ok(Self::parse(&String::from_utf8_lossy(page.body())))
    }

    pub(super) fn parse(text: &str) -> Self {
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

    /// The samples of a metric, by the value of one label.
    pub(super) fn by_label(&self, name: &str, by: &str) -> BTreeMap<String, f64> {
        self.family(name).filter_map(|(labels, value)| Some((label(labels, by)?, value))).collect()
    }

    /// The quantile of what a histogram has received since `before`, with any labels: the upper limit
    /// of its bucket, and twice the last limit beyond it. 0 if it has received nothing, and `None`
    /// if there is no such histogram.
    pub(super) fn quantile(&self, before: &Self, name: &str, quantile: f64) -> Option<f64> {
        let bucket = format!("{name}_bucket");
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for (labels, value) in self.family(&bucket) {
            let limit: f64 = labels.split_once("le=\"")?.1.split('"').next()?.parse().ok()?;
            let count = value - before.get(&format!("{bucket}{labels}")).unwrap_or(0.0);
            match buckets.iter_mut().find(|(known, _)| *known == limit) {
                Some((_, sum)) => *sum += count,
                None => buckets.push((limit, count)),
            }
        }
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        let [.., (last_limit, _), (_, total)] = buckets[..] else { return None };
        let reached = buckets.iter().find(|(_, count)| *count >= quantile * total)?;
        Some(if total > 0.0 { reached.0.min(2.0 * last_limit) } else { 0.0 })
    }
}

/// The value of a label in `{a="1",b="2"}`, without its escapes.
pub(super) fn label(labels: &str, name: &str) -> Option<String> {
    let mut chars = labels.split_once(&format!("{name}=\""))?.1.chars();
    let mut value = String::new();
    loop {
        value.push(match chars.next()? {
            '"' => return Some(value),
            '\\' => chars.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?,
            plain => plain,
        });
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
        let before = metrics([100, 100, 100]);
        let after = metrics([150, 199, 200]);
        assert_eq!(after.quantile(&before, "t", 0.5), Some(0.001));
        assert_eq!(after.quantile(&before, "t", 0.99), Some(0.01));
        assert_eq!(before.quantile(&before, "t", 0.5), Some(0.0));
        assert_eq!(before.quantile(&before, "other", 0.5), None);
        assert_eq!(after.get("t_count"), Some(200.0));
        assert_eq!(after.sum("t_bucket", &["0.0"]), 349.0);
    }
}
