//! The state of a join in the data directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use castd_actors::block_file::ValueCache;
use castd_actors::data_dir::has_checkpoint;
use castd_actors::{MemberId, pinned};
use castd_common::os::sync_parent;

use super::{Failure, JoinError};
use crate::config::Config;
use crate::node::RunError;
use crate::node::data_dir::find_data_nearby;
use crate::node::exchange::{FileError, exists, failed};
use crate::node::owner::AsOwner;

/// The file `member/joining`, which exists from the registration to the end of a join. It has the
/// member's id in hexadecimal if the member is to vote, and the word `replica` otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    Voter(MemberId),
    Replica,
}

impl Intent {
    fn path(config: &Config) -> PathBuf {
        config.member_dir().join("joining")
    }

    fn text(self) -> String {
        match self {
            Self::Voter(id) => id.to_string(),
            Self::Replica => "replica".to_owned(),
        }
    }

    /// Reads the intent of the member `id`. Any other content is an error.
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

    /// Writes the file. The write need not be atomic: after an interruption there is no checkpoint,
    /// so the file is written again.
    pub(super) fn write(self, config: &Config) -> Result<(), FileError> {
        let _owner = AsOwner::of(&config.snap_dir())?;
        let path = Self::path(config);
        let write = || -> io::Result<()> {
            pinned::check(&path)?;
            let mut file = File::create(&path)?;
            file.write_all(self.text().as_bytes())?;
            file.sync_all()?;
            sync_parent(&path)
        };
        write().map_err(failed("write", &path))
    }

    pub(super) fn remove(config: &Config) -> Result<(), FileError> {
        let path = Self::path(config);
        let removed = pinned::check(&path).and_then(|()| fs::remove_file(&path));
        removed.map_err(failed("remove", &path))
    }
}

/// Whether a member without a log has the checkpoint of an unfinished join. Opening that checkpoint
/// creates the log, or reports that the log is lost.
///
/// # Errors
/// When there are files that may be a member's data, and that this member would not use.
pub(in crate::node) fn has_data(
    config: &Config,
    values: Arc<ValueCache>,
) -> Result<bool, RunError> {
    let mut dirs = Vec::from(wal_dirs(config));
    let snap_dir = config.snap_dir();
    if !exists(&Intent::path(config))? {
        dirs.push(snap_dir);
    } else if has_files(&snap_dir)? {
        let _owner = AsOwner::of(&snap_dir)?;
        if has_checkpoint(&snap_dir, values)? {
            return Ok(true);
        }
    }
    for dir in dirs.into_iter().chain(find_data_nearby(&config.data_dir)) {
        if has_files(&dir)? {
            return Err(JoinError::DataNearby(dir).into());
        }
    }
    Ok(false)
}

/// Refuses a log or a volume that has appeared since [`has_data`] found no data.
pub(super) fn check_still_empty(config: &Config) -> Result<(), Failure> {
    for dir in wal_dirs(config) {
        if has_files(&dir).map_err(Failure::step("look for data"))? {
            return Err(JoinError::DataAppeared(dir).into());
        }
    }
    match pinned::find_replaced() {
        Some(replaced) => Err(JoinError::DirReplaced(replaced).into()),
        None => Ok(()),
    }
}

/// The configured and the default WAL directory.
fn wal_dirs(config: &Config) -> [PathBuf; 2] {
    [config.wal_dir(), config.member_dir().join("wal")]
}

fn has_files(dir: &Path) -> Result<bool, FileError> {
    let is_data =
        |entry: io::Result<fs::DirEntry>| !entry.is_ok_and(|it| it.file_name() == "lost+found");
    Ok(exists(dir)? && dir.read_dir().map_err(failed("list", dir))?.any(is_data))
}
