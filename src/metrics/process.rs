//! Metrics of the process from the kernel: `process_*` and etcd's `os_fd_*`.

use castd_common::logging::dropped_lines;
use procfs::process::Process;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use rustix::time::{ClockId, clock_gettime};

use super::families::MetricDesc;

const CPU: MetricDesc =
    MetricDesc::counter("process_cpu_seconds_total", "User and system CPU time.");
const STARTED: MetricDesc =
    MetricDesc::gauge("process_start_time_seconds", "Unix time of the start.");
const THREADS: MetricDesc = MetricDesc::gauge("process_threads", "Threads of the process.");
const RESIDENT: MetricDesc = MetricDesc::gauge("process_resident_memory_bytes", "Resident memory.");
const VIRTUAL: MetricDesc = MetricDesc::gauge("process_virtual_memory_bytes", "Virtual memory.");
const OPEN_FDS: MetricDesc = MetricDesc::gauge("process_open_fds", "Open file descriptors.");
const MAX_FDS: MetricDesc = MetricDesc::gauge("process_max_fds", "Limit of file descriptors.");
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

/// Collects the metrics of this process on each scrape. The collector of the `prometheus` crate
/// rounds the CPU time down to whole seconds, which is too coarse for rates over short intervals.
pub struct ProcessCollector {
    /// The kernel's boot time moves with the clock, so it is read only once.
    boot_time_secs: Option<u64>,
    descs: Vec<Desc>,
}

impl ProcessCollector {
    /// Creates the collector.
    ///
    /// # Errors
    /// Never, as long as the metric names are valid.
    pub fn new() -> prometheus::Result<Self> {
        let usage = [CPU, STARTED, THREADS, RESIDENT, VIRTUAL, MEMORY_MAX];
        let io = [OPEN_FDS, MAX_FDS, USED, LIMIT, RECEIVED, TRANSMITTED, DROPPED_LINES];
        let descs =
            usage.iter().chain(&io).map(MetricDesc::desc).collect::<prometheus::Result<_>>()?;
        Ok(Self { boot_time_secs: procfs::boot_time_secs().ok(), descs })
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let mut families = vec![CPU.with_value(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9)];
        if let Ok(stat) = Process::myself().and_then(|process| process.stat()) {
            let since_boot_secs = stat.starttime / procfs::ticks_per_second();
            let started = self.boot_time_secs.map(|boot| boot + since_boot_secs);
            families.extend(started.map(|secs| STARTED.with_value(secs as f64)));
            families.push(THREADS.with_value(stat.num_threads as f64));
            families.push(RESIDENT.with_value((stat.rss * procfs::page_size()) as f64));
            families.push(VIRTUAL.with_value(stat.vsize as f64));
        }
        if let Ok(count) = Process::myself().and_then(|process| process.fd_count()) {
            families.extend([OPEN_FDS, USED].map(|desc| desc.with_value(count as f64)));
        }
        if let Some(limit) = descriptor_limit() {
            families.extend([MAX_FDS, LIMIT].map(|desc| desc.with_value(limit as f64)));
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

#[cfg(test)]
mod tests {
    use super::*;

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
