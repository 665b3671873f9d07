//! The memory of the process, and the limits that follow from it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::metrics::Memory;
use crate::server::ServerOptions;

/// The default budget is this share of the memory limit, as a divisor, within these limits. More brings
/// little: other values are in the page cache.
const BUDGET_SHARE: u64 = 64;
const BUDGET_MIN: u64 = 8 << 20;
const BUDGET_MAX: u64 = 32 << 20;

/// Large responses together take the memory limit divided by this number, and at most this many bytes.
const RESPONSE_SHARE: u64 = 8;
const RESPONSES_MAX: u64 = 256 << 20;

/// A follower with a slow disk or store holds at most this share of the memory limit, as a divisor, and
/// at most this many bytes of entries. A leader holds several times that for a follower that receives a
/// snapshot.
const BACKLOG_SHARE: u64 = 32;
const BACKLOG_MAX: u64 = 128 << 20;

/// The window of a client's stream is the memory limit divided by this number, and at least this many bytes.
const WINDOW_SHARE: u64 = 512;
const WINDOW_MIN: u32 = 128 << 10;

/// The flow control window of a client's stream.
pub(super) fn stream_window_bytes() -> u32 {
    let share = limit_bytes().and_then(|bytes| u32::try_from(bytes / WINDOW_SHARE).ok());
    share.unwrap_or(u32::MAX).clamp(WINDOW_MIN, ServerOptions::STREAM_WINDOW_BYTES_MAX)
}

/// Memory that is set aside before the share of the keys is computed.
const KEYS_RESERVE: u64 = 64 << 20;

/// The most entries that wait for this member's disk and store.
pub(super) fn backlog_bytes_max() -> u64 {
    limit_bytes().map_or(BACKLOG_MAX, |bytes| (bytes / BACKLOG_SHARE).min(BACKLOG_MAX))
}

/// The most memory for keys at which puts are admitted: a third of what the reserve leaves. A deletion
/// of all keys takes up to three times their memory, and a follower builds a snapshot beside its old store.
pub(super) fn max_key_memory_bytes() -> u64 {
    limit_bytes().map_or(u64::MAX, |bytes| (bytes.saturating_sub(KEYS_RESERVE) / 3).max(bytes / 8))
}

/// The default of `--memory-budget`.
pub(super) fn default_budget_bytes() -> u64 {
    limit_bytes().map_or(BUDGET_MAX, |bytes| (bytes / BUDGET_SHARE).clamp(BUDGET_MIN, BUDGET_MAX))
}

/// The memory for all large responses together.
pub(super) fn max_response_bytes() -> u64 {
    limit_bytes().map_or(RESPONSES_MAX, |bytes| (bytes / RESPONSE_SHARE).min(RESPONSES_MAX))
}

/// When freed memory is returned to the system. Until then it counts against the limit, and the limits of
/// the queues know nothing of it. So the less memory is left, the more often it is returned.
#[derive(Debug)]
pub struct PurgeSchedule {
    limit_bytes: Option<u64>,
}

impl PurgeSchedule {
    const PAUSE_MIN: Duration = Duration::from_millis(5);
    const PAUSE_MAX: Duration = Duration::from_millis(500);
    /// More than a member allocates in a millisecond.
    const GROWTH_BYTES_PER_MS: u64 = 4 << 20;

    /// The schedule for the memory limit of this process.
    pub fn of_process() -> Self {
        Self { limit_bytes: limit_bytes() }
    }

    /// The time until the next purge.
    pub fn next_pause(&self) -> Duration {
        Memory::now().map_or(Self::PAUSE_MAX, |memory| self.pause_at(memory.anonymous))
    }

    fn pause_at(&self, used_bytes: u64) -> Duration {
        let left_bytes = self.limit_bytes.unwrap_or(u64::MAX).saturating_sub(used_bytes);
        // A member that has most of its memory left is not woken for this, however small the limit is.
        if left_bytes / 3 > used_bytes {
            return Self::PAUSE_MAX;
        }
        let until_full = Duration::from_millis(left_bytes / Self::GROWTH_BYTES_PER_MS);
        until_full.clamp(Self::PAUSE_MIN, Self::PAUSE_MAX)
    }
}

