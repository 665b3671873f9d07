//! The metric that shows which feature gates are enabled.

use prometheus::{IntGaugeVec, Registry};

use super::register;
use crate::config::Feature;

/// Registers the state of each feature gate.
///
/// # Errors
/// When the metric is already registered.
pub fn register_features(
    registry: &Registry,
    features: impl IntoIterator<Item = Feature>,
) -> prometheus::Result<()> {
    let options = prometheus::opts!(
        "etcd_server_feature_enabled",
        "1 if the feature gate is enabled, else 0."
    );
    let gauges = register(registry, IntGaugeVec::new(options, &["name", "stage"])?)?;
    for Feature { name, stage, enabled } in features {
        gauges.with_label_values(&[name, stage]).set(i64::from(enabled));
    }
    Ok(())
}
