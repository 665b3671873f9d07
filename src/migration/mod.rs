//! Converts etcd's files in a data directory into castd's files.
//!
//! The directories `wal` and `snap` stay where they are, because each may be a mount point, a link
//! or the data directory itself. Only the files in them are replaced, in these steps:
//!
//! 1. castd's files are written into `wal.import` and `snap.import`.
//! 2. etcd's log moves into `wal.etcd`. From then on etcd cannot start, and so cannot write data
//!    that the import lacks.
//! 3. `snap.import` becomes `snap.ready`. This rename commits the migration. After an interruption,
//!    the next start rolls back an uncommitted migration, and completes a committed migration.
//! 4. etcd's other files move into `snap.etcd`, and castd's files move into `wal` and `snap`.
//! 5. `wal.etcd` and `snap.etcd` move next to `wal` and `snap` if the file system allows it.

pub(crate) mod both_data;
pub(crate) mod in_place_export;
pub(crate) mod restored_log;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use castd_actors::actor_system::data_dir::{OpenError, create};
use castd_common::os::sync_parent;
use castd_storage::EtcdVersion;
use castd_storage::block_file::BlockFiles;
use castd_storage::disk::RealDisk;
use castd_storage::etcd::{EtcdError, has_never_started, has_unused_database, read_member};
use castd_storage::wal::WalOptions;
use rustix::fs::{FlockOperation, flock};

use crate::data_dir::files::{
    FileError, beside, create_file, existing, exists, failed, list, move_files, remove, rename,
    resolve,
};
use in_place_export::{ExportError, InPlaceExport};

/// Why etcd's data cannot be migrated to castd's format. A failed migration loses no data.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// etcd's files cannot be read.
    #[error("cannot take over the data of etcd: {0}")]
    Read(#[from] EtcdError),
    /// castd's files cannot be written.
    #[error("cannot take over the data of etcd: {0}")]
    Write(#[from] OpenError),
    /// etcd is still running.
    #[error("{0} is in use by a running etcd: stop it first")]
    InUse(PathBuf),
    /// The backup of etcd's files from an earlier migration still exists, and blocks this
    /// migration.
    #[error(
        "cannot take over the data of etcd: {0} exists, from an earlier migration; move it to \
         another place first"
    )]
    Exists(PathBuf),
    /// The directory has `.snap` files of etcd, but no database.
    #[error("cannot take over the data of etcd: {0} is missing")]
    Missing(PathBuf),
    /// etcd and castd have both written data into the directory.
    #[error(
        "{0} has both castd's data and etcd's data: 'castd check' with the member's flags shows the \
         revision of each, and how to keep it"
    )]
    Both(PathBuf),
    /// A migration was interrupted, and cannot be completed with these settings.
    #[error("the migration in {0} was interrupted: start castd with the same flags as before")]
    Interrupted(PathBuf),
    /// An interrupted `castutl export --in-place` has not been completed.
    #[error(transparent)]
    Export(#[from] ExportError),
    /// A file operation failed.
    #[error("cannot take over the data of etcd: cannot {action} {path}: {source}")]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl From<FileError> for MigrationError {
    fn from(FileError { action, path, source }: FileError) -> Self {
        Self::Io { action, path, source }
    }
}

/// The name of a placeholder file in the WAL directory. While the real WAL is moved away, this file
/// keeps etcd from starting as a new member.
const GUARD: &str = "castd-migration.wal";

/// The subdirectory of `snap` that holds castd's files once they are completely written.
const READY: &str = "snap.ready";

/// The member's `wal` or `snap` directory, and the temporary subdirectories that a migration uses.
struct Directory {
    path: PathBuf,
    /// The subdirectory into which castd's files are written.
    import: PathBuf,
    /// The subdirectory in which etcd's original files are kept as a backup.
    kept: PathBuf,
}

impl Directory {
    fn new(path: &Path, name: &str) -> Result<Self, FileError> {
        let path = resolve(path)?;
        Ok(Self {
            import: path.join(format!("{name}.import")),
            kept: path.join(format!("{name}.etcd")),
            path,
        })
    }
}

