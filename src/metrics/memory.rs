//! The memory limit of a member or a proxy, and what is left of it.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::families::MetricDesc;
use crate::memory::MemoryMonitor;

const LIMIT: MetricDesc = MetricDesc::gauge(
    "castd_memory_limit_bytes",
    "Memory of the machine, or the limit of a control group if that limit is lower.",
);
const AVAILABLE: MetricDesc = MetricDesc::gauge(
    "castd_memory_available_bytes",
    "Memory still available within the machine's and the cgroups' limits, including page cache.",
);

pub(crate) struct MemoryCollector {
    memory: MemoryMonitor,
    descs: Vec<Desc>,
}

impl MemoryCollector {
    pub(crate) fn new(memory: MemoryMonitor) -> prometheus::Result<Self> {
        Ok(Self { memory, descs: vec![LIMIT.desc()?, AVAILABLE.desc()?] })
    }
}

impl Collector for MemoryCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let values =
            [(LIMIT, self.memory.limit_bytes()), (AVAILABLE, self.memory.available_bytes())];
        values
            .into_iter()
            .filter_map(|(desc, bytes)| Some(desc.with_value(bytes? as f64)))
            .collect()
    }
}
