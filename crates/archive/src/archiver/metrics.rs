//! The archiver's metrics for Prometheus.

use prometheus::{
    IntCounter, IntCounterVec, IntGauge, Registry, TextEncoder,
    register_int_counter_vec_with_registry, register_int_counter_with_registry,
    register_int_gauge_with_registry,
};

use crate::{Point, Timestamp};

/// The archiver's metrics. Clones share their values.
#[derive(Clone, Debug)]
pub struct Metrics {
    registry: Registry,
    started: Timestamp,
    revision: IntGauge,
    time_s: IntGauge,
    lag_s: IntGauge,
    base_time_s: IntGauge,
    breaks: IntCounter,
    failures: IntCounterVec,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::register().expect("the names are valid and distinct")
    }
}

impl Metrics {
    fn register() -> prometheus::Result<Self> {
        let registry = Registry::new_custom(Some("castd_archive".to_owned()), None)?;
        let gauge =
            |name: &str, help: &str| register_int_gauge_with_registry!(name, help, registry);
        let failures = register_int_counter_vec_with_registry!(
            "failures_total",
            "Failed attempts.",
            &["operation"],
            registry
        )?;
        for operation in ["watch", "upload", "base", "retention"] {
            failures.with_label_values(&[operation]).reset();
        }
        Ok(Self {
            started: Timestamp::now(),
            revision: gauge("revision", "The last revision that can be restored.")?,
            time_s: gauge("timestamp_seconds", "The last time that can be restored.")?,
            lag_s: gauge(
                "lag_seconds",
                "The age of the last point that can be restored, or else of the process.",
            )?,
            base_time_s: gauge("base_timestamp_seconds", "The time of the last base.")?,
            breaks: register_int_counter_with_registry!(
                "broken_chains_total",
                "Chains that could not be continued.",
                registry
            )?,
            failures,
            registry,
        })
    }

    /// The text for `/metrics`.
    pub fn render(&self) -> String {
        let since_s =
            Some(self.time_s.get()).filter(|time_s| *time_s > 0).unwrap_or(self.started.0 / 1000);
        self.lag_s.set(Timestamp::now().0 / 1000 - since_s);
        TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .expect("each metric has a value")
    }

    pub(super) fn set_restorable(&self, point: Point) {
        self.revision.set(point.revision);
        self.time_s.set(point.time.0 / 1000);
    }

    pub(super) fn set_base(&self, time: Timestamp) {
        self.base_time_s.set(time.0 / 1000);
    }

    pub(super) fn count_break(&self) {
        self.breaks.inc();
    }

    pub(super) fn count_failure(&self, operation: &str) {
        self.failures.with_label_values(&[operation]).inc();
    }
}
