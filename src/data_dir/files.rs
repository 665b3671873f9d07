//! Durable file operations. They are used to replace etcd's files with castd's files in a member's
//! directories, and the reverse.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use castd_common::os::sync_parent;
use castd_storage::disk::{Disk, RealDisk, private_file};

/// A file operation failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}: {source}")]
#[non_exhaustive]
pub struct FileError {
    pub(crate) action: &'static str,
    pub(crate) path: PathBuf,
    pub(crate) source: io::Error,
}

/// Resolves the symbolic links in the path `dir`. Returns `dir` unchanged if it does not exist. Use
/// the result to place a new directory next to `dir`: a directory next to a link could be on
/// another file system than the real directory.
pub(crate) fn resolve(dir: &Path) -> Result<PathBuf, FileError> {
    match dir.canonicalize() {
        Err(error) if is_missing(&error) => Ok(dir.to_path_buf()),
        resolved => resolved.map_err(failed("resolve", dir)),
    }
}

pub(crate) fn exists(path: &Path) -> Result<bool, FileError> {
    match path.metadata() {
        Ok(_) => Ok(true),
        Err(error) if is_missing(&error) => Ok(false),
        Err(error) => Err(failed("stat", path)(error)),
    }
}

/// Returns only the `paths` that exist.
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
pub(crate) fn create_file(path: &Path) -> Result<(), FileError> {
    let created = private_file().create(true).truncate(true).open(path);
    created.and_then(|_| sync_parent(path)).map_err(failed("create", path))
}

/// Appends `extension` to the name of `dir`, which gives a path next to `dir`. For example, `wal`
/// becomes `wal.etcd`.
pub(crate) fn beside(dir: &Path, extension: &str) -> PathBuf {
    // `components` drops a trailing slash.
    let mut name = dir.components().as_path().as_os_str().to_owned();
    name.push(extension);
    name.into()
}

/// The sorted names in a directory that pass `is_wanted`. Empty if the directory does not exist.
pub(crate) fn list(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<String>, FileError> {
    let mut names = match RealDisk::default().list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(failed("read", dir))?,
    };
    names.retain(|name| is_wanted(name));
    names.sort_unstable();
    Ok(names)
}

/// Durably moves the files that pass `is_wanted` from the directory `from` to the directory `to`.
/// Never overwrites a file.
///
/// If one directory is inside the other, the order matters. Files move into the inner directory
/// oldest first, and into the outer directory newest first. After an interruption, the outer
/// directory therefore holds the newest WAL files. So etcd never finds a WAL there that lacks its
/// end.
pub(crate) fn move_files(
    from: &Path,
    to: &Path,
    is_wanted: fn(&str) -> bool,
) -> Result<(), FileError> {
    let mut names = list(from, is_wanted)?;
    let is_moving_outwards = from.starts_with(to);
    if is_moving_outwards {
        names.reverse();
    }
    for name in names {
        RealDisk::default().create_dir(to).map_err(failed("create", to))?;
        move_entry(&from.join(&name), &to.join(&name))?;
        RealDisk::default().sync_dir(from).map_err(failed("sync", from))?;
    }
    Ok(())
}

/// Moves a file or a directory. Does nothing if `from` is a file and `to` already exists.
///
/// If a directory cannot be renamed, it is moved file by file. That happens on overlayfs, for a
/// directory in a lower layer. If such a move is interrupted, calling this function again completes
/// it.
pub(crate) fn move_entry(from: &Path, to: &Path) -> Result<(), FileError> {
    let is_dir = from.symlink_metadata().map_err(failed("look for", from))?.is_dir();
    if !exists(to)? {
        let renamed = rename(from, to);
        let crosses_devices = renamed
            .as_ref()
            .is_err_and(|error| error.source.kind() == io::ErrorKind::CrossesDevices);
        let must_move_file_by_file = is_dir && crosses_devices;
        if !must_move_file_by_file {
            return renamed;
        }
    }
    if is_dir {
        RealDisk::default()
            .create_dir(to)
            .and_then(|()| sync_parent(to))
            .map_err(failed("create", to))?;
        move_files(from, to, |_| true)?;
        remove(from, |path| fs::remove_dir(path))?;
    }
    Ok(())
}

/// Durably removes `path` if it exists. `remove_entry` is the function that removes it, such as
/// `fs::remove_dir`.
pub(crate) fn remove(
    path: &Path,
    remove_entry: fn(&Path) -> io::Result<()>,
) -> Result<(), FileError> {
    if exists(path)? {
        remove_entry(path).and_then(|()| sync_parent(path)).map_err(failed("remove", path))
    } else {
        Ok(())
    }
}

/// Renames `from` to `to`, and syncs the parent directory of `to` to make the rename durable.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    sync_parent(to).map_err(failed("sync", to))
}

/// Returns a function for `map_err` that adds `action` and `path` to an I/O error.
pub(crate) fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> FileError {
    let path = path.to_path_buf();
    move |source| FileError { action, path: path.clone(), source }
}
