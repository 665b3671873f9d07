//! Converts castd's files in a data directory into etcd's files. This is the reverse of
//! `migration`.
//!
//! The directories `wal` and `snap` stay where they are, and nothing outside them has to be
//! writable. The export takes these steps:
//!
//! 1. etcd's files are written into `wal.export` and `snap.export`.
//! 2. `snap.export` becomes `snap.exported`. This rename commits the export. After an interruption,
//!    the next export or start of castd rolls back an uncommitted export, and completes a committed
//!    export.
//! 3. castd's files move into `wal.keeping` and `snap.keeping`. So do any old etcd files that an
//!    earlier migration has kept.
//! 4. The new etcd files move into `snap` and `wal`: the database first, the WAL last. etcd cannot
//!    start before this step is complete.
//! 5. `wal.keeping` and `snap.keeping` are renamed to `wal.castd` and `snap.castd`. They move next
//!    to `wal` and `snap` if the file system allows it.

use std::fs;
use std::path::{Path, PathBuf};

use castd_common::os::sync_parent;

use crate::data_dir::files::{
    FileError, beside, create_file, existing, exists, failed, move_entry, move_files, remove,
    rename, resolve,
};

/// The name of a placeholder file in the WAL directory. While the directory has no real WAL, this
/// file keeps etcd from starting as a new member.
const GUARD: &str = "castd-export.wal";

/// The subdirectory of `snap` that holds the exported etcd files once they are completely written.
const READY: &str = "snap.exported";

/// Why castd's files cannot be replaced with etcd's files.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The export was interrupted, and this command cannot complete it.
    #[error(
        "the export in {0} was interrupted: run 'castutl export --in-place' again, with the member's \
         --data-dir and --wal-dir"
    )]
    Interrupted(PathBuf),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
}

/// The member's `wal` or `snap` directory. Provides the paths of the temporary subdirectories that
/// an export uses.
struct Directory {
    path: PathBuf,
    name: &'static str,
    /// Whether the parent directory also belongs to the member. Only then may castd's old files be
    /// moved there.
    may_use_parent: bool,
}

impl Directory {
    /// The path of the subdirectory `<name><extension>`. For example, `.export` gives
    /// `wal/wal.export`.
    fn inside(&self, extension: &str) -> PathBuf {
        self.path.join(format!("{}{extension}", self.name))
    }

    /// The paths at which a backup directory `<name><extension>`, such as `wal.etcd`, may be: first
    /// next to this directory, if that is allowed, and then inside it.
    fn places(&self, extension: &str) -> impl Iterator<Item = PathBuf> + use<> {
        let sibling = self.may_use_parent.then(|| beside(&self.path, extension));
        sibling.into_iter().chain([self.inside(extension)])
    }

    /// Step 3 of the export: moves castd's files into the subdirectory `<name>.keeping`.
    fn keep(&self, is_castd_file: fn(&str) -> bool) -> Result<(), FileError> {
        let keeping = self.inside(".keeping");
        move_files(&self.path, &keeping, is_castd_file)?;
        // Also move the etcd files that an earlier migration has kept, because they would block the
        // next migration.
        for old_etcd_dir in existing(self.places(".etcd"))? {
            let target = keeping.join(format!("{}.etcd", self.name));
            if let Err(error) = move_entry(&old_etcd_dir, &target) {
                tracing::warn!(%error, "move these files away before the next move to castd");
            }
        }
        Ok(())
    }

    /// Step 5 of the export: renames `<name>.keeping`, which holds castd's old files, to
    /// `<name>.castd`. If an earlier export has taken that name, appends a number.
    fn name_kept_files(&self) -> Result<(), FileError> {
        let keeping = self.inside(".keeping");
        if !exists(&keeping)? {
            return Ok(());
        }
        let mut extension = ".castd".to_owned();
        let mut number = 1;
        while !existing(self.places(&extension))?.is_empty() {
            number += 1;
            extension = format!(".castd.{number}");
        }
        let mut kept = beside(&self.path, &extension);
        let is_moved_to_parent = self.may_use_parent && fs::rename(&keeping, &kept).is_ok();
        if !is_moved_to_parent {
            kept = self.inside(&extension);
            move_entry(&keeping, &kept)?;
        }
        tracing::info!(path = %kept.display(), "kept files of castd");
        sync_parent(&kept).map_err(failed("sync", &kept))
    }
}

