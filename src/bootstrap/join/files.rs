//! The files in the data directory that record the progress of a join.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use castd_actors::actor_system::data_dir::{RealDataDir, has_checkpoint};
use castd_common::os::sync_parent;
use castd_storage::MemberId;
use castd_storage::disk::{Disk, RealDisk, private_file};
use castd_storage::pinned::DirFault;

use super::{Error, Failure, JoinError};
use crate::config::Config;
use crate::data_dir::files::{FileError, exists, failed};
use crate::data_dir::find_data_nearby;
use crate::data_dir::owner::AsOwner;

/// Whether the joining member is to become a voter, or to stay a learner that serves clients (a
/// replica).
///
/// The intent is stored in the file `member/joining`, which exists from the member's registration
/// until the join is complete. The file contains the member's id in hexadecimal for a voter, and
/// the word `replica` for a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    Voter(MemberId),
    Replica,
}

impl Intent {
    fn path(config: &Config) -> PathBuf {
        config.member_dir().join("joining")
    }

    /// The content of the intent file.
    fn text(self) -> String {
        match self {
            Self::Voter(id) => id.to_string(),
            Self::Replica => "replica".to_owned(),
        }
    }

    /// Reads the intent, or returns `None` if its file does not exist. Fails if the file contains
    /// neither `id` nor `replica`.
    pub(super) fn read(config: &Config, id: MemberId) -> Result<Option<Self>, FileError> {
        let path = Self::path(config);
        if !exists(&path)? {
            return Ok(None);
        }
        let bytes = fs::read(&path).map_err(failed("read", &path))?;
        for intent in [Self::Voter(id), Self::Replica] {
            if intent.text().as_bytes() == bytes.trim_ascii() {
                return Ok(Some(intent));
            }
        }
        let advice = format!("remove it, and for a voter run 'castctl member promote {id}'");
        let invalid = io::Error::other(format!("the file is invalid: {advice}"));
        Err(failed("read", &path)(invalid))
    }

    /// Writes the intent to its file. The write need not be atomic: the member has no checkpoint
    /// yet, so after an interruption it registers again and rewrites the file.
    pub(super) fn write(self, config: &Config, disk: &RealDisk) -> Result<(), FileError> {
        let _owner = AsOwner::of(&config.snap_dir())?;
        let path = Self::path(config);
        let write = || -> io::Result<()> {
            // This fails if the data directory was replaced, for example by a mount.
            disk.check(&path)?;
            let mut file = private_file().create(true).truncate(true).open(&path)?;
            file.write_all(self.text().as_bytes())?;
            file.sync_all()?;
            sync_parent(&path)
        };
        write().map_err(failed("write", &path))
    }

    /// Removes the intent file, which marks the join as complete.
    pub(super) fn remove(config: &Config, disk: &RealDisk) -> Result<(), FileError> {
        let path = Self::path(config);
        // The check fails if the data directory was replaced, for example by a mount.
        let removed = disk.check(&path).and_then(|()| fs::remove_file(&path));
        removed.map_err(failed("remove", &path))
    }
}

/// Returns whether an unfinished join has left a checkpoint. Called only if the member has no WAL.
/// If there is a checkpoint, the caller opens it. Opening it either creates the WAL, or reports
/// that the WAL is lost.
///
/// # Errors
/// When there is no such checkpoint, but other files in or near the data directory may be a
/// member's data. Joining would ignore that data.
pub(crate) fn has_data(config: &Config, dir: &RealDataDir) -> Result<bool, Error> {
    let mut must_be_empty = Vec::from(wal_dirs(config));
    let snap_dir = config.snap_dir();
    let has_unfinished_join = exists(&Intent::path(config))?;
    if !has_unfinished_join {
        must_be_empty.push(snap_dir);
    } else if has_files(&snap_dir)? {
        let _owner = AsOwner::of(&snap_dir)?;
        if has_checkpoint(dir)? {
            return Ok(true);
        }
    }
    for dir in must_be_empty.into_iter().chain(find_data_nearby(&config.data_dir)) {
        if has_files(&dir)? {
            return Err(JoinError::DataNearby(dir).into());
        }
    }
    Ok(false)
}

/// Repeats the check that this member has no data. Fails if WAL files have appeared since
/// [`has_data`] ran, or if the data directory was replaced, for example by a mount.
pub(super) fn check_still_empty(config: &Config, disk: &RealDisk) -> Result<(), Failure> {
    for dir in wal_dirs(config) {
        if has_files(&dir).map_err(Failure::step("look for data"))? {
            return Err(JoinError::DataAppeared(dir).into());
        }
    }
    match disk.inspect() {
        Some(DirFault::Replaced(replaced)) => Err(JoinError::DirReplaced(replaced).into()),
        _ => Ok(()),
    }
}

/// The two places where a WAL may be: the configured WAL directory, and the default directory.
fn wal_dirs(config: &Config) -> [PathBuf; 2] {
    [config.wal_dir(), config.member_dir().join("wal")]
}

/// Whether `dir` exists and contains anything other than `lost+found`. An unreadable entry counts
/// as a file.
fn has_files(dir: &Path) -> Result<bool, FileError> {
    let is_data = |entry: io::Result<fs::DirEntry>| match entry {
        Ok(entry) => entry.file_name() != "lost+found",
        Err(_) => true,
    };
    Ok(exists(dir)? && dir.read_dir().map_err(failed("list", dir))?.any(is_data))
}
