//! The free space of a file system, as far as this process may use it.

use std::io;
use std::path::Path;

/// The space of a file system.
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
    /// The space in `dir`; `None` if its file system reports no size.
    ///
    /// # Errors
    /// When the directory cannot be examined.
    pub fn of(dir: &Path) -> io::Result<Option<Self>> {
        let stats = rustix::fs::statvfs(dir)?;
        let free = if may_use_reserve(dir) { stats.f_bfree } else { stats.f_bavail };
        let free_bytes = free.saturating_mul(stats.f_frsize);
        let size_bytes = stats.f_blocks.saturating_mul(stats.f_frsize);
        // File systems without an inode limit report a total of 0 inodes.
        let free_inodes = if stats.f_files == 0 { u64::MAX } else { stats.f_favail };
        Ok((size_bytes > 0).then_some(Self { free_bytes, size_bytes, free_inodes }))
    }
}

/// Whether this process may write to reserved blocks. ext2 to ext4 reserve blocks for root, but not
/// for the root of a user namespace. On other file systems, no user can write to the blocks that
/// are free but not available.
#[cfg(target_os = "linux")]
fn may_use_reserve(dir: &Path) -> bool {
    use std::sync::LazyLock;
    const EXT_MAGIC: rustix::fs::FsWord = 0xef53;
    static IS_ROOT: LazyLock<bool> = LazyLock::new(|| {
        let is_mapped = |map: String| !map.split_whitespace().eq(["0", "0", "4294967295"]);
        rustix::process::geteuid().is_root()
            && !std::fs::read_to_string("/proc/self/uid_map").is_ok_and(is_mapped)
    });
    *IS_ROOT && rustix::fs::statfs(dir).is_ok_and(|stats| stats.f_type == EXT_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn may_use_reserve(_dir: &Path) -> bool {
    false
}
