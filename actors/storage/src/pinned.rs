//! Refuses file operations in a directory that was replaced after the process opened it.
//!
//! A mount or a rename can make the path of the data directory lead to the files of another member.
//! To detect that, the process *pins* the directory: it keeps the directory open, and compares it
//! with the directory that the path leads to now. Each operation that takes a path calls [`check`]
//! first. Operations on open files need no check, because a mount or a rename does not redirect
//! them.
//!
//! A pinned directory can also be *lost*: deleted, emptied, moved away or forbidden. The open files
//! may then be the last copy of the data, so the log and the checkpoints do not end the process
//! over it. They go on without new files, and the caller of [`find_lost`] decides what follows.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{Access, AtFlags, CWD, Mode, OFlags, accessat, openat, statat};
use rustix::io::Errno;

/// The pinned directories. The list is global, because a mount affects the whole process.
static PINNED: Mutex<Vec<Arc<OpenDir>>> = Mutex::new(Vec::new());

/// The files without which a start would fail or lose writes, by their directory.
static NEEDED: Mutex<BTreeMap<PathBuf, Arc<[NeededFile]>>> = Mutex::new(BTreeMap::new());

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
    #[error("the data directory is gone: permission denied for {0}")]
    Forbidden(PathBuf),
}

#[derive(Debug)]
struct OpenDir {
    path: PathBuf,
    file: File,
    /// Identifies the member. A process may run several members.
    member_dir: PathBuf,
    /// Whether [`find_lost`] checks the directory.
    is_watched: bool,
}

impl OpenDir {
    /// Whether the path now leads to a directory other than the one that was opened.
    ///
    /// # Errors
    /// When the path no longer exists.
    fn is_replaced(&self) -> io::Result<bool> {
        let opened = self.file.metadata()?;
        let found = self.path.metadata()?;
        Ok(found.dev() != opened.dev() || found.ino() != opened.ino())
    }

    /// Returns why the directory is lost. Unrelated errors, such as `EMFILE`, do not count.
    fn loss(&self) -> Option<DirLost> {
        use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
        let path = self.path.clone();
        match self.path.metadata().map_err(|error| error.kind()) {
            Ok(_) if self.is_forbidden() => Some(DirLost::Forbidden(path)),
            Ok(_) => self.find_missing_file().map(DirLost::Missing),
            Err(NotFound | NotADirectory) => Some(DirLost::Missing(path)),
            Err(PermissionDenied) => Some(DirLost::Forbidden(path)),
            Err(_) => None,
        }
    }

    fn is_forbidden(&self) -> bool {
        let rights = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
        accessat(CWD, &self.path, rights, AtFlags::EACCESS) == Err(Errno::ACCESS)
    }

    fn find_missing_file(&self) -> Option<PathBuf> {
        let needed = || NEEDED.lock().get(&self.path).cloned().unwrap_or_default();
        let files = needed();
        // The member itself may have removed a file since the first list was made.
        let missing = files.iter().find(|file| self.lacks(file) && needed().contains(file))?;
        Some(missing.path.clone())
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

/// A directory that stays pinned until this value is dropped.
#[derive(Debug)]
pub struct PinnedDir {
    dir: Arc<OpenDir>,
}

impl PinnedDir {
    /// Opens a member's directory and pins it, so that [`check`] can detect when it is replaced.
    ///
    /// # Errors
    /// When the directory cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self::pin(OpenDir {
            path: path.to_owned(),
            file: File::open(path)?,
            member_dir: path.to_owned(),
            is_watched: false,
        }))
    }

    /// Pins a further directory of the same member, and lets [`find_lost`] watch it.
    ///
    /// # Errors
    /// When the directory cannot be opened.
    pub fn watch(&self, path: &Path) -> io::Result<Self> {
        Ok(Self::pin(OpenDir {
            path: path.to_owned(),
            file: File::open(path)?,
            member_dir: self.dir.member_dir.clone(),
            is_watched: true,
        }))
    }

    fn pin(dir: OpenDir) -> Self {
        let dir = Arc::new(dir);
        PINNED.lock().push(Arc::clone(&dir));
        Self { dir }
    }
}

impl Drop for PinnedDir {
    fn drop(&mut self) {
        PINNED.lock().retain(|dir| !Arc::ptr_eq(dir, &self.dir));
        if self.dir.is_watched {
            NEEDED.lock().remove(&self.dir.path);
        }
    }
}

