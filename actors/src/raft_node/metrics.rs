//! Metrics of RaftNode. They have the same names as in etcd.

use prometheus::{IntCounter, Registry};

/// Metrics of RaftNode.
#[derive(Clone, Debug)]
pub struct RaftMetrics {
    pub(super) late_heartbeats: IntCounter,
}

impl RaftMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When a metric of the same name is already registered.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let late_heartbeats = IntCounter::new(
            "etcd_server_heartbeat_send_failures_total",
            "Heartbeats that this member sent too late while it was the leader.",
        )?;
        registry.register(Box::new(late_heartbeats.clone()))?;
        Ok(Self { late_heartbeats })
    }
}
