//! Builds Prometheus metric families at scrape time, for values that are not kept in Prometheus
//! counters or gauges.

use std::collections::HashMap;

use prometheus::core::Desc;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

/// Name, help text and type of a metric family.
#[derive(Clone, Copy)]
pub(crate) struct MetricDesc {
    name: &'static str,
    help: &'static str,
    is_counter: bool,
}

impl MetricDesc {
    pub(crate) const fn gauge(name: &'static str, help: &'static str) -> Self {
        Self { name, help, is_counter: false }
    }

    pub(crate) const fn counter(name: &'static str, help: &'static str) -> Self {
        Self { name, help, is_counter: true }
    }

    pub(crate) fn desc(&self) -> prometheus::Result<Desc> {
        Desc::new(self.name.to_owned(), self.help.to_owned(), Vec::new(), HashMap::new())
    }

    /// A family with one value and no labels.
    pub(crate) fn with_value(self, value: f64) -> MetricFamily {
        Family::new(self).with(&[], value).build()
    }
}

/// Builder of a metric family.
pub(crate) struct Family {
    desc: MetricDesc,
    metrics: Vec<Metric>,
}

impl Family {
    pub(crate) fn new(desc: MetricDesc) -> Self {
        Self { desc, metrics: Vec::new() }
    }

    /// Adds a value with these labels to the family.
    pub(crate) fn with(mut self, labels: &[(&str, &str)], value: f64) -> Self {
        let mut pairs: Vec<LabelPair> = labels.iter().map(|pair| label(*pair)).collect();
        // Sort the labels by name, as the `prometheus` crate and etcd do.
        pairs.sort_by(|a, b| a.name().cmp(b.name()));
        let mut metric = Metric::from_label(pairs);
        if self.desc.is_counter {
            let mut counter = Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
        }
        self.metrics.push(metric);
        self
    }

    pub(crate) fn build(self) -> MetricFamily {
        let mut family = MetricFamily::default();
        family.set_name(self.desc.name.to_owned());
        family.set_help(self.desc.help.to_owned());
        let kind = if self.desc.is_counter { MetricType::COUNTER } else { MetricType::GAUGE };
        family.set_field_type(kind);
        family.set_metric(self.metrics);
        family
    }
}

fn label((name, value): (&str, &str)) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(value.to_owned());
    pair
}
