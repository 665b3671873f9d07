//! Metrics of the process from the kernel: `process_*` and etcd's `os_fd_*`.

use castd_common::logging::dropped_lines;
use procfs::FromRead;
use procfs::process::StatM;
use prometheus::core::{Collector, Desc};
use prometheus::process_collector;
use prometheus::proto::{Counter, MetricFamily};
use rustix::time::{ClockId, clock_gettime};

use super::families::MetricDesc;

const USED: MetricDesc = MetricDesc::gauge("os_fd_used", "Open file descriptors.");
const LIMIT: MetricDesc =
    MetricDesc::gauge("os_fd_limit", "File descriptors the process may open.");
const MEMORY_MAX: MetricDesc = MetricDesc::gauge(
    "process_virtual_memory_max_bytes",
    "Virtual memory that the process may have, in bytes.",
);
const RECEIVED: MetricDesc = MetricDesc::counter(
    "process_network_receive_bytes_total",
    "Bytes of IP packets received in the network namespace of the process.",
);
const TRANSMITTED: MetricDesc = MetricDesc::counter(
    "process_network_transmit_bytes_total",
    "Bytes of IP packets sent in the network namespace of the process.",
);
const DROPPED_LINES: MetricDesc = MetricDesc::counter(
    "castd_log_dropped_lines_total",
    "Log lines that were dropped, because an output was blocked or has failed.",
);

/// Collects the metrics of this process on each scrape.
pub struct ProcessCollector {
    process: process_collector::ProcessCollector,
    descs: Vec<Desc>,
}

impl ProcessCollector {
    /// Creates the collector.
    ///
    /// # Errors
    /// Never, as long as the metric names are valid.
    pub fn new() -> prometheus::Result<Self> {
        let all = [USED, LIMIT, MEMORY_MAX, RECEIVED, TRANSMITTED, DROPPED_LINES];
        let descs = all.iter().map(MetricDesc::desc).collect::<prometheus::Result<_>>()?;
        Ok(Self { process: process_collector::ProcessCollector::for_self(), descs })
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.process.desc().into_iter().chain(&self.descs).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.process.collect();
        set_exact_cpu_time(&mut families);
        // etcd's `os_fd_*` metrics copy the values of `process_*_fds`, because counting the
        // descriptors again would list a directory in `/proc` a second time.
        for (name, desc) in [("process_open_fds", USED), ("process_max_fds", LIMIT)] {
            if let Some(value) = gauge_value(&families, name) {
                families.push(desc.with_value(value));
            }
        }
        let memory_max = rustix::process::getrlimit(rustix::process::Resource::As).current;
        families.push(MEMORY_MAX.with_value(memory_max.unwrap_or(u64::MAX) as f64));
        families.push(DROPPED_LINES.with_value(dropped_lines() as f64));
        let netstat = std::fs::read_to_string("/proc/self/net/netstat").unwrap_or_default();
        for (name, desc) in [("InOctets", RECEIVED), ("OutOctets", TRANSMITTED)] {
            if let Some(value) = ip_counter(&netstat, name) {
                families.push(desc.with_value(value));
            }
        }
        families
    }
}

/// Replaces the value of `process_cpu_seconds_total` with the exact CPU time. The `prometheus`
/// crate rounds it down to whole seconds, which is too coarse for rates over short intervals.
fn set_exact_cpu_time(families: &mut [MetricFamily]) {
    let cpu = families.iter_mut().find(|family| family.name() == "process_cpu_seconds_total");
    if let Some(metric) = cpu.and_then(|family| family.mut_metric().first_mut()) {
        let time = clock_gettime(ClockId::ProcessCPUTime);
        let mut counter = Counter::default();
        counter.set_value(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9);
        metric.set_counter(counter);
    }
}

/// The value of the gauge `name`, if `families` contains that gauge.
fn gauge_value(families: &[MetricFamily], name: &str) -> Option<f64> {
    let family = families.iter().find(|family| family.name() == name)?;
    let metric = family.get_metric().first()?;
    Some(metric.get_gauge().get_value())
}

/// Finds the counter `name` in the text of `/proc/net/netstat`. The text has two `IpExt:` lines:
/// the first lists the names, and the second lists the values. `procfs` cannot read this file.
fn ip_counter(netstat: &str, name: &str) -> Option<f64> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let names = lines.next()?.split(' ');
    let values = lines.next()?.split(' ');
    let (_, value) = names.zip(values).find(|(found, _)| *found == name)?;
    value.parse().ok()
}

/// The file descriptor limit of the process, or `None` if there is no limit.
pub fn descriptor_limit() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// Memory use of the process, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Resident memory.
    pub resident: u64,
    /// Resident memory that is not backed by files: the heap and the stacks.
    pub anonymous: u64,
}

impl Memory {
    /// The current memory use; `None` if the kernel does not report it.
    pub fn now() -> Option<Self> {
        let pages = StatM::from_file("/proc/self/statm").ok()?;
        let resident = pages.resident * procfs::page_size();
        Some(Self { resident, anonymous: resident - pages.shared * procfs::page_size() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_memory_includes_the_heap() {
        let heap = std::hint::black_box(vec![1_u8; 8 << 20]);
        let now = Memory::now().unwrap();
        assert!(now.anonymous > heap.len() as u64 && now.resident > now.anonymous, "{now:?}");
    }

    #[test]
    fn descriptor_metrics_have_equal_values_under_both_names() {
        let families = ProcessCollector::new().unwrap().collect();
        let value = |name: &str| {
            let family = families.iter().find(|family| family.name() == name).expect(name);
            family.get_metric()[0].get_gauge().get_value()
        };
        assert_eq!(value("os_fd_used"), value("process_open_fds"));
        assert!(value("os_fd_limit") >= value("os_fd_used"));
    }
}
