//! The memory limit of a member or a proxy, and what is left of it.

use prometheus::{PullingGauge, Registry};

use crate::memory::MemoryMonitor;

/// Registers the gauges whose values the kernel reports.
pub(crate) fn register_memory(
    registry: &Registry,
    memory: &MemoryMonitor,
) -> prometheus::Result<()> {
    let register = |name: &str, help: &str, read: fn(&MemoryMonitor) -> Option<u64>| {
        let Some(first) = read(memory) else { return Ok(()) };
        let memory = memory.clone();
        let value = Box::new(move || read(&memory).unwrap_or(first) as f64);
        registry.register(Box::new(PullingGauge::new(name, help, value)?))
    };
    let help = "Memory of the machine, or the limit of a control group if that limit is lower.";
    register("castd_memory_limit_bytes", help, MemoryMonitor::limit_bytes)?;
    let help = "Memory still available within the machine's and the cgroups' limits, including page cache.";
    register("castd_memory_available_bytes", help, MemoryMonitor::available_bytes)
}
