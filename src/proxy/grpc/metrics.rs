//! The proxy's own metrics. They have the same names as in etcd's gRPC proxy.

use prometheus::{IntCounter, IntGauge, Registry};

use crate::memory::MemoryMonitor;
use crate::metrics::{ProcessCollector, register_memory};

/// Metrics of the proxy's read cache and of its shared watches.
pub(crate) struct Metrics {
    pub(super) registry: Registry,
    pub(super) cache_hits: IntGauge,
    pub(super) cache_misses: IntGauge,
    pub(super) cache_keys: IntGauge,
    pub(super) merged_watchers: IntGauge,
    pub(super) merged_events: IntCounter,
}

impl Metrics {
    pub(super) fn new(memory: &MemoryMonitor) -> prometheus::Result<Self> {
        let registry = Registry::new();
        registry.register(Box::new(ProcessCollector::new()?))?;
        register_memory(&registry, memory)?;
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(format!("etcd_grpc_proxy_{name}"), help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };
        let merged_events = IntCounter::new(
            "etcd_grpc_proxy_events_coalescing_total",
            "Watch responses that the proxy copied to further watchers of the same range",
        )?;
        registry.register(Box::new(merged_events.clone()))?;
        Ok(Self {
            cache_hits: gauge("cache_hits_total", "Reads that the cache has answered")?,
            cache_misses: gauge("cache_misses_total", "Serializable reads that missed the cache")?,
            cache_keys: gauge("cache_keys_total", "Responses in the cache")?,
            merged_watchers: gauge("watchers_coalescing_total", "Watchers open on the proxy")?,
            merged_events,
            registry,
        })
    }
}
