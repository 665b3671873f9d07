//! ClusterMonitor's metrics.

use prometheus::{IntCounter, IntGauge, Registry};

/// Metrics about the comparisons of this member's store with its peers' stores.
#[derive(Clone, Debug)]
pub struct MonitorMetrics {
    pub(super) comparisons: IntCounter,
    pub(super) differing_peers: IntGauge,
    pub(super) quarantined: IntGauge,
}

impl MonitorMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When a name is already registered.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let comparisons = IntCounter::new(
            "castd_peer_hash_comparisons_total",
            "Comparisons of the store's hash with a peer, made while any member runs etcd.",
        )?;
        let differing_peers = IntGauge::new(
            "castd_peers_diverged",
            "Peers whose store differed from this member's at the last comparison.",
        )?;
        let quarantined = IntGauge::new(
            "castd_quarantined",
            "1 if this member serves no keys because its data differs from the majority's data.",
        )?;
        registry.register(Box::new(comparisons.clone()))?;
        registry.register(Box::new(differing_peers.clone()))?;
        registry.register(Box::new(quarantined.clone()))?;
        Ok(Self { comparisons, differing_peers, quarantined })
    }
}