/// The memory that the process may use.
pub(crate) fn limit_bytes() -> Option<u64> {
    let of_groups = control_groups().into_iter().filter_map(|group| group.limit_bytes());
    of_groups.chain(machine_bytes("MemTotal:")).min()
}

/// The memory that the process can still get, beside all other processes.
pub(super) fn available_bytes() -> Option<u64> {
    let of_groups = control_groups().into_iter().filter_map(|group| group.available_bytes());
    of_groups.chain(machine_bytes("MemAvailable:")).min()
}

fn machine_bytes(field: &str) -> Option<u64> {
    let info = std::fs::read_to_string("/proc/meminfo").ok()?;
    let value = info.lines().find_map(|line| line.strip_prefix(field))?;
    value.trim().strip_suffix("kB")?.trim().parse::<u64>().ok().map(|kib| kib * 1024)
}

/// The directory of a control group, and the names in its version of the hierarchy.
struct ControlGroup {
    dir: PathBuf,
    limit: &'static str,
    usage: &'static str,
    /// The fields of `memory.stat` that count the page cache.
    cached: [&'static str; 2],
}

impl ControlGroup {
    fn new(dir: &Path, is_version_2: bool) -> Self {
        let (limit, usage, cached) = match is_version_2 {
            true => ("memory.max", "memory.current", ["active_file ", "inactive_file "]),
            false => (
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
                ["total_active_file ", "total_inactive_file "],
            ),
        };
        Self { dir: dir.to_owned(), limit, usage, cached }
    }

    /// Reads one of the group's files, and parses the rest of the first line that begins with `prefix`.
    fn read(&self, file: &str, prefix: &str) -> Option<u64> {
        let text = std::fs::read_to_string(self.dir.join(file)).ok()?;
        text.lines().find_map(|line| line.strip_prefix(prefix))?.trim().parse().ok()
    }

    fn limit_bytes(&self) -> Option<u64> {
        self.read(self.limit, "")
    }

    fn available_bytes(&self) -> Option<u64> {
        let limit = self.limit_bytes()?;
        let cached: Option<u64> = self.cached.iter().map(|it| self.read("memory.stat", it)).sum();
        Some(limit.saturating_sub(self.read(self.usage, "")?.saturating_sub(cached?)))
    }
}

/// The control groups of the process (version 1 or 2), and the groups around them.
fn control_groups() -> Vec<ControlGroup> {
    let mut found = Vec::new();
    for line in std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default().lines() {
        let fields = line.split_once(':').and_then(|(_, rest)| rest.split_once(':'));
        let Some((controllers, group)) = fields else { continue };
        let root = Path::new("/sys/fs/cgroup").join(controllers);
        let group = root.join(group.trim_start_matches('/'));
        let dirs = group.ancestors().take_while(|dir| dir.starts_with(&root));
        found.extend(dirs.map(|dir| ControlGroup::new(dir, controllers.is_empty())));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_budget_is_within_its_limits() {
        assert!((BUDGET_MIN..=BUDGET_MAX).contains(&default_budget_bytes()));
        assert!(available_bytes().unwrap() < limit_bytes().unwrap());
    }

    #[test]
    fn purges_come_sooner_as_memory_runs_out() {
        let pause_ms = |limit_mib: Option<u64>, used_mib: u64| {
            let schedule = PurgeSchedule { limit_bytes: limit_mib.map(|mib| mib << 20) };
            schedule.pause_at(used_mib << 20).as_millis()
        };
        assert_eq!([20, 64, 152, 300].map(|used| pause_ms(Some(192), used)), [500, 32, 10, 5]);
        assert_eq!([pause_ms(Some(8192), 4096), pause_ms(None, 4096)], [500, 500]);
    }
}
