//! LeaseManager's metrics. All except `castd_leases` have etcd's names.

use castd_storage::mvcc::LeaseChange;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, Registry, exponential_buckets};

/// LeaseManager's metrics.
#[derive(Clone, Debug)]
pub struct LeaseMetrics {
    granted: IntCounter,
    revoked: IntCounter,
    pub(super) renewed: IntCounter,
    pub(super) expired: IntCounter,
    pub(super) existing: IntGauge,
    ttl_seconds: Histogram,
}

impl LeaseMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When a metric's name is already registered.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name: &str, help: &str| -> Result<IntCounter, prometheus::Error> {
            let counter = IntCounter::new(name, help)?;
            registry.register(Box::new(counter.clone()))?;
            Ok(counter)
        };
        let ttl_options = HistogramOpts::new(
            "etcd_debugging_lease_ttl_total",
            "Granted TTLs of leases, in seconds.",
        );
        // 24 buckets, whose upper bounds are 1 s, 2 s, 4 s and so on.
        let ttl_buckets = exponential_buckets(1.0, 2.0, 24)?;
        let ttl_seconds = Histogram::with_opts(ttl_options.buckets(ttl_buckets))?;
        registry.register(Box::new(ttl_seconds.clone()))?;
        let existing = IntGauge::new("castd_leases", "Leases in the cluster.")?;
        registry.register(Box::new(existing.clone()))?;
        Ok(Self {
            existing,
            granted: counter("etcd_debugging_lease_granted_total", "Leases granted.")?,
            revoked: counter("etcd_debugging_lease_revoked_total", "Leases revoked.")?,
            renewed: counter("etcd_debugging_lease_renewed_total", "Lease renewals.")?,
            expired: counter(
                "etcd_debugging_server_lease_expired_total",
                "Expired leases that this member revoked.",
            )?,
            ttl_seconds,
        })
    }

    pub(super) fn count_change(&self, change: &LeaseChange) {
        match change {
            LeaseChange::Granted { ttl_s, .. } => {
                self.granted.inc();
                self.ttl_seconds.observe(*ttl_s as f64);
            }
            LeaseChange::Revoked { .. } => self.revoked.inc(),
            LeaseChange::Remaining { .. } => {}
        }
    }
}
