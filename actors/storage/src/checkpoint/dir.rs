//! The file system directory that holds the checkpoint, on a real or a simulated disk.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StoreError;
use crate::disk::Disk;
use crate::pinned::NeededFile;

/// A directory on a disk.
#[derive(Clone)]
pub(crate) struct CheckpointDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl fmt::Debug for CheckpointDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CheckpointDir").field(&self.dir).finish()
    }
}

impl CheckpointDir {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { disk, dir: dir.to_owned() }
    }

    /// The directory's own path.
    pub(crate) fn root(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        self.disk.as_ref()
    }

    /// The path of a file.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates the directory if it does not exist.
    pub(crate) fn create(&self) -> Result<(), StoreError> {
        self.disk.create_dir(&self.dir).map_err(StoreError::io("create", &self.dir))
    }

    /// The names of all files and subdirectories.
    pub(super) fn list(&self) -> Result<Vec<String>, StoreError> {
        self.disk.list(&self.dir).map_err(StoreError::io("list", &self.dir))
    }

    /// Syncs the directory, which makes the creation, renaming and removal of its files durable.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.disk.sync_dir(&self.dir).map_err(StoreError::io("fsync", &self.dir))
    }

    /// Declares the files that the next start needs; see [`Disk::set_needed`].
    pub(super) fn set_needed(&self, files: Vec<NeededFile>) {
        self.disk.set_needed(&self.dir, files);
    }

    /// The content of a file; `None` if it does not exist.
    pub(crate) fn read(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let path = self.path(name);
        let file = match self.disk.open_to_read(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(StoreError::io("read", &path)(e)),
        };
        let length = file.len().map_err(StoreError::io("read", &path))?;
        let mut content = vec![0; length as usize];
        file.read_at(&mut content, 0).map_err(StoreError::io("read", &path))?;
        Ok(Some(content))
    }

    /// Writes a new file and syncs its content, but not the directory.
    pub(crate) fn write(&self, name: &str, content: &[u8]) -> Result<(), StoreError> {
        let path = self.path(name);
        let mut file = self.disk.create(&path).map_err(StoreError::io("write", &path))?;
        file.write_at(content, 0).map_err(StoreError::io("write", &path))?;
        file.sync_data().map_err(StoreError::io("write", &path))
    }

    /// Renames a file. An existing file with the new name is replaced.
    pub(super) fn rename(&self, from: &str, to: &str) -> Result<(), StoreError> {
        let path = self.path(to);
        let renamed = self.disk.rename(&self.path(from), &path);
        renamed.map_err(StoreError::io("replace", &path))
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, name: &str) -> Result<(), StoreError> {
        let path = self.path(name);
        match self.disk.remove(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(StoreError::io("remove", &path)(e))
            }
            _ => Ok(()),
        }
    }
}
