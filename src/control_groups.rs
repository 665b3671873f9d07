//! Reads the memory limits and the CPU throttling of the cgroups that contain this process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::{FromRead, ProcessCGroups};

/// A cgroup. The names of its files differ between cgroup v1 and v2.
pub(crate) struct ControlGroup {
    dir: PathBuf,
    is_version_2: bool,
}

impl ControlGroup {
    /// Reads a number from one of the group's files. The number follows `prefix`, on the first line
    /// that starts with `prefix`.
    fn read(&self, file: &str, prefix: &str) -> Option<u64> {
        let text = std::fs::read_to_string(self.dir.join(file)).ok()?;
        let number = text.lines().find_map(|line| line.strip_prefix(prefix))?;
        number.trim().parse().ok()
    }

    /// Above `memory.high`, the kernel all but stops a process, so that is a limit too.
    pub(crate) fn limit_bytes(&self) -> Option<u64> {
        let files: &[&str] = if self.is_version_2 {
            &["memory.max", "memory.high"]
        } else {
            &["memory.limit_in_bytes"]
        };
        files.iter().filter_map(|file| self.read(file, "")).min()
    }

    /// False also for the machine's root group, which has the sockets of all processes.
    pub(crate) fn counts_sockets(&self) -> bool {
        self.is_version_2 && self.dir.join("memory.max").try_exists().unwrap_or(false)
    }

    pub(crate) fn sockets_bytes(&self) -> Option<u64> {
        self.read("memory.stat", "sock ")
    }

    /// The group's memory limit minus its usage. The page cache does not count as used, because the
    /// kernel can reclaim it.
    pub(crate) fn available_bytes(&self) -> Option<u64> {
        let limit = self.limit_bytes()?;
        let (usage_file, cache_prefixes) = if self.is_version_2 {
            ("memory.current", ["active_file ", "inactive_file "])
        } else {
            ("memory.usage_in_bytes", ["total_active_file ", "total_inactive_file "])
        };
        let cached: Option<u64> =
            cache_prefixes.iter().map(|it| self.read("memory.stat", it)).sum();
        let used = self.read(usage_file, "")?.saturating_sub(cached?);
        Some(limit.saturating_sub(used))
    }
}

/// The groups of the process that may have this `controller`, each followed by its ancestors. A
/// container may see its own group in the place of the root, and then lacks the groups below.
pub(crate) fn control_groups(controller: &str) -> Vec<ControlGroup> {
    let mut found = Vec::new();
    for hierarchy in ProcessCGroups::from_file("/proc/self/cgroup").into_iter().flatten() {
        let is_version_2 = hierarchy.controllers.is_empty();
        if !is_version_2 && !hierarchy.controllers.iter().any(|name| name == controller) {
            continue;
        }
        let root = Path::new("/sys/fs/cgroup").join(hierarchy.controllers.join(","));
        let group = root.join(hierarchy.pathname.trim_start_matches('/'));
        let dirs = group.ancestors().take_while(|dir| dir.starts_with(&root));
        let dirs = dirs.skip_while(|dir| !dir.try_exists().unwrap_or(false));
        found.extend(dirs.map(|dir| ControlGroup { dir: dir.to_owned(), is_version_2 }));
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
    control_groups("cpu").iter().filter_map(of_group).sum()
}