/// If these directories contain etcd's files, converts them into castd's files.
///
/// # Errors
/// When etcd is still running, or its files are damaged, incomplete or of a newer version.
pub(crate) fn migrate(
    disk: &RealDisk,
    snap_dir: &Path,
    wal_dir: &Path,
) -> Result<(), MigrationError> {
    let _lock = recover(snap_dir, wal_dir)?;
    let snap = Directory::new(snap_dir, "snap")?;
    let wal = Directory::new(wal_dir, "wal")?;
    let database = snap_dir.join("db");
    if !has_etcd_database(snap_dir)? {
        let has_only_etcd_snapshots =
            !has_checkpoint(snap_dir)? && !list(snap_dir, is_etcd_file)?.is_empty();
        if has_only_etcd_snapshots {
            return Err(MigrationError::Missing(database));
        }
        return Ok(());
    }
    if !has_etcd_data(snap_dir)? || has_never_started(snap_dir, wal_dir)? {
        tracing::info!(path = %database.display(), "ignoring the empty database of etcd");
        return Ok(rename(&database, &snap_dir.join("db.etcd"))?);
    }
    check_no_kept_files(snap_dir, wal_dir)?;
    let started = Instant::now();
    tracing::info!(dir = %snap_dir.display(), "taking over the data of etcd");
    if let Err(error) = prepare(disk, &snap, &wal) {
        undo(&snap, &wal)?;
        return Err(error);
    }
    let kept = finish(&snap, &wal)?;
    tracing::info!(
        { took = ?started.elapsed(), kept = %kept.display() },
        "took over the data of etcd; its files are kept"
    );
    Ok(())
}

/// Completes or undoes an interrupted migration or export. If etcd's database exists, locks it and
/// returns the open file. etcd cannot start until that file is dropped.
pub(crate) fn recover(snap_dir: &Path, wal_dir: &Path) -> Result<Option<File>, MigrationError> {
    InPlaceExport::new(snap_dir, wal_dir)?.recover()?;
    finish_renaming_directories(snap_dir, wal_dir)?;
    let snap = Directory::new(snap_dir, "snap")?;
    let wal = Directory::new(wal_dir, "wal")?;
    let lock = if has_etcd_database(snap_dir)? { Some(lock_database(snap_dir)?) } else { None };
    let is_committed = exists(&snap.path.join(READY))?;
    if is_committed {
        finish(&snap, &wal)?;
    }
    // This does nothing unless an uncommitted migration has left files.
    undo(&snap, &wal)?;
    Ok(lock)
}

/// Checks that no earlier migration has left files at the paths where this migration will keep
/// etcd's files.
pub(crate) fn check_no_kept_files(snap_dir: &Path, wal_dir: &Path) -> Result<(), MigrationError> {
    match kept_files(snap_dir, wal_dir)?.into_iter().next() {
        Some(earlier) => Err(MigrationError::Exists(earlier)),
        None => Ok(()),
    }
}

/// The directories in which an earlier migration has kept etcd's files.
pub(crate) fn kept_files(snap_dir: &Path, wal_dir: &Path) -> Result<Vec<PathBuf>, FileError> {
    let dirs = [Directory::new(snap_dir, "snap")?, Directory::new(wal_dir, "wal")?];
    // etcd's files are kept either inside each directory, or next to it.
    let kept_paths = dirs.into_iter().flat_map(|dir| [dir.kept, beside(&dir.path, ".etcd")]);
    existing(kept_paths)
}

/// Whether the directory holds etcd's data that has not been migrated yet. An unused database next
/// to castd's files does not count: etcd leaves such a database when it is started on castd's files
/// and fails.
///
/// # Errors
/// When the directory has data of both etcd and castd, or a migration or export was interrupted.
pub(crate) fn has_etcd_data(snap_dir: &Path) -> Result<bool, MigrationError> {
    InPlaceExport::check_complete(snap_dir)?;
    if exists(&snap_dir.join(READY))? {
        return Err(MigrationError::Interrupted(snap_dir.to_path_buf()));
    }
    let has_database = has_etcd_database(snap_dir)?;
    let has_checkpoint = has_checkpoint(snap_dir)?;
    if has_database && has_checkpoint && !has_unused_database(snap_dir)? {
        return Err(MigrationError::Both(snap_dir.to_path_buf()));
    }
    Ok(has_database && !has_checkpoint)
}

