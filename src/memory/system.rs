//! Finds the memory limit of the process.
//!
//! The crate procfs cannot read gVisor's `/proc/meminfo`, which lacks some of Linux's fields.

use crate::control_groups::control_groups;

/// The memory that the process may use: the lowest cgroup limit or the machine's total memory,
/// whichever is less.
pub(crate) fn limit_bytes() -> Option<u64> {
    let cgroup_bytes = control_groups().into_iter().filter_map(|group| group.limit_bytes());
    cgroup_bytes.chain(meminfo_bytes("MemTotal:")).min()
}

/// The memory that the process can still allocate, given what other processes use. It is the
/// available memory of the process's cgroups or of the machine, whichever is less.
pub(crate) fn available_bytes() -> Option<u64> {
    let cgroup_bytes = control_groups().into_iter().filter_map(|group| group.available_bytes());
    cgroup_bytes.chain(meminfo_bytes("MemAvailable:")).min()
}

fn meminfo_bytes(field: &str) -> Option<u64> {
    field_bytes(&std::fs::read_to_string("/proc/meminfo").ok()?, field)
}

fn field_bytes(meminfo: &str, field: &str) -> Option<u64> {
    let value = meminfo.lines().find_map(|line| line.strip_prefix(field))?;
    let kib: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_is_found_without_the_other_fields_of_linux() {
        assert_eq!(
            field_bytes("MemTotal:  524288 kB\nSwapCache: 0 kB\n", "MemTotal:"),
            Some(512 << 20)
        );
    }

    #[test]
    fn available_memory_is_below_the_limit() {
        assert!(available_bytes().unwrap() < limit_bytes().unwrap());
    }
}
