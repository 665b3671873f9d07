//! Traits for the file operations of the WAL and the checkpoints. This module implements them for
//! real files. The module `sim` implements them for an in-memory disk that simulates power loss.
//!
//! Callers may rely only on these two rules, which the simulated disk enforces. Written data is
//! durable after `sync_data` of its file. The creation, renaming or removal of a file is durable
//! after `sync_dir` of its directory. Until then, a power loss may keep or lose any part of these
//! changes, sector by sector.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use crossbeam_utils::sync::WaitGroup;

use crate::direct_io::DirectWriter;
use crate::pacer::Pacer;
use crate::pinned::{DirFault, NeededFile, PinnedDirs, is_path_error};
use crate::space::Space;

/// A file system: the operations that take a path.
pub trait Disk: Send + Sync {
    /// Creates the directory and its parents.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Creates an empty file. Fails if the file already exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens an existing file for reading.
    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path)
    }
    /// Renames a file within its directory. If `to` exists, it is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Lists the file names in a directory. Skips names that are not UTF-8.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Makes all creations, renames and removals of files in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Declares the files in `dir` that the next start needs, so that their loss is noticed. A file
    /// must leave this list before it is removed.
    fn set_needed(&self, _dir: &Path, _files: Vec<NeededFile>) {}
    /// Fails if `path` is in a directory of the member that was removed or replaced. The other
    /// methods check this themselves.
    fn check(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }
    /// Makes the disk notice from now on when `dir` is lost; see [`crate::pinned`].
    fn watch(&self, dir: &Path) -> io::Result<()>;
    /// Whether [`Self::watch`] was called for `dir`.
    fn is_watched(&self, dir: &Path) -> bool;
    /// Whether `dir` is watched, and missing or forbidden.
    fn is_lost(&self, dir: &Path) -> bool;
    /// Finds the worst fault among all directories of the member.
    fn inspect(&self) -> Option<DirFault>;
    /// Whether a running member's operation in `dir` has failed because its files were taken away.
    /// `dir` need not count as lost, because `rm -r` and `chown -R` reach the files one by one.
    fn is_caused_by_loss(&self, dir: &Path, error: &io::Error) -> bool {
        self.is_watched(dir) && is_path_error(error)
    }
    /// Free disk space for `dir` in bytes; `None` if it is not known.
    fn free_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }
    /// The pacer of background jobs. By default they run at full speed.
    fn pacer(&self) -> Pacer {
        Pacer::default()
    }
}

/// One open file.
#[allow(clippy::len_without_is_empty, reason = "no caller asks whether a file is empty")]
pub trait DiskFile: Send + Sync {
    /// The file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills `buffer` from `offset`; fails if the file ends before the buffer is full.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Reads a range without waiting for the disk. Returns `None` unless the whole range is in the
    /// page cache.
    fn try_read(&self, _offset: u64, _length: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }
    /// Advises the system that this range will be read soon.
    fn read_ahead(&self, _offset: u64, _length: u64) {}
    /// Advises the system whether it may read more than [`Self::read_at`] asks for.
    fn allow_read_ahead(&self, _is_allowed: bool) {}
    /// Writes all of `bytes` at `offset`; the file grows if necessary.
    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Preallocates disk space for the first `bytes` bytes of the file, so that a full disk is
    /// noticed before the writes. An implementation may do nothing.
    fn reserve(&mut self, bytes: u64) -> io::Result<()>;
    /// Advises the system to drop the file's synced pages from the page cache.
    fn forget_cache(&self);
    /// Writes all of `bytes` at `offset`, and waits until they have been sent to the disk. They
    /// become durable only with [`Self::sync_data`].
    ///
    /// A write of whole pages bypasses the page cache, unless the file system refuses direct I/O or
    /// the disk is slow.
    fn write_through(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)
    }
    /// The file's inode; `None` if it is not known.
    fn inode(&self) -> Option<u64> {
        None
    }
    /// Makes all written data durable.
    fn sync_data(&mut self) -> io::Result<()>;
}

/// The [`Disk`] that uses the real file system. It owns the [pinned](crate::pinned) directories of
/// one member, and its clones share them.
#[derive(Clone, Debug, Default)]
pub struct RealDisk {
    unsafe_no_fsync: bool,
    dirs: Arc<PinnedDirs>,
    pacer: Pacer,
    /// Counts the clones, for [`Self::wait_until_unused`].
    users: WaitGroup,
}

struct RealFile {
    file: File,
    direct: DirectWriter,
    unsafe_no_fsync: bool,
}

impl RealDisk {
    /// Sets whether all syncs are skipped. Skip them only if losing the data is acceptable.
    #[must_use]
    pub fn with_unsafe_no_fsync(self, unsafe_no_fsync: bool) -> Self {
        Self { unsafe_no_fsync, ..self }
    }

    /// Keeps `dir` open and locked, and refuses operations in it once it is replaced.
    ///
    /// # Errors
    /// When the directory cannot be opened.
    pub fn pin(&self, dir: &Path) -> io::Result<()> {
        let is_watched = false;
        self.dirs.pin(dir, is_watched)
    }

    /// Blocks until all other clones are dropped. Then no thread can create or remove a file.
    pub fn wait_until_unused(self) {
        self.users.wait();
    }

    fn wrap(&self, file: File) -> Box<dyn DiskFile> {
        Box::new(RealFile {
            file,
            direct: DirectWriter::default(),
            unsafe_no_fsync: self.unsafe_no_fsync,
        })
    }
}

/// Options for reading and writing. Under any umask, only its owner may use a new file.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

