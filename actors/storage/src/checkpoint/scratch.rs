//! The scratch directory in which sled opens databases, separate from the checkpoint's files.
//!
//! sled keeps a database in one file, `db`, and writes to that file even when it only opens the
//! database. So sled works only on a copy in the scratch directory. To write a volume, castd copies
//! sled's finished file to the checkpoint, and syncs it. To read a volume, castd copies the
//! volume's file to the scratch directory.
//!
//! The scratch `db` is a symbolic link to an in-memory file (a memfd). This costs the memory for
//! one volume, but keeps sled's unthrottled writes off the disk. Where memfd is not available, `db`
//! is an ordinary file.
//!
//! sled also creates a few small files in the scratch directory. So that a volume can be read even
//! when the disk is full, the scratch directory is then created outside of the data directory.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::StoreError;
use super::volume::Checksum;
use crate::disk::{Disk, RealDisk, private_dir};

const NAME: &str = "stage";
pub(super) const DB: &str = "db";
pub(super) const CONF: &str = "conf";
const COPY_BYTES: usize = 256 * 1024;

/// A counter that gives each sled database a unique path. Paths must not be reused, because sled
/// removes a database's directory, sometimes on another thread after the database was closed.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// A directory for one sled database. Removed when dropped.
pub(super) struct ScratchDir {
    /// The parent directory of `dir`. It contains nothing else, and is removed on drop.
    parent: PathBuf,
    /// Keeps the path `dir` valid.
    _open_parent: File,
    disk: RealDisk,
    dir: PathBuf,
    db: File,
}

impl ScratchDir {
    /// Creates an empty scratch directory in `dir`. Any previous scratch directory in `dir` is
    /// removed, so only one may be in use at a time.
    pub(super) fn create(disk: &RealDisk, dir: &Path) -> Result<Self, StoreError> {
        remove(disk, dir)?;
        let parent = dir.join(NAME);
        private_dir().create(&parent).map_err(StoreError::io("create", &parent))?;
        Self::create_in(disk, parent)
    }

    /// Creates a scratch directory in `dir`, with a random name and with access only for its owner.
    /// This is safe even if `dir` is shared with other users and members, as `/tmp` is.
    pub(super) fn create_private(disk: &RealDisk, dir: &Path) -> Result<Self, StoreError> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("castd-").permissions(Permissions::from_mode(0o700));
        let parent = builder.tempdir_in(dir).map_err(StoreError::io("create", dir))?;
        // `keep` stops `tempfile` from removing the directory. `ScratchDir` removes it on drop.
        Self::create_in(disk, parent.keep())
    }

    /// Creates a numbered directory in `parent`, and an empty database file in that directory. If
    /// possible, the file is kept in memory instead of on disk.
    fn create_in(disk: &RealDisk, parent: PathBuf) -> Result<Self, StoreError> {
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("sled-{number}");
        let dir = parent.join(&name);
        std::fs::create_dir(&dir).map_err(StoreError::io("create", &dir))?;
        let path = dir.join(DB);
        let db = file_in_memory(&path)
            .or_else(|_| File::options().read(true).write(true).create_new(true).open(&path))
            .map_err(StoreError::io("create", &path))?;
        // sled creates all missing parents of its path, and so would create a moved data directory
        // anew. A path through the descriptor moves with the directory.
        let open_parent = File::open(&parent).map_err(StoreError::io("open", &parent))?;
        let by_descriptor =
            PathBuf::from(format!("/proc/self/fd/{}/{name}", open_parent.as_raw_fd()));
        let dir = if by_descriptor.metadata().is_ok() { by_descriptor } else { dir };
        Ok(Self { parent, _open_parent: open_parent, disk: disk.clone(), dir, db })
    }

    /// The directory for sled.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads the whole database file, and passes its bytes to `f`, one buffer at a time.
    pub(super) fn read_db(
        &self,
        mut f: impl FnMut(&[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut offset = 0;
        let mut buffer = vec![0u8; COPY_BYTES];
        loop {
            let read = retry_interrupted(|| self.db.read_at(&mut buffer, offset));
            let read = read.map_err(StoreError::io("read", &self.dir.join(DB)))?;
            if read == 0 {
                return Ok(());
            }
            f(&buffer[..read])?;
            offset += read as u64;
        }
    }

    /// Copies the file `from` to the scratch database file, and returns the length and CRC32C of
    /// the copied bytes. `path` is the path of `from`, for error messages.
    pub(super) fn fill_db(&self, from: &mut File, path: &Path) -> Result<Checksum, StoreError> {
        let mut offset = 0;
        let mut crc = 0;
        let mut buffer = vec![0u8; COPY_BYTES];
        loop {
            let read = retry_interrupted(|| from.read(&mut buffer))
                .map_err(StoreError::io("read", path))?;
            if read == 0 {
                return Ok(Checksum { length: offset, crc });
            }
            let bytes = &buffer[..read];
            crc = crc32c::crc32c_append(crc, bytes);
            let written = self.db.write_all_at(bytes, offset);
            written.map_err(StoreError::io("write", &self.dir.join(DB)))?;
            offset += read as u64;
        }
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = remove_dir(&self.disk, &self.parent) {
            // Harmless: creating the next scratch directory removes this directory first.
            tracing::debug!(%error, "failed to remove scratch directory of checkpoint");
        }
    }
}

/// Calls `read` again for as long as a signal interrupts it.
fn retry_interrupted(mut read: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Removes a directory with its content.
pub(super) fn remove_dir(disk: &RealDisk, dir: &Path) -> io::Result<()> {
    // Fail if the data directory was replaced, because `dir` could then belong to another member.
    disk.check(dir)?;
    std::fs::remove_dir_all(dir)
}

/// Removes the scratch directory that a crash may have left in `dir`.
pub(super) fn remove(disk: &RealDisk, dir: &Path) -> Result<(), StoreError> {
    let dir = dir.join(NAME);
    match remove_dir(disk, &dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(StoreError::io("remove", &dir)(e)),
        _ => Ok(()),
    }
}

/// Creates an in-memory file (a memfd), and a symbolic link to it at `path`.
#[cfg(target_os = "linux")]
fn file_in_memory(path: &Path) -> io::Result<File> {
    let flags = rustix::fs::MemfdFlags::CLOEXEC;
    let file = File::from(rustix::fs::memfd_create("castd-checkpoint", flags)?);
    std::os::unix::fs::symlink(format!("/proc/self/fd/{}", file.as_raw_fd()), path)?;
    // If /proc is not mounted, the link is broken. Remove it, so that the caller can create an
    // ordinary file instead.
    if let Err(error) = File::open(path) {
        std::fs::remove_file(path)?;
        return Err(error);
    }
    Ok(file)
}

#[cfg(not(target_os = "linux"))]
fn file_in_memory(_path: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
#[test]
fn sled_does_not_create_a_moved_directory_anew() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("snap");
    std::fs::create_dir(&dir).unwrap();
    let scratch = ScratchDir::create(&RealDisk::default(), &dir).unwrap();
    std::fs::rename(&dir, root.path().join("moved")).unwrap();
    sled::Config::new().path(scratch.dir()).temporary(true).open().unwrap();
    assert!(!dir.try_exists().unwrap());
}
