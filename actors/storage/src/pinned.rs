//! Refuses file operations in a directory that was replaced after the process opened it.
//!
//! A mount or a rename can make the path of the data directory lead to the files of another member.
//! To detect that, the process *pins* the directory: it keeps the directory open, and compares it
//! with the directory that the path leads to now. Each operation that takes a path calls [`check`]
//! first. Operations on open files need no check, because a mount or a rename does not redirect
//! them.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

/// The pinned directories. The list is global, because a mount affects the whole process.
static PINNED: Mutex<Vec<Arc<OpenDir>>> = Mutex::new(Vec::new());

/// Error: the path of a pinned directory now leads to a different directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} is no longer the directory that this member has opened: a volume was mounted over it, or it was replaced"
)]
pub struct DirReplaced(PathBuf);

#[derive(Debug)]
struct OpenDir {
    path: PathBuf,
    file: File,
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
}

/// A directory that stays pinned until this value is dropped.
#[derive(Debug)]
pub struct PinnedDir {
    dir: Arc<OpenDir>,
}

impl PinnedDir {
    /// Opens the directory at `path` and pins it, so that [`check`] can detect when it is replaced.
    ///
    /// # Errors
    /// When the directory cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        let dir = Arc::new(OpenDir { path: path.to_owned(), file: File::open(path)? });
        PINNED.lock().push(Arc::clone(&dir));
        Ok(Self { dir })
    }
}

impl Drop for PinnedDir {
    fn drop(&mut self) {
        PINNED.lock().retain(|dir| !Arc::ptr_eq(dir, &self.dir));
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

/// Finds a pinned directory whose path now leads to another directory.
pub fn find_replaced() -> Option<DirReplaced> {
    let dir = pinned_dirs().into_iter().find(|dir| dir.is_replaced().unwrap_or(false))?;
    Some(DirReplaced(dir.path.clone()))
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
