//! The disk space that a member needs, and the advice that it logs when space runs out.

use std::path::{Path, PathBuf};

use castd_storage::space::Space;

use crate::config::Config;

/// Disk space needed in addition to the store. It covers the WAL at the highest write rate, and the
/// checkpoint that is being written.
const WORK_BYTES: u64 = 384 << 20;
/// Additional disk space that a member needs at startup, for a new WAL segment and a checkpoint.
const START_BYTES: u64 = 128 << 20;

/// Measures the free disk space for a member's store and WAL directories.
#[derive(Clone, Debug)]
pub(crate) struct DiskSpace {
    snap_dir: PathBuf,
    wal_dir: PathBuf,
}

impl DiskSpace {
    pub(crate) fn new(config: &Config) -> Self {
        Self { snap_dir: config.snap_dir(), wal_dir: config.wal_dir() }
    }

    /// Measures the file systems of the store and of the WAL, which may be the same. The two
    /// results are labelled `store` and `log`.
    pub(crate) fn spaces(&self) -> impl Iterator<Item = (&'static str, Space)> {
        let dirs = [("store", &self.snap_dir), ("log", &self.wal_dir)];
        dirs.into_iter().filter_map(|(name, dir)| Some((name, space(dir)?)))
    }

    /// Warns if the disk would be full before the store reaches its quota. The store's files can
    /// take twice the quota, because the unused space in a file of values is reclaimed only once it
    /// makes up half of that file.
    pub(crate) fn check_quota(&self, quota_bytes: Option<u64>) {
        let (Some(quota), Some(free)) = (quota_bytes, free_bytes(&self.snap_dir)) else { return };
        let needed = quota.saturating_mul(2).saturating_add(WORK_BYTES);
        let available = free.saturating_add(files_bytes(&self.snap_dir));
        if available < needed {
            tracing::warn!(
                { "available-bytes" = available, "needed-bytes" = needed, "quota-size-bytes" = quota },
                "the disk may be full before the quota is reached: enlarge it, or lower --quota-backend-bytes"
            );
        }
    }

    /// Advice for the operator of a full disk.
    pub(crate) fn advice(&self) -> String {
        if let Some((name, _)) = self.spaces().find(|(_, space)| space.free_inodes == 0) {
            return format!(
                "the disk of the {name} has no free inodes, and no data is lost: remove other files from it"
            );
        }
        // At startup, the member replays the WAL and writes its entries into a checkpoint. So it
        // needs free space equal to the size of the WAL, plus `START_BYTES`.
        let needed_mib = (files_bytes(&self.wal_dir) + START_BYTES).div_ceil(1 << 20);
        let [store, log] =
            [&self.snap_dir, &self.wal_dir].map(|dir| (free_bytes(dir).unwrap_or(0), dir));
        // Name the directory with the least free space.
        let (free, dir) = store.min(log);
        format!(
            "the disk of {} is full, and no data is lost: it has {} MiB free, and the member starts \
             again with {needed_mib} MiB",
            dir.display(),
            free >> 20
        )
    }
}

/// The space on the file system of `dir`, or of its nearest ancestor if `dir` does not exist yet.
/// `None` if the file system reports no size.
fn space(dir: &Path) -> Option<Space> {
    for ancestor in dir.ancestors() {
        if let Ok(space) = Space::of(ancestor) {
            return space;
        }
    }
    None
}

fn free_bytes(dir: &Path) -> Option<u64> {
    space(dir).map(|space| space.free_bytes)
}

/// Size of the files that are directly in `dir`.
fn files_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let files = entries.flatten().filter_map(|entry| entry.metadata().ok());
    files.map(|metadata| metadata.len()).sum()
}
