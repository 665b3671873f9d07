//! Durable steps with which the files of etcd and castd are exchanged in a member's directories.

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

/// The path of a directory without links, so that a path beside it is on its file system.
pub(super) fn resolve(dir: &Path) -> Result<PathBuf, FileError> {
    match dir.canonicalize() {
        Err(error) if is_missing(&error) => Ok(dir.to_path_buf()),
        resolved => resolved.map_err(failed("resolve", dir)),
    }
}

pub(crate) fn exists(path: &Path) -> Result<bool, FileError> {
    match path.metadata() {
        Err(error) if is_missing(&error) => Ok(false),
        found => found.map(|_| true).map_err(failed("look for", path)),
    }
}

/// The paths that exist.
pub(crate) fn existing<P: AsRef<Path>>(
    paths: impl IntoIterator<Item = P>,
) -> Result<Vec<P>, FileError> {
    let look_for = |path: P| exists(path.as_ref()).map(|exists| exists.then_some(path)).transpose();
    paths.into_iter().filter_map(look_for).collect()
}

pub(super) fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Creates an empty file durably.
pub(super) fn create_file(path: &Path) -> Result<(), FileError> {
    fs::File::create(path).and_then(|_| sync_parent(path)).map_err(failed("create", path))
}

pub(super) fn beside(dir: &Path, extension: &str) -> PathBuf {
    let mut name = dir.components().as_path().as_os_str().to_owned();
    name.push(extension);
    name.into()
}

/// The wanted names in a directory, in order; none if it does not exist.
pub(super) fn list(dir: &Path, is_wanted: fn(&str) -> bool) -> Result<Vec<String>, FileError> {
    let mut names = match DISK.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(failed("read", dir))?,
    };
    names.retain(|name| is_wanted(name));
    names.sort_unstable();
    Ok(names)
}

/// Moves files durably, and replaces none. The outer directory always has the newest files of a log, so
/// that etcd never finds a log without its end.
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

/// Moves a file or a directory, and replaces no file. overlayfs cannot rename a directory of a lower layer.
/// Such a directory moves file by file, and a repeated call continues that move.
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
