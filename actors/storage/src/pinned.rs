//! The directories that a member's [`RealDisk`](crate::disk::RealDisk) keeps open.
//!
//! A mount or a rename can make the path of the data directory lead to the files of another member.
//! To detect that, the disk *pins* the directory: it keeps the directory open, and compares it with
//! the directory that the path leads to now. Each operation that takes a path checks this first.
//! Operations on open files need no check, because a mount or a rename does not redirect them.
//!
//! A *watched* directory can also be *lost*: deleted, emptied, moved away or forbidden. The open
//! files may then be the last copy of the data, so the log and the checkpoints do not fail over it.
//! They go on without new files, and StorageMonitor decides what follows.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::fs::{
    Access, AtFlags, CWD, FlockOperation, Mode, OFlags, accessat, flock, openat, statat,
};
use rustix::io::Errno;

/// A file that the next start needs.
#[derive(Debug, PartialEq, Eq)]
pub struct NeededFile {
    pub(crate) path: PathBuf,
    /// The expected inode. Set for the open WAL segment, because writes would not reach a copy.
    pub(crate) inode: Option<u64>,
    /// The expected content. Set for the manifest, because an older manifest has the same name.
    pub(crate) content: Option<Vec<u8>>,
}

impl From<PathBuf> for NeededFile {
    fn from(path: PathBuf) -> Self {
        Self { path, inode: None, content: None }
    }
}

/// Error: the path of a pinned directory now leads to a different directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} is no longer the directory that this member has opened: a volume was mounted over it, or it was replaced"
)]
pub struct DirReplaced(PathBuf);

/// Error: a new process would not find the files of a pinned directory.
#[derive(Debug, thiserror::Error)]
pub enum DirLost {
    /// The directory or one of its files is not there.
    #[error("the data directory is gone: {0} was deleted, moved or replaced")]
    Missing(PathBuf),
    /// This process may no longer use the directory.
    #[error("this member may not use its data directory: permission denied for {0}")]
    Forbidden(PathBuf),
}

/// What is wrong with a member's directories.
#[derive(Debug)]
pub enum DirFault {
    /// The next start would not find this directory or file.
    Missing(PathBuf),
    /// The member's files still exist, but their path leads to another directory.
    Replaced(DirReplaced),
    /// The member cannot create files, and its open files still work.
    Forbidden(Box<ForbiddenDir>),
}

/// A directory that denies the member access.
#[derive(Debug)]
pub struct ForbiddenDir {
    /// The directory. It may be a parent of the member's directories.
    pub path: PathBuf,
    /// `None` if not even the owner and the mode can be read.
    pub(crate) metadata: Option<fs::Metadata>,
}

impl ForbiddenDir {
    /// Describes the deepest directory on the way to `path` that the member can still see.
    fn above(path: &Path) -> Self {
        for dir in path.ancestors() {
            if let Ok(found) = dir.metadata() {
                return Self { path: dir.to_owned(), metadata: Some(found) };
            }
        }
        Self { path: path.to_owned(), metadata: None }
    }
}

impl fmt::Display for ForbiddenDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "permission denied for {}", self.path.display())?;
        let Some(found) = &self.metadata else { return Ok(()) };
        let mode = found.mode() & 0o7777;
        write!(f, ", which has owner {}:{} and mode {mode:04o}", found.uid(), found.gid())
    }
}

#[derive(Debug)]
pub(crate) struct OpenDir {
    path: PathBuf,
    pub(crate) file: File,
    /// The result of [`Self::location`] when the directory was opened.
    first_location: Option<PathBuf>,
    /// Whether the loss of the directory is noticed.
    is_watched: bool,
    /// Whether another process's lock has kept [`Self::lock`] from succeeding.
    is_lock_pending: AtomicBool,
}

impl OpenDir {
    fn open(path: &Path, is_watched: bool) -> io::Result<Self> {
        let file = File::open(path)?;
        let first_location = Self::location(&file);
        let is_lock_pending = AtomicBool::new(true);
        let dir = Self { path: path.to_owned(), file, first_location, is_watched, is_lock_pending };
        dir.lock();
        Ok(dir)
    }

