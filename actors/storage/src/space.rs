//! Measures how much free space of a file system this process may use.

use std::io;
use std::path::Path;

/// The total and the free space of a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The bytes that this process can still write.
    pub free_bytes: u64,
    /// The size of the file system.
    pub size_bytes: u64,
    /// The number of files that can still be created.
    pub free_inodes: u64,
}

impl Space {
    /// Measures the file system that contains `dir`. Returns `None` if it reports a size of 0.
    ///
    /// # Errors
    /// When the directory cannot be examined.
    pub fn of(dir: &Path) -> io::Result<Option<Self>> {
        let stats = rustix::fs::statvfs(dir)?;
        // `f_bfree` includes the blocks that are reserved for root, and `f_bavail` does not.
        let free = if may_use_reserve(dir) { stats.f_bfree } else { stats.f_bavail };
        let free_bytes = free.saturating_mul(stats.f_frsize);
        let size_bytes = stats.f_blocks.saturating_mul(stats.f_frsize);
        // File systems without an inode limit report a total of 0 inodes.
        let free_inodes = if stats.f_files == 0 { u64::MAX } else { stats.f_favail };
        Ok((size_bytes > 0).then_some(Self { free_bytes, size_bytes, free_inodes }))
    }
}

/// Whether this process may write to the file system's reserved blocks. That is true only for the
/// real root user on ext2, ext3 or ext4. The root user of a user namespace may not use them. On
/// other file systems, no user may.
#[cfg(target_os = "linux")]
fn may_use_reserve(dir: &Path) -> bool {
    use std::sync::LazyLock;
    const EXT_MAGIC: rustix::fs::FsWord = 0xef53;
    static IS_REAL_ROOT: LazyLock<bool> = LazyLock::new(|| {
        // Outside of a user namespace, `uid_map` maps all user ids to themselves.
        const IDENTITY_MAP: [&str; 3] = ["0", "0", "4294967295"];
        if !rustix::process::geteuid().is_root() {
            return false;
        }
        match std::fs::read_to_string("/proc/self/uid_map") {
            Ok(uid_map) => uid_map.split_whitespace().eq(IDENTITY_MAP),
            // Without a readable map, assume that there is no user namespace.
            Err(_) => true,
        }
    });
    *IS_REAL_ROOT && rustix::fs::statfs(dir).is_ok_and(|stats| stats.f_type == EXT_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn may_use_reserve(_dir: &Path) -> bool {
    false
}
