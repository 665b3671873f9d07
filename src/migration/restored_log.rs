//! Moves the WAL that a snapshot restore has created to the directory given by `--wal-dir`.
//!
//! A restore without `--wal-dir` writes the WAL into the data directory. etcd can afterwards be
//! started with any empty `--wal-dir`, so castd has to accept that too. The WAL is moved only if no
//! member has run on it yet, because a WAL that has been used may be an outdated copy.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use castd_actors::actor_system::data_dir::open_stopped;
use castd_common::os::sync_parent;
use castd_storage::Term;
use castd_storage::disk::{RealDisk, private_dir};
use castd_storage::etcd::read_term;

use super::{MigrationError, has_etcd_data, migrate, recover};
use crate::data_dir::files::{FileError, exists, failed, list, move_entry, remove};

/// The term of a freshly restored WAL. The first election raises the term, so a WAL with this term
/// is unused.
const RESTORED_TERM: Term = Term::new(1);

/// Why a restored WAL cannot be moved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MoveError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Migration(#[from] MigrationError),
}

/// Moves a freshly restored WAL from `member_dir/wal` to `wal_dir`, unless `wal_dir` already has a
/// WAL. Also completes a move that was interrupted.
pub(crate) fn move_restored_log(
    disk: &RealDisk,
    member_dir: &Path,
    wal_dir: &Path,
) -> Result<(), MoveError> {
    let snap_dir = member_dir.join("snap");
    let restored = member_dir.join("wal");
    // While the restored WAL is being copied, its directory is named `wal.moving`. If that
    // directory exists already, an earlier move passed the checks below and was then interrupted.
    let moving = member_dir.join("wal.moving");
    if !exists(&moving)? {
        let needs_move = exists(&restored)? && !has_log(wal_dir)? && has_log(&restored)?;
        if !needs_move {
            return Ok(());
        }
        recover(&snap_dir, &restored)?;
        // Move the WAL only if no member has run on it. A WAL in etcd's format is migrated first.
        if has_etcd_data(&snap_dir)? {
            let is_unused = read_term(&snap_dir, &restored).is_ok_and(|term| term == RESTORED_TERM);
            if !is_unused {
                return Ok(());
            }
            migrate(disk, &snap_dir, &restored)?;
        } else if read_castd_term(disk, &snap_dir, &restored) != Some(RESTORED_TERM) {
            return Ok(());
        }
    }
    if exists(&restored)? && !has_log(wal_dir)? {
        move_entry(&restored, &moving)?;
    }
    copy_files(&moving, wal_dir).map_err(failed("copy the restored log to", wal_dir))?;
    remove(&moving, |path| fs::remove_dir_all(path))?;
    tracing::info!({ "wal-dir" = %wal_dir.display() }, "moved the log of a restore");
    Ok(())
}

/// Whether the directory contains WAL files, in castd's or etcd's format.
fn has_log(dir: &Path) -> Result<bool, FileError> {
    Ok(!list(dir, |name| name.ends_with(".wal"))?.is_empty())
}

/// Reads the current term from data in castd's format. Returns `None` if the data cannot be read.
fn read_castd_term(disk: &RealDisk, snap_dir: &Path, wal_dir: &Path) -> Option<Term> {
    let opened = open_stopped(disk, snap_dir, wal_dir).ok()?;
    let (_, hard_state, _) = opened.into_export().ok()?;
    Some(Term::new(hard_state.term))
}

/// Copies the regular files from the directory `from` to the directory `to`, and syncs them. Each
/// copy is written under a temporary name, and is renamed when it is complete.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    private_dir().recursive(true).create(to)?;
    sync_parent(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        if file.file_type()?.is_file() {
            let temporary = to.join("moving.part");
            let target = to.join(file.file_name());
            fs::copy(file.path(), &temporary)?;
            File::open(&temporary)?.sync_all()?;
            fs::rename(&temporary, &target)?;
            sync_parent(&target)?;
        }
    }
    Ok(())
}