    /// Takes a shared lock, because `systemd-tmpfiles` removes nothing from a locked directory. That
    /// program holds an exclusive lock while it cleans. A file system without locks is no error.
    fn lock(&self) {
        if self.is_lock_pending.load(Ordering::Relaxed) {
            let locked = flock(&self.file, FlockOperation::NonBlockingLockShared);
            self.is_lock_pending.store(locked == Err(Errno::WOULDBLOCK), Ordering::Relaxed);
        }
    }

    /// The kernel's path of an open directory. It changes when the directory is moved or deleted,
    /// and needs no permissions.
    fn location(dir: &File) -> Option<PathBuf> {
        fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd())).ok()
    }

    /// Whether the path now leads to a directory other than the one that was opened.
    ///
    /// # Errors
    /// When the path no longer exists.
    fn is_replaced(&self) -> io::Result<bool> {
        let opened = self.file.metadata()?;
        let found = self.path.metadata()?;
        Ok(found.dev() != opened.dev() || found.ino() != opened.ino())
    }

    /// Whether the directory has left its path. Unrelated errors, such as `EMFILE`, do not count.
    fn is_gone(&self) -> bool {
        use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
        match self.path.metadata().map_err(|error| error.kind()) {
            Err(NotFound | NotADirectory) => true,
            Err(PermissionDenied) => Self::location(&self.file) != self.first_location,
            _ => false,
        }
    }

    fn is_forbidden(&self) -> bool {
        let rights = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
        accessat(CWD, &self.path, rights, AtFlags::EACCESS) == Err(Errno::ACCESS)
    }

    fn has_other_content(&self, file: &NeededFile, name: &Path) -> bool {
        let Some(content) = &file.content else { return false };
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let Ok(opened) = openat(&self.file, name, flags, Mode::empty()) else { return false };
        let mut found = Vec::new();
        File::from(opened).read_to_end(&mut found).is_ok() && found != *content
    }

    /// Looks into the directory that was opened, even if its path now leads elsewhere.
    fn lacks(&self, file: &NeededFile) -> bool {
        let name = file.path.strip_prefix(&self.path).unwrap_or(&file.path);
        match statat(&self.file, name, AtFlags::empty()) {
            Ok(found) => {
                file.inode.is_some_and(|inode| inode != found.st_ino)
                    || self.has_other_content(file, name)
            }
            Err(error) => error == Errno::NOENT,
        }
    }
}

/// The pinned directories of one member. No lock is held during a system call, which may hang on a
/// stalled disk.
#[derive(Debug, Default)]
pub(crate) struct PinnedDirs {
    dirs: Mutex<Vec<Arc<OpenDir>>>,
    /// The files without which a start would fail or lose writes, by their directory.
    needed: Mutex<BTreeMap<PathBuf, Arc<[NeededFile]>>>,
}

impl PinnedDirs {
    pub(crate) fn pin(&self, path: &Path, is_watched: bool) -> io::Result<()> {
        let dir = Arc::new(OpenDir::open(path, is_watched)?);
        self.dirs.lock().push(dir);
        Ok(())
    }

    /// Fails if a pinned directory that contains `path` no longer exists, or was replaced.
    pub(crate) fn check(&self, path: &Path) -> io::Result<()> {
        for dir in self.dirs() {
            if path.starts_with(&dir.path) && dir.is_replaced()? {
                return Err(io::Error::other(DirReplaced(dir.path.clone())));
            }
        }
        Ok(())
    }

    pub(crate) fn set_needed(&self, dir: &Path, files: Vec<NeededFile>) {
        self.needed.lock().insert(dir.to_owned(), files.into());
    }

    pub(crate) fn watched(&self, path: &Path) -> Option<Arc<OpenDir>> {
        self.dirs().into_iter().find(|dir| dir.path == path && dir.is_watched)
    }

    pub(crate) fn is_lost(&self, path: &Path) -> bool {
        self.watched(path)
            .is_some_and(|dir| self.find_missing(&dir).is_some() || dir.is_forbidden())
    }