/// After a failed migration or export, logs whether etcd or castd can start on the data directory.
pub(crate) fn log_program_to_start(snap_dir: &Path, wal_dir: &Path) {
    const INCOMPLETE: &str = "the move from etcd is incomplete, and nothing is lost: only castd can start on it, \
                          with the same flags as before";
    const UNREADABLE: &str =
        "the data directory cannot be read: once that is repaired, castd can start on it";
    let Ok(wal_files) = list(wal_dir, |name| name.ends_with(".wal")) else {
        tracing::error!("{UNREADABLE}");
        return;
    };
    let advice = match has_etcd_data(snap_dir) {
        // `GUARD` exists only while a migration is in progress.
        Ok(true) if wal_files.iter().any(|name| name == GUARD) => INCOMPLETE,
        Ok(true) if !wal_files.is_empty() => {
            "the data directory has the files of etcd: etcd can start on it"
        }
        Ok(false) if !wal_files.is_empty() => {
            "the data directory has the files of castd: only castd can start on it"
        }
        Err(MigrationError::Interrupted(_)) => INCOMPLETE,
        Err(MigrationError::Export(ExportError::Interrupted(_))) => {
            "the export is incomplete, and nothing is lost: remove the cause of the error, and repeat the \
             export. Until then only castd can start on it"
        }
        Err(MigrationError::Io { .. } | MigrationError::Export(_)) => UNREADABLE,
        _ => return,
    };
    tracing::error!("{advice}");
}

fn has_etcd_database(snap_dir: &Path) -> Result<bool, FileError> {
    exists(&snap_dir.join("db"))
}

fn has_checkpoint(snap_dir: &Path) -> Result<bool, FileError> {
    exists(&snap_dir.join("manifest"))
}

/// Whether `name` is one of etcd's files in `snap`: the database, or a snapshot file.
pub(crate) fn is_etcd_file(name: &str) -> bool {
    name == "db" || name.contains(".snap")
}

/// Writes castd's files, moves etcd's WAL aside, and commits the migration (steps 1 to 3).
fn prepare(disk: &RealDisk, snap: &Directory, wal: &Directory) -> Result<(), MigrationError> {
    remove(&wal.import, |path| fs::remove_dir_all(path))?;
    let block_files =
        BlockFiles::for_import(disk, &snap.import).map_err(failed("create", &snap.import))?;
    sync_parent(&snap.import).map_err(failed("sync", &snap.import))?;
    let member = read_member(&snap.path, &wal.path, EtcdVersion::V3_7, block_files)?;
    create(disk, WalOptions::new(&wal.import), &snap.import, member)?;
    // Move etcd's WAL aside, leaving only a placeholder that keeps etcd from starting.
    create_file(&wal.path.join(GUARD))?;
    move_files(&wal.path, &wal.kept, |name| name.ends_with(".wal") && name != GUARD)?;
    // This rename commits the migration.
    Ok(rename(&snap.import, &snap.path.join(READY))?)
}

/// Rolls back a migration that has begun but is not committed: puts etcd's WAL back, and removes
/// castd's files.
fn undo(snap: &Directory, wal: &Directory) -> Result<(), MigrationError> {
    // Checking for `snap.import` is not enough. A start with a different `--wal-dir` removes
    // `snap.import`, but leaves the placeholder file `GUARD` in this WAL directory.
    let has_begun =
        exists(&snap.import)? || (exists(&wal.path.join(GUARD))? && has_etcd_database(&snap.path)?);
    if !has_begun {
        return Ok(());
    }
    let is_committed = exists(&snap.path.join(READY))? || has_checkpoint(&snap.path)?;
    if is_committed {
        return Ok(());
    }
    if has_purged_gap(wal)? {
        move_files(&wal.kept, &wal.path.join("wal.purged"), |_| true)?;
    }
    move_files(&wal.kept, &wal.path, |_| true)?;
    remove(&wal.kept, |path| fs::remove_dir(path))?;
    remove(&wal.path.join(GUARD), |path| fs::remove_file(path))?;
    remove(&wal.import, |path| fs::remove_dir_all(path))?;
    Ok(remove(&snap.import, |path| fs::remove_dir_all(path))?)
}

