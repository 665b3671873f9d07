//! Durable file operations for swapping the files of etcd and castd in a member's directories.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use castd_actors::disk::{Disk, RealDisk};
use castd_common::os::sync_parent;

const DISK: RealDisk = RealDisk { unsafe_no_fsync: false };

/// A file operation failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}: {source}")]
pub struct FileError {
    pub(super) action: &'static str,
    pub(super) path: PathBuf,
    pub(super) source: io::Error,
}

/// Resolves the symbolic links in the path of a directory, so that a sibling of the result is on
/// the directory's file system.
pub(super) fn resolve(dir: &Path) -> Result<PathBuf, FileError> {
    match dir.canonicalize() {
        Err(error) if is_missing(&error) => Ok(dir.to_path_buf()),
        resolved => resolved.map_err(failed("resolve", dir)),
    }
}

pub(crate) fn exists(path: &Path) -> Result<bool, FileError> {
    match path.metadata() {
        Ok(_) => Ok(true),
        Err(error) if is_missing(&error) => Ok(false),
        Err(error) => Err(failed("look for", path)(error)),
    }
}

/// The paths that exist.
pub(crate) fn existing<P: AsRef<Path>>(
    paths: impl IntoIterator<Item = P>,
) -> Result<Vec<P>, FileError> {
    let mut found = Vec::new();
    for path in paths {
        if exists(path.as_ref())? {
            found.push(path);
        }
    }
    Ok(found)
}

pub(super) fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Creates an empty file durably.
pub(super) fn create_file(path: &Path) -> Result<(), FileError> {
    fs::File::create(path).and_then(|_| sync_parent(path)).map_err(failed("create", path))
}

/// The sibling of `dir` whose name has `extension` appended: `wal` becomes `wal.etcd`.
pub(super) fn beside(dir: &Path, extension: &str) -> PathBuf {
    let mut name = dir.components().as_path().as_os_str().to_owned();
    name.push(extension);
    name.into()
}

/// The sorted names in a directory that pass `is_wanted`. Empty if the directory does not exist.
pub(super) fn list(dir: &Path, is_wanted: fn(&str) -> bool) -> Result<Vec<String>, FileError> {
    let mut names = match DISK.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(failed("read", dir))?,
    };
    names.retain(|name| is_wanted(name));
    names.sort_unstable();
    Ok(names)
}

/// Moves files durably, without overwriting any. If one directory is inside the other, the order of
/// the moves keeps the newest WAL files in the outer directory. So etcd never finds a WAL whose end
/// is missing.
pub(super) fn move_files(
    from: &Path,
    to: &Path,
    is_wanted: fn(&str) -> bool,
) -> Result<(), FileError> {
    let mut names = list(from, is_wanted)?;
    if from.starts_with(to) {
        names.reverse();
    }
    for name in names {
        DISK.create_dir(to).map_err(failed("create", to))?;
        move_entry(&from.join(&name), &to.join(&name))?;
        DISK.sync_dir(from).map_err(failed("sync", from))?;
    }
    Ok(())
}

/// Moves a file or a directory, without overwriting a file. overlayfs cannot rename a directory of
/// a lower layer. Such a directory moves file by file, and a repeated call continues that move.
pub(super) fn move_entry(from: &Path, to: &Path) -> Result<(), FileError> {
    let is_dir = from.symlink_metadata().map_err(failed("look for", from))?.is_dir();
    if !exists(to)? {
        match rename(from, to) {
            Err(error) if is_dir && error.source.kind() == io::ErrorKind::CrossesDevices => {}
            renamed => return renamed,
        }
    }
    if is_dir {
        DISK.create_dir(to).and_then(|()| sync_parent(to)).map_err(failed("create", to))?;
        move_files(from, to, |_| true)?;
        remove(from, |path| fs::remove_dir(path))?;
    }
    Ok(())
}

/// Removes a file or directory durably, if it exists.
pub(super) fn remove(path: &Path, remove: fn(&Path) -> io::Result<()>) -> Result<(), FileError> {
    if exists(path)? {
        remove(path).and_then(|()| sync_parent(path)).map_err(failed("remove", path))
    } else {
        Ok(())
    }
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    sync_parent(to).map_err(failed("sync", to))
}

pub(super) fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> FileError {
    let path = path.to_path_buf();
    move |source| FileError { action, path: path.clone(), source }
}