    /// Returns the worst fault of the directories. Also takes the locks that are still pending.
    pub(crate) fn inspect(&self) -> Option<DirFault> {
        let dirs = self.dirs();
        for dir in &dirs {
            dir.lock();
        }
        // In this order, a directory that is deleted and created again never looks merely replaced.
        let replaced = dirs.iter().find(|dir| dir.is_replaced().unwrap_or(false));
        let watched = || dirs.iter().filter(|dir| dir.is_watched);
        if let Some(path) = watched().find_map(|dir| self.find_missing(dir)) {
            return Some(DirFault::Missing(path));
        }
        if let Some(dir) = replaced {
            return Some(DirFault::Replaced(DirReplaced(dir.path.clone())));
        }
        let forbidden = watched().find(|dir| dir.is_forbidden())?;
        Some(DirFault::Forbidden(Box::new(ForbiddenDir::above(&forbidden.path))))
    }

    /// Returns the path of `dir` if it is gone, or else the path of a needed file that it lacks.
    fn find_missing(&self, dir: &OpenDir) -> Option<PathBuf> {
        if dir.is_gone() {
            return Some(dir.path.clone());
        }
        let needed = || self.needed.lock().get(&dir.path).cloned().unwrap_or_default();
        let files = needed();
        // The member itself may have removed a file since the first list was made.
        let missing = files.iter().find(|file| dir.lacks(file) && needed().contains(file))?;
        Some(missing.path.clone())
    }

    fn dirs(&self) -> Vec<Arc<OpenDir>> {
        self.dirs.lock().clone()
    }
}

/// Whether the path has caused the error, and not the disk. Only such an operation may be repeated.
pub(crate) fn is_path_error(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | NotADirectory | PermissionDenied)
        || error.get_ref().is_some_and(|cause| cause.is::<DirReplaced>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, RealDisk};

    #[test]
    fn watched_directory_excuses_no_error_of_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::default();
        let is_excused = |errno: Errno| disk.is_caused_by_loss(dir.path(), &errno.into());
        assert!(!is_excused(Errno::NOENT));
        disk.watch(dir.path()).unwrap();
        assert!(is_excused(Errno::NOENT));
        assert!(is_excused(Errno::ACCESS));
        assert!(!is_excused(Errno::IO));
        assert!(!is_excused(Errno::NOSPC));
    }

    #[test]
    fn lock_is_taken_once_the_cleaner_has_released_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let cleaner = File::open(dir.path()).unwrap();
        let lock = || flock(&cleaner, FlockOperation::NonBlockingLockExclusive);
        lock().unwrap();
        let disk = RealDisk::default();
        disk.pin(dir.path()).unwrap();
        flock(&cleaner, FlockOperation::Unlock).unwrap();
        assert!(disk.inspect().is_none());
        assert_eq!(lock(), Err(Errno::WOULDBLOCK));
    }

    #[test]
    fn replaced_directory_refuses_each_operation_of_its_disk_only() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("member");
        let file = dir.join("manifest");
        let disk = RealDisk::default().with_unsafe_no_fsync(true);
        disk.create_dir(&dir).unwrap();
        disk.pin(&dir).unwrap();
        disk.create(&file).unwrap();

        fs::rename(&dir, root.path().join("hidden")).unwrap();
        assert!(disk.create_dir(&dir.join("snap")).is_err());
        fs::create_dir(&dir).unwrap();
        fs::write(&file, "of another member").unwrap();
        let outcomes = [
            disk.create_dir(&dir.join("snap")),
            disk.create(&dir.join("new")).map(drop),
            disk.open(&file).map(drop),
            disk.open_to_read(&file).map(drop),
            disk.rename(&file, &dir.join("new")),
            disk.remove(&file),
            disk.sync_dir(&dir),
        ];
        for outcome in outcomes {
            assert!(outcome.unwrap_err().to_string().contains("is no longer the directory"));
        }
        assert_eq!(disk.list(&dir).unwrap(), ["manifest"]);
        disk.create(&root.path().join("outside")).unwrap();

        RealDisk::default().remove(&file).unwrap();
    }
}