/// Checks each pinned directory that contains `path`: the directory's path must still lead to the
/// directory that was opened.
///
/// # Errors
/// When one of these directories no longer exists, or was replaced.
pub fn check(path: &Path) -> io::Result<()> {
    for dir in pinned_dirs() {
        if path.starts_with(&dir.path) && dir.is_replaced()? {
            return Err(io::Error::other(DirReplaced(dir.path.clone())));
        }
    }
    Ok(())
}

/// Finds a replaced directory of the member that has pinned `path`.
pub fn find_replaced(path: &Path) -> Option<DirReplaced> {
    let dir = dirs_of_member(path).into_iter().find(|dir| dir.is_replaced().unwrap_or(false))?;
    Some(DirReplaced(dir.path.clone()))
}

/// Makes `dir` count as lost unless it has all these files.
pub(crate) fn set_needed(dir: &Path, files: Vec<NeededFile>) {
    NEEDED.lock().insert(dir.to_owned(), files.into());
}

/// Runs `work` on a watched directory, wherever it is now. Returns `None` for other directories.
pub(crate) fn with_watched<T>(path: &Path, work: impl FnOnce(&File) -> T) -> Option<T> {
    watched(path).map(|dir| work(&dir.file))
}

/// Finds a lost directory of the member that has pinned `path`.
pub fn find_lost(path: &Path) -> Option<DirLost> {
    dirs_of_member(path).iter().filter(|dir| dir.is_watched).find_map(|dir| dir.loss())
}

/// Whether `dir` is watched and lost.
pub(crate) fn is_lost(dir: &Path) -> bool {
    watched(dir).is_some_and(|dir| dir.loss().is_some())
}

/// Whether a running member's operation in `dir` has failed because its files were taken away.
pub(crate) fn is_caused_by_loss(dir: &Path, error: &io::Error) -> bool {
    // `rm -r` may not have reached a needed file yet.
    let is_removed = error.kind() == io::ErrorKind::NotFound;
    is_watched(dir) && is_path_error(error) && (is_removed || find_lost(dir).is_some())
}

/// Whether the path has caused the error, and not the disk. Only such an operation may be repeated.
pub(crate) fn is_path_error(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | NotADirectory | PermissionDenied)
        || error.get_ref().is_some_and(|cause| cause.is::<DirReplaced>())
}

pub(crate) fn is_watched(path: &Path) -> bool {
    watched(path).is_some()
}

fn watched(path: &Path) -> Option<Arc<OpenDir>> {
    pinned_dirs().into_iter().find(|dir| dir.path == path && dir.is_watched)
}

/// All directories of the member that has pinned `path`.
fn dirs_of_member(path: &Path) -> Vec<Arc<OpenDir>> {
    let mut dirs = pinned_dirs();
    let Some(known) = dirs.iter().find(|dir| dir.path == path).cloned() else { return Vec::new() };
    dirs.retain(|dir| dir.member_dir == known.member_dir);
    dirs
}

/// Returns a copy of the list of pinned directories. With a copy, callers do not hold the lock
/// during system calls, which may hang on a stalled disk.
fn pinned_dirs() -> Vec<Arc<OpenDir>> {
    PINNED.lock().clone()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::disk::{Disk, RealDisk};

    #[test]
    fn lost_directory_excuses_no_error_of_the_disk() {
        let dir = tempfile::tempdir().unwrap().keep();
        let is_excused = |errno: Errno| is_caused_by_loss(&dir, &errno.into());
        assert!(!is_excused(Errno::NOENT));
        let _pinned = PinnedDir::open(&dir).unwrap().watch(&dir).unwrap();
        assert!(is_excused(Errno::NOENT));
        assert!(!is_excused(Errno::ACCESS));
        fs::remove_dir(&dir).unwrap();
        assert!(is_excused(Errno::ACCESS));
        assert!(!is_excused(Errno::IO));
        assert!(!is_excused(Errno::NOSPC));
    }

    #[test]
    fn replaced_directory_refuses_each_operation_while_pinned() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("member");
        let file = dir.join("manifest");
        let disk = RealDisk { unsafe_no_fsync: true };
        disk.create_dir(&dir).unwrap();
        let pinned = PinnedDir::open(&dir).unwrap();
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

        drop(pinned);
        disk.remove(&file).unwrap();
    }
}
