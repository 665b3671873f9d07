//! Reads the memory limits and the CPU throttling of the cgroups that contain this process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::{FromRead, ProcessCGroups};

/// A cgroup: its directory, and the names of its memory files. The names differ between cgroup v1
/// and v2.
pub(crate) struct ControlGroup {
    dir: PathBuf,
    limit_file: &'static str,
    usage_file: &'static str,
    /// The line prefixes in `memory.stat` whose values add up to the size of the page cache.
    cache_prefixes: [&'static str; 2],
}

impl ControlGroup {
    fn new(dir: &Path, is_version_2: bool) -> Self {
        let (limit_file, usage_file, cache_prefixes) = if is_version_2 {
            ("memory.max", "memory.current", ["active_file ", "inactive_file "])
        } else {
            (
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
                ["total_active_file ", "total_inactive_file "],
            )
        };
        Self { dir: dir.to_owned(), limit_file, usage_file, cache_prefixes }
    }

    /// Reads a number from one of the group's files. The number follows `prefix`, on the first line
    /// that starts with `prefix`.
    fn read(&self, file: &str, prefix: &str) -> Option<u64> {
        let text = std::fs::read_to_string(self.dir.join(file)).ok()?;
        let number = text.lines().find_map(|line| line.strip_prefix(prefix))?;
        number.trim().parse().ok()
    }

    pub(crate) fn limit_bytes(&self) -> Option<u64> {
        self.read(self.limit_file, "")
    }

    /// The group's memory limit minus its usage. The page cache does not count as used, because the
    /// kernel can reclaim it.
    pub(crate) fn available_bytes(&self) -> Option<u64> {
        let limit = self.limit_bytes()?;
        let cache_sizes = self.cache_prefixes.iter().map(|prefix| self.read("memory.stat", prefix));
        let cached: Option<u64> = cache_sizes.sum();
        let usage = self.read(self.usage_file, "")?;
        let used = usage.saturating_sub(cached?);
        Some(limit.saturating_sub(used))
    }
}

/// The control groups of the process (version 1 or 2), and their ancestors.
pub(crate) fn control_groups() -> Vec<ControlGroup> {
    let mut found = Vec::new();
    for hierarchy in ProcessCGroups::from_file("/proc/self/cgroup").into_iter().flatten() {
        let controllers = hierarchy.controllers.join(",");
        let root = Path::new("/sys/fs/cgroup").join(&controllers);
        let group = root.join(hierarchy.pathname.trim_start_matches('/'));
        let dirs = group.ancestors().take_while(|dir| dir.starts_with(&root));
        let is_version_2 = controllers.is_empty();
        found.extend(dirs.map(|dir| ControlGroup::new(dir, is_version_2)));
    }
    found
}

/// How long CPU limits have throttled the process's cgroups and their ancestors, summed over all
/// these cgroups and over all cores.
pub(crate) fn throttled_time() -> Duration {
    let of_group = |group: &ControlGroup| {
        let in_version_2 = group.read("cpu.stat", "throttled_usec ").map(Duration::from_micros);
        in_version_2.or_else(|| group.read("cpu.stat", "throttled_time ").map(Duration::from_nanos))
    };
    control_groups().iter().filter_map(of_group).sum()
}
