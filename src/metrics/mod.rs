//! Prometheus metrics of the member, in the registry that `/metrics` serves.
//!
//! Owns: the metrics of the network services, and the metrics that are read from the actor system
//! on each scrape. Actors register their own metrics (fsyncs, batches) in the same registry.
//!
//! Never: does more than increment atomic counters when it records a call.

mod actor_system;
mod calls;
mod families;
mod features;
mod memory;
mod process;
mod services;
mod users;
mod v2;

use prometheus::core::Collector;
use prometheus::{IntCounter, IntGauge, Registry};

pub use actor_system::ActorSystemCollector;
pub use calls::CallMetrics;
pub(crate) use calls::code_name;
pub(crate) use families::{Family, MetricDesc};
pub use features::register_features;
pub(crate) use memory::register_memory;
pub use process::{ProcessCollector, descriptor_limit};
pub use services::{RequestKind, ServiceMetrics};
pub(crate) use v2::{V2Collector, V2Reads};

/// The metrics of the network services.
pub struct Metrics {
    /// Metrics of gRPC calls, messages and bytes.
    pub calls: CallMetrics,
    /// Metrics of proposals, reads and health checks.
    pub services: ServiceMetrics,
    pub(crate) users: Option<users::UserMetrics>,
}

/// Renders the response body of `/metrics`. This reads files in `/proc`, so call it on a thread
/// that may block.
pub(crate) fn gather_text(registry: &Registry) -> prometheus::Result<String> {
    prometheus::TextEncoder::new().encode_to_string(&registry.gather())
}

impl Metrics {
    /// Registers all metrics. `extensive` adds a histogram of handling times by method, and the metrics by user.
    ///
    /// # Errors
    /// When a metric is already registered.
    pub fn new(registry: &Registry, extensive: bool) -> prometheus::Result<Self> {
        Ok(Self {
            calls: CallMetrics::new(registry, extensive)?,
            services: ServiceMetrics::new(registry)?,
            users: extensive.then(|| users::UserMetrics::new(registry)).transpose()?,
        })
    }
}

/// Registers a clone of `collector`, and returns the original, which shares its values with the
/// clone.
fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: C,
) -> prometheus::Result<C> {
    registry.register(Box::new(collector.clone()))?;
    Ok(collector)
}

fn counter(registry: &Registry, name: &str, help: &str) -> prometheus::Result<IntCounter> {
    register(registry, IntCounter::new(name, help)?)
}

fn gauge(registry: &Registry, name: &str, help: &str) -> prometheus::Result<IntGauge> {
    register(registry, IntGauge::new(name, help)?)
}
