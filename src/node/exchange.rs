//! Durable steps with which the files of etcd and castd are exchanged in a member's directories.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use castd_actors::disk::{Disk, RealDisk};

use crate::os::sync_parent;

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
pub(super) fn resolve(dir: &Path) -> PathBuf {
    dir.canonicalize().unwrap_or_else(|_| dir.to_path_buf())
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
    for name in names.iter().filter(|name| !to.join(name).exists()) {
        DISK.create_dir(to).map_err(failed("create", to))?;
        rename(&from.join(name), &to.join(name))?;
        DISK.sync_dir(from).map_err(failed("sync", from))?;
    }
    Ok(())
}

/// Removes a file or directory durably, if it exists.
pub(super) fn remove(path: &Path, remove: fn(&Path) -> io::Result<()>) -> Result<(), FileError> {
    match path.exists() {
        true => remove(path).and_then(|()| sync_parent(path)).map_err(failed("remove", path)),
        false => Ok(()),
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
