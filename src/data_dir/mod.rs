//! Creates, checks and locks the data directory. Its modules change the files in it, and measure its disk.

pub(crate) mod disk_space;
pub(crate) mod files;
pub(crate) mod owner;

use std::fs::File;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use castd_storage::disk::{Disk, RealDisk, private_dir, private_file};
use rustix::fs::{FlockOperation, flock};

use files::{FileError, exists};
use owner::AsOwner;

/// Time between attempts to lock a data directory that is in use.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The temporary name of the directory `member` while a snapshot is being restored into it.
pub(crate) const RESTORING: &str = "member.restoring";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// A file operation failed.
    #[error("cannot access data directory: {action} {path}: {source}")]
    Io {
        /// The operation that failed, such as `open`.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Another member or a tool has locked the directory.
    #[error("data directory {0} is in use by another castd process")]
    InUse(PathBuf),
    /// `castutl snapshot restore` was interrupted.
    #[error(
        "data directory {0} has a snapshot that was not restored completely: run 'castutl snapshot restore' again"
    )]
    NotRestored(PathBuf),
}

impl From<FileError> for DataDirError {
    fn from(FileError { action, path, source }: FileError) -> Self {
        Self::Io { action, path, source }
    }
}

/// A data directory, locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    /// Keeps the member's directories open, to detect if they are replaced, for example by a mount.
    disk: RealDisk,
    lock: LockFile,
}

/// A locked file. The operating system releases the lock when the process ends, even after a crash.
#[derive(Debug)]
struct LockFile(File);

impl DataDir {
    /// Creates the data directory if it is missing, and locks it. If another process holds the
    /// lock, waits for it as etcd does, because that process may be about to exit.
    ///
    /// # Errors
    /// When a file operation fails, or a snapshot restore into the directory was interrupted.
    pub async fn open_when_unlocked(
        data_dir: &Path,
        member_dir: &Path,
    ) -> Result<Self, DataDirError> {
        loop {
            match Self::open(data_dir, member_dir) {
                Err(error @ DataDirError::InUse(_)) => {
                    tracing::warn!("{error}; waiting until it exits");
                    tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Creates the data directory if it is missing, and locks it. Unlike
    /// [`Self::open_when_unlocked`], it does not wait if another process holds the lock.
    ///
    /// # Errors
    /// When another process holds the lock, a file operation fails, or a snapshot restore into the
    /// directory was interrupted.
    pub fn open(data_dir: &Path, member_dir: &Path) -> Result<Self, DataDirError> {
        let failed = |action, path: &Path| {
            let path = path.to_path_buf();
            move |source| DataDirError::Io { action, path, source }
        };
        if exists(&data_dir.join(RESTORING))? && !exists(member_dir)? {
            return Err(DataDirError::NotRestored(data_dir.to_path_buf()));
        }
        // If this process runs as root, act as the user who owns the member's data, so that new
        // files belong to that user.
        let _owner = AsOwner::of(&member_dir.join("snap"))?;
        private_dir().recursive(true).create(member_dir).map_err(failed("create", member_dir))?;
        warn_about_permissions(data_dir);
        let disk = RealDisk::default();
        disk.pin(member_dir).map_err(failed("open", member_dir))?;
        let path = member_dir.join("lock");
        let lock = private_file()
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(failed("open", &path))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { disk, lock: LockFile(lock) }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::InUse(data_dir.to_path_buf())),
            Err(error) => Err(failed("lock", &path)(error.into())),
        }
    }

    /// Keeps `dir` open, to detect that it is replaced or lost. Watching the data directory is not
    /// enough, because `dir` may be on another file system.
    pub(crate) fn watch(&self, dir: &Path) -> Result<(), FileError> {
        self.disk.watch(dir).map_err(files::failed("open", dir))
    }

    /// The disk through which the files of this directory are used.
    pub(crate) fn disk(&self) -> &RealDisk {
        &self.disk
    }

    /// The lock file.
    pub(crate) fn lock_file(&self) -> &File {
        &self.lock.0
    }

    /// Blocks until no thread has the [disk](Self::disk) any more, and then unlocks the directory.
    pub(crate) fn unlock_when_unused(self) {
        self.disk.wait_until_unused();
        drop(self.lock);
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        // Closing the file is not enough while a child process that is being started has a copy of it.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Finds other data directories among the parent and the direct children of `data_dir`. They
/// suggest that `--data-dir` is off by one level. Unreadable directories are skipped.
pub(crate) fn find_data_nearby(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let absolute = std::path::absolute(data_dir).ok();
    let parent = absolute.as_deref().and_then(Path::parent).map(Path::to_path_buf);
    let entries = data_dir.read_dir().into_iter().flatten();
    let children = entries.filter_map(Result::ok).map(|entry| entry.path());
    // Check only that the directory `member` exists. Its content is unreadable if root has restored
    // it from a snapshot.
    let has_member = |dir: &PathBuf| dir.join("member").metadata().is_ok_and(|it| it.is_dir());
    parent.into_iter().chain(children).filter(has_member)
}

/// Warns if `dir` is in a place for temporary files. Locks keep only some cleaners away, and only
/// while the member runs.
pub(crate) fn warn_if_temporary(dir: &Path) {
    let Ok(real) = dir.canonicalize() else { return };
    if real.starts_with("/tmp") || real.starts_with("/var/tmp") {
        tracing::warn!(
            dir = %real.display(),
            "the system may delete old files in this directory: keep data outside of /tmp and /var/tmp"
        );
    }
}

/// Logs etcd's warning when other users may access the directory.
fn warn_about_permissions(data_dir: &Path) {
    let Ok(metadata) = data_dir.metadata() else { return };
    let mode = metadata.permissions().mode() & 0o777;
    if mode != 0o700 {
        tracing::warn!(
            dir = %data_dir.display(), permission = format!("{mode:04o}"),
            "data directory should have permission 0700 without others being able to read it"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_data_dir_cannot_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let member = dir.path().join("member");
        let first = DataDir::open(dir.path(), &member).unwrap();
        let second = DataDir::open(dir.path(), &member).unwrap_err();
        assert!(matches!(second, DataDirError::InUse(_)), "{second}");
        drop(first);
        DataDir::open(dir.path(), &member).unwrap();
    }

    #[tokio::test(flavor = "current_thread")]
    async fn open_waits_until_data_dir_is_unlocked() {
        let dir = tempfile::tempdir().unwrap();
        let member = dir.path().join("member");
        let first = DataDir::open(dir.path(), &member).unwrap();
        let mut second = Box::pin(DataDir::open_when_unlocked(dir.path(), &member));
        assert!(futures_util::poll!(&mut second).is_pending());
        drop(first);
        second.await.unwrap();
    }

    #[test]
    fn data_is_found_directly_above_and_below() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["member", "own/member", "own/a/member", "own/b/c/member", "other/member"] {
            std::fs::create_dir_all(dir.path().join(path)).unwrap();
        }
        let found = Vec::from_iter(find_data_nearby(&dir.path().join("own")));
        assert_eq!(found, [dir.path(), &dir.path().join("own/a")]);
    }

    #[test]
    fn interrupted_restore_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(RESTORING)).unwrap();
        let error = DataDir::open(dir.path(), &dir.path().join("member")).unwrap_err();
        assert!(error.to_string().contains("run 'castutl snapshot restore' again"), "{error}");
    }

    #[test]
    fn error_names_failed_operation_when_path_is_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        std::fs::write(&data, "a file").unwrap();
        let error = DataDir::open(&data, &data.join("member")).unwrap_err();
        assert!(error.to_string().starts_with("cannot access data directory: create"), "{error}");
    }
}