/// Creates directories that only their owner may use, under any umask.
pub fn private_dir() -> fs::DirBuilder {
    let mut builder = fs::DirBuilder::new();
    builder.mode(0o700);
    builder
}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.check(dir)?;
        private_dir().recursive(true).create(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.check(path)?;
        private_file().create_new(true).open(path).map(|file| self.wrap(file))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.check(path)?;
        OpenOptions::new().read(true).write(true).open(path).map(|file| self.wrap(file))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.check(path)?;
        File::open(path).map(|file| self.wrap(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check(to)?;
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check(path)?;
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let sync = |dir: &File| if self.unsafe_no_fsync { Ok(()) } else { dir.sync_all() };
        // A rename that has succeeded must become durable, even if the directory has moved since.
        if let Some(watched) = self.dirs.watched(dir) {
            return sync(&watched.file);
        }
        self.check(dir)?;
        sync(&File::open(dir)?)
    }

    fn set_needed(&self, dir: &Path, files: Vec<NeededFile>) {
        self.dirs.set_needed(dir, files);
    }

    fn check(&self, path: &Path) -> io::Result<()> {
        self.dirs.check(path)
    }

    fn watch(&self, dir: &Path) -> io::Result<()> {
        let is_watched = true;
        self.dirs.pin(dir, is_watched)
    }

    fn is_watched(&self, dir: &Path) -> bool {
        self.dirs.watched(dir).is_some()
    }

    fn is_lost(&self, dir: &Path) -> bool {
        self.dirs.is_lost(dir)
    }

    fn inspect(&self) -> Option<DirFault> {
        self.dirs.inspect()
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        Space::of(dir).ok().flatten().map(|space| space.free_bytes)
    }

    fn pacer(&self) -> Pacer {
        self.pacer.clone()
    }
}

/// Turns the error of an optional system call into `Ok` if the error does not indicate a disk
/// problem. That is the case if the kernel or the file system lacks the call, a seccomp filter
/// forbids it, or it was interrupted or would block.
#[cfg(target_os = "linux")]
fn ignore_unavailable(error: io::Error) -> io::Result<()> {
    use libc::{EACCES, EAGAIN, EINTR, EINVAL, ENOSYS, EOPNOTSUPP, EPERM};
    match error.raw_os_error() {
        Some(ENOSYS | EOPNOTSUPP | EINVAL | EPERM | EACCES | EINTR | EAGAIN) => Ok(()),
        _ => Err(error),
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(&self.file, buffer, offset)
    }

    #[cfg(target_os = "linux")]
    fn try_read(&self, offset: u64, length: usize) -> io::Result<Option<Vec<u8>>> {
        use std::os::fd::AsRawFd;
        // Leave the buffer uninitialized, because zeroing it would take almost as long as the read.
        let mut bytes = Vec::<u8>::with_capacity(length);
        let buffer = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: length };
        let fd = self.file.as_raw_fd();
        let offset = offset.cast_signed();
        // SAFETY: the kernel writes at most `length` bytes, which is the capacity of `bytes`.
        let read = unsafe { libc::preadv2(fd, &raw const buffer, 1, offset, libc::RWF_NOWAIT) };
        match usize::try_from(read) {
            Ok(read) if read == length => {
                // SAFETY: the kernel has initialized these bytes.
                unsafe { bytes.set_len(length) };
                Ok(Some(bytes))
            }
            // A short read: only a part of the range is available.
            Ok(_) => Ok(None),
            // A negative result: the call has failed, for example because it would have to wait.
            Err(_) => ignore_unavailable(io::Error::last_os_error()).map(|()| None),
        }
    }

    #[cfg(target_os = "linux")]
    fn read_ahead(&self, offset: u64, length: u64) {
        use rustix::fs::{Advice, fadvise};
        // One `fadvise` call prefetches at most the disk's maximum request size, which may be as
        // small as `STEP_BYTES`. So make one call every `STEP_BYTES`, each up to the range's end.
        const STEP_BYTES: usize = 128 << 10;
        for skipped in (0..length).step_by(STEP_BYTES) {
            let rest = std::num::NonZeroU64::new(length - skipped);
            let _ = fadvise(&self.file, offset + skipped, rest, Advice::WillNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn allow_read_ahead(&self, is_allowed: bool) {
        use rustix::fs::{Advice, fadvise};
        let advice = if is_allowed { Advice::Normal } else { Advice::Random };
        let _ = fadvise(&self.file, 0, None, advice);
    }

    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.file, bytes, offset)
    }

    #[cfg(target_os = "linux")]
    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        fallocate(&self.file, FallocateFlags::empty(), 0, bytes)
            .or_else(|error| ignore_unavailable(error.into()))
    }

    #[cfg(not(target_os = "linux"))]
    fn reserve(&mut self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    fn inode(&self) -> Option<u64> {
        self.file.metadata().ok().map(|metadata| metadata.ino())
    }

    fn forget_cache(&self) {
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{Advice, fadvise};
            let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn write_through(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        use std::os::fd::AsRawFd;
        if self.unsafe_no_fsync {
            return self.write_at(bytes, offset);
        }
        let is_written_directly = self.direct.write(&self.file, bytes, offset)?;
        if is_written_directly {
            return Ok(());
        }
        // Fall back to writing into the page cache, and then flushing that range to the disk.
        self.write_at(bytes, offset)?;
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        let offset = offset.cast_signed();
        let length = (bytes.len() as u64).cast_signed();
        // SAFETY: `self.file` keeps the descriptor open, and the call takes no pointers.
        let result = unsafe { libc::sync_file_range(self.file.as_raw_fd(), offset, length, flags) };
        if result == 0 {
            return Ok(());
        }
        // If `sync_file_range` is unavailable, the next sync writes the range.
        ignore_unavailable(io::Error::last_os_error())
    }

    fn sync_data(&mut self) -> io::Result<()> {
        if self.unsafe_no_fsync { Ok(()) } else { self.file.sync_data() }
    }
}
