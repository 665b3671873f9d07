//! Reads the limit and the use of the memory from the kernel.
//!
//! The crate procfs cannot read gVisor's `/proc/meminfo`, which lacks some of Linux's fields.

use procfs::FromRead;
use procfs::process::StatM;

use crate::control_groups::{ControlGroup, control_groups};

/// Memory use of the process, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) resident: u64,
    /// Resident memory that is not backed by files: the heap and the stacks.
    pub(crate) anonymous: u64,
}

impl Memory {
    /// The current memory use; `None` if the kernel does not report it.
    pub(crate) fn now() -> Option<Self> {
        let pages = StatM::from_file("/proc/self/statm").ok()?;
        let resident = pages.resident * procfs::page_size();
        Some(Self { resident, anonymous: resident - pages.shared * procfs::page_size() })
    }
}

/// The group of the process, if it is charged for the buffers of sockets. Only cgroup v2 does that.
pub(super) fn own_group() -> Option<ControlGroup> {
    control_groups("memory").into_iter().next().filter(ControlGroup::counts_sockets)
}

pub(super) fn anonymous_bytes() -> u64 {
    Memory::now().map_or(0, |memory| memory.anonymous)
}

/// The memory that the process may use: the lowest cgroup limit or the machine's total memory,
/// whichever is less.
pub(super) fn limit_bytes() -> Option<u64> {
    let cgroup_bytes = control_groups("memory").into_iter().filter_map(|group| group.limit_bytes());
    cgroup_bytes.chain(meminfo_bytes("MemTotal:")).min()
}

/// The memory that the process can still allocate, given what other processes use. It is the
/// available memory of the process's cgroups or of the machine, whichever is less.
pub(super) fn available_bytes() -> Option<u64> {
    let cgroup_bytes =
        control_groups("memory").into_iter().filter_map(|group| group.available_bytes());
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
    fn anonymous_memory_includes_the_heap() {
        let heap = std::hint::black_box(vec![1_u8; 8 << 20]);
        let now = Memory::now().unwrap();
        assert!(now.anonymous > heap.len() as u64 && now.resident > now.anonymous, "{now:?}");
    }

    #[test]
    fn available_memory_is_below_the_limit() {
        assert!(available_bytes().unwrap() < limit_bytes().unwrap());
    }
}