/// Replaces castd's files with etcd's files in the `snap` and `wal` directories of a stopped
/// member. The caller must hold the lock of the data directory.
pub(crate) struct InPlaceExport {
    snap: Directory,
    wal: Directory,
}

impl InPlaceExport {
    pub(crate) fn new(snap_dir: &Path, wal_dir: &Path) -> Result<Self, FileError> {
        let snap = resolve(snap_dir)?;
        let wal = resolve(wal_dir)?;
        // The WAL directory may be the data directory itself. Its parent then does not belong to
        // the member.
        let wal_contains_snap = snap.starts_with(&wal);
        let wal = Directory { may_use_parent: !wal_contains_snap, path: wal, name: "wal" };
        Ok(Self { snap: Directory { path: snap, name: "snap", may_use_parent: true }, wal })
    }

    /// Fails if an export was committed, but was interrupted before all files were in place.
    pub(crate) fn check_complete(snap_dir: &Path) -> Result<(), ExportError> {
        if exists(&snap_dir.join(READY))? {
            Err(ExportError::Interrupted(snap_dir.to_path_buf()))
        } else {
            Ok(())
        }
    }

    /// Runs the export. `write` must write etcd's database into the first directory that it is
    /// given, and etcd's WAL into the second.
    pub(crate) fn run<E: From<ExportError>>(
        &self,
        write: impl FnOnce((&Path, &Path)) -> Result<(), E>,
    ) -> Result<(), E> {
        self.recover()?;
        let snap = self.snap.inside(".export");
        let wal = self.wal.inside(".export");
        let mut written = write((&snap, &wal));
        if written.is_ok() {
            let committed = rename(&snap, &self.snap.path.join(READY));
            written = committed.map_err(|error| E::from(ExportError::File(error)));
        }
        // `recover` completes a committed export. After an error it removes the partial files
        // instead, which frees their space if the disk is full.
        let recovered = self.recover();
        written?;
        Ok(recovered?)
    }

    /// Completes a committed export, or removes the files of an uncommitted export.
    pub(crate) fn recover(&self) -> Result<(), ExportError> {
        if exists(&self.snap.path.join(READY))? {
            self.finish()?;
        }
        for dir in [&self.snap, &self.wal] {
            remove(&dir.inside(".export"), |path| fs::remove_dir_all(path))?;
        }
        Ok(())
    }

    /// Completes a committed export (steps 3 to 5): moves castd's files aside, and etcd's files
    /// into place. Can be repeated after an interruption.
    fn finish(&self) -> Result<(), ExportError> {
        let Self { snap, wal } = self;
        let ready = snap.path.join(READY);
        let exported_wal = wal.inside(".export");
        if !exists(&exported_wal)? {
            return Err(ExportError::Interrupted(snap.path.clone()));
        }
        // The database is moved only after castd's files. So if the database is no longer in
        // `ready`, an interrupted run has already moved castd's files aside.
        if exists(&ready.join("db"))? {
            create_file(&wal.path.join(GUARD))?;
            wal.keep(is_wal_file)?;
            snap.keep(is_checkpoint_file)?;
            // If etcd was started during an interrupted export, it has left an empty database. This
            // rename overwrites it.
            rename(&ready.join("db"), &snap.path.join("db"))?;
        }
        move_files(&ready, &snap.path, |_| true)?;
        move_files(&exported_wal, &wal.path, |_| true)?;
        remove(&wal.path.join(GUARD), |path| fs::remove_file(path))?;
        wal.name_kept_files()?;
        snap.name_kept_files()?;
        Ok(remove(&ready, |path| fs::remove_dir(path))?)
    }
}

/// Whether `name` is one of castd's files in the `wal` directory.
fn is_wal_file(name: &str) -> bool {
    name != GUARD && [".wal", ".spare", ".tmp"].iter().any(|suffix| name.ends_with(suffix))
}

/// Whether `name` is one of the files that castd keeps in the `snap` directory.
fn is_checkpoint_file(name: &str) -> bool {
    let prefixes = ["manifest", "vol-", "blocks-", "stage", "quarantine", "db.etcd"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}
