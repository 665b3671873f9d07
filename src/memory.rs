//! Finds the memory limit of the process.

use procfs::{Current, Meminfo};

use crate::control_groups::control_groups;

/// The memory that the process may use: the lowest cgroup limit or the machine's total memory,
/// whichever is less.
pub(crate) fn limit_bytes() -> Option<u64> {
    let cgroup_bytes = control_groups().into_iter().filter_map(|group| group.limit_bytes());
    let machine_bytes = Meminfo::current().map(|info| info.mem_total);
    cgroup_bytes.chain(machine_bytes).min()
}

/// The memory that the process can still allocate, given what other processes use. It is the
/// available memory of the process's cgroups or of the machine, whichever is less.
pub(crate) fn available_bytes() -> Option<u64> {
    let cgroup_bytes = control_groups().into_iter().filter_map(|group| group.available_bytes());
    let machine_bytes = Meminfo::current().ok().and_then(|info| info.mem_available);
    cgroup_bytes.chain(machine_bytes).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_memory_is_below_the_limit() {
        assert!(available_bytes().unwrap() < limit_bytes().unwrap());
    }
}
