//! Keeps a member's pools, queues and caches at the sizes of its [`Plan`], also when its memory limit
//! changes.

use std::sync::Arc;

use castd_actors::actor_system::StartError;
use castd_actors::framework::{Published, Publisher};
use castd_actors::messages::budgets::Budgets;
use castd_storage::block_file::{CacheMetrics, ValueCache};
use prometheus::Registry;

use super::plan::Plan;
use crate::config::Config;
use crate::memory::{MemoryMonitor, Monitoring, Usage};
use crate::metrics::register_memory;

pub(crate) struct PlannedMemory {
    pub(crate) monitor: MemoryMonitor,
    pub(crate) budgets: Published<Budgets>,
    pub(crate) values: Arc<ValueCache>,
    _monitoring: Monitoring,
}

impl PlannedMemory {
    /// Applies `plan`, and starts the monitor.
    pub(crate) fn start(
        config: &Config,
        plan: Plan,
        monitor: MemoryMonitor,
        owns_process: bool,
        registry: &Registry,
    ) -> Result<Self, StartError> {
        register_memory(registry, &monitor)?;
        let values = ValueCache::new(plan.cache_bytes, CacheMetrics::register(registry)?)
            .with_page_cache_bytes(plan.page_cache_bytes)
            .with_files_max(plan.block_files);
        let values = Arc::new(values);
        let publisher = Publisher::new(plan.actors);
        let budgets = publisher.reader();
        let apply = {
            let monitor = monitor.clone();
            let values = Arc::clone(&values);
            move |plan: Plan| {
                plan.log();
                monitor.pools().resize(plan.pools);
                values.resize(plan.cache_bytes, plan.actors.unsaved_bytes);
                publisher.set(Arc::new(plan.actors));
            }
        };
        apply(plan);
        // Each backup has a thread, so their number stays.
        monitor.pools().backups.resize(plan.backups as u64);
        let configured_bytes = config.memory_limit_bytes.unwrap_or(u64::MAX);
        let mut limit_bytes = monitor.usage().limit_bytes;
        let lender = monitor.clone();
        let resize_pools = move |usage: Usage| {
            if usage.limit_bytes != limit_bytes {
                limit_bytes = usage.limit_bytes;
                apply(plan.with_memory(limit_bytes.min(configured_bytes)));
            }
            lender.pools().lend_to_unsent(usage);
        };
        let _monitoring = monitor.start(owns_process, resize_pools).map_err(StartError::Thread)?;
        Ok(Self { monitor, budgets, values, _monitoring })
    }
}