/// Whether WAL files are missing between the files that were moved aside and the files still in the
/// WAL directory. Such a gap arises if etcd runs after an interrupted move, and purges its oldest
/// files. The moved files must then not be put back, because etcd does not start on a WAL with a
/// gap.
fn has_purged_gap(wal: &Directory) -> Result<bool, FileError> {
    // The name of a WAL file starts with its sequence number, in 16 hexadecimal digits.
    let sequence_numbers = |dir: &Path| -> Result<Vec<u64>, FileError> {
        let names = list(dir, |name| name.ends_with(".wal"))?;
        let prefixes = names.iter().filter_map(|name| name.get(..16));
        Ok(prefixes.filter_map(|digits| u64::from_str_radix(digits, 16).ok()).collect())
    };
    let moved = sequence_numbers(&wal.kept)?;
    let remaining = sequence_numbers(&wal.path)?;
    let (Some(last_moved), Some(first_remaining)) = (moved.last(), remaining.first()) else {
        return Ok(false);
    };
    Ok(first_remaining.saturating_sub(*last_moved) > 1)
}

/// Completes a committed migration (steps 4 and 5): moves etcd's remaining files aside, and castd's
/// files into place. Returns the directory in which etcd's database is kept.
fn finish(snap: &Directory, wal: &Directory) -> Result<PathBuf, MigrationError> {
    let ready = snap.path.join(READY);
    if !exists(&wal.kept)? {
        return Err(MigrationError::Interrupted(snap.path.clone()));
    }
    move_files(&snap.path, &snap.kept, is_etcd_file)?;
    move_files(&wal.import, &wal.path, |_| true)?;
    move_files(&ready, &snap.path, |_| true)?;
    remove(&wal.path.join(GUARD), |path| fs::remove_file(path))?;
    remove(&wal.import, |path| fs::remove_dir(path))?;
    remove(&ready, |path| fs::remove_dir(path))?;
    // Tries to move etcd's kept files from inside `dir` to next to it. Returns where they end up.
    let move_beside = |dir: &Directory| {
        let target = beside(&dir.path, ".etcd");
        if fs::rename(&dir.kept, &target).is_ok() { target } else { dir.kept.clone() }
    };
    // If the WAL directory is the data directory, the backup `wal.etcd` stays in it. Moving the
    // backup up one level would put it outside the member's data directory.
    let is_wal_in_data_root = snap.path.starts_with(&wal.path);
    if !is_wal_in_data_root {
        move_beside(wal);
    }
    Ok(move_beside(snap))
}

/// Completes an interrupted migration that castd 0.1 began. That version renamed whole directories
/// instead of moving files, first `wal` and then `snap`.
fn finish_renaming_directories(snap_dir: &Path, wal_dir: &Path) -> Result<(), MigrationError> {
    let has_begun =
        exists(&beside(wal_dir, ".etcd"))? && has_checkpoint(&beside(snap_dir, ".import"))?;
    if !has_begun || has_checkpoint(snap_dir)? {
        return Ok(());
    }
    for dir in [wal_dir, snap_dir] {
        let castd_dir = beside(dir, ".import");
        let etcd_backup = beside(dir, ".etcd");
        if !exists(&castd_dir)? {
            continue;
        }
        if !exists(&etcd_backup)? {
            rename(dir, &etcd_backup)?;
        }
        rename(&castd_dir, dir)?;
    }
    Ok(())
}

/// Locks etcd's database, so that etcd cannot start. A shared lock is used, because the file is
/// opened read-only, and NFS grants an exclusive lock only on a file that is open for writing.
fn lock_database(snap_dir: &Path) -> Result<File, MigrationError> {
    let path = snap_dir.join("db");
    let file = File::open(&path).map_err(failed("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(MigrationError::InUse(path)),
        Err(error) => Err(failed("lock", &path)(error.into()).into()),
    }
}

#[cfg(test)]
#[test]
fn undo_restores_wal_files_only_without_gap() {
    // WAL file 0 was moved aside. It is put back if file 1 remains, but not if only file 2 remains.
    for (remaining_sequence, expected_files) in [(1, 2), (2, 1)] {
        let dir = tempfile::tempdir().unwrap();
        let [snap, wal] =
            ["snap", "wal"].map(|it| Directory::new(&dir.path().join(it), it).unwrap());
        fs::create_dir_all(&snap.import).unwrap();
        fs::create_dir_all(&wal.kept).unwrap();
        for (dir, sequence) in [(&wal.kept, 0), (&wal.path, remaining_sequence)] {
            File::create(dir.join(format!("{sequence:016x}-0.wal"))).unwrap();
        }
        undo(&snap, &wal).unwrap();
        assert_eq!(list(&wal.path, |name| name.ends_with(".wal")).unwrap().len(), expected_files);
    }
}
