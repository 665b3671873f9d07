//! Replaces castd's files in a data directory by files for etcd: the reverse of `migration`.
//!
//! The directories `wal` and `snap` stay where they are, and nothing outside them has to be
//! writable:
//!
//! 1. etcd's files are written into `wal.export` and `snap.export`.
//! 2. `snap.export` becomes `snap.exported`. This rename commits the export. After an interruption,
//!    the next export or start of castd rolls back an uncommitted export, and completes a committed
//!    export.
//! 3. castd's files move into `wal.keeping` and `snap.keeping`, together with the old etcd files
//!    that a migration has kept.
//! 4. etcd's files move to their places: the database first, the log last. Until then etcd cannot
//!    start.
//! 5. The kept directories are named `wal.castd` and `snap.castd`. They move next to `wal` and
//!    `snap`, where the file system allows it.

use std::fs;
use std::path::{Path, PathBuf};

use castd_common::os::sync_parent;

use super::exchange::{
    FileError, beside, create_file, existing, exists, failed, move_entry, move_files, remove,
    rename, resolve,
};

/// A placeholder in the WAL directory. It keeps etcd from starting as a new member while the
/// directory has no WAL.
const GUARD: &str = "castd-export.wal";

/// The subdirectory of `snap` that has etcd's files, once they are complete.
const READY: &str = "snap.exported";

/// Why the files cannot be exchanged.
#[derive(Debug, thiserror::Error)]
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

/// The directory `wal` or `snap`, and the directories for the exchange of its files.
struct Directory {
    path: PathBuf,
    name: &'static str,
    /// Whether the parent directory belongs to the member, too.
    may_use_parent: bool,
}

impl Directory {
    fn inside(&self, extension: &str) -> PathBuf {
        self.path.join(format!("{}{extension}", self.name))
    }

    /// The possible paths of a directory with kept files, in order of preference.
    fn places(&self, extension: &str) -> impl Iterator<Item = PathBuf> + use<> {
        let outer = self.may_use_parent.then(|| beside(&self.path, extension));
        outer.into_iter().chain([self.inside(extension)])
    }

    /// Step 3: moves castd's files out of the way.
    fn keep(&self, is_of_castd: fn(&str) -> bool) -> Result<(), FileError> {
        let keeping = self.inside(".keeping");
        move_files(&self.path, &keeping, is_of_castd)?;
        // The files that an earlier migration has kept would block the next migration.
        for migrated in existing(self.places(".etcd"))? {
            if let Err(error) = move_entry(&migrated, &keeping.join(format!("{}.etcd", self.name)))
            {
                tracing::warn!(%error, "move these files away before the next move to castd");
            }
        }
        Ok(())
    }

    /// Step 5: gives the directory with the kept files its final name. Files of earlier exports are
    /// not replaced.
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
        if !self.may_use_parent || fs::rename(&keeping, &kept).is_err() {
            kept = self.inside(&extension);
            move_entry(&keeping, &kept)?;
        }
        tracing::info!(path = %kept.display(), "kept files of castd");
        sync_parent(&kept).map_err(failed("sync", &kept))
    }
}

/// The exchange in the directories of a stopped member. The caller holds the lock of the data
/// directory.
pub(crate) struct InPlaceExport {
    snap: Directory,
    wal: Directory,
}

impl InPlaceExport {
    pub(crate) fn new(snap_dir: &Path, wal_dir: &Path) -> Result<Self, FileError> {
        let snap = resolve(snap_dir)?;
        let wal = resolve(wal_dir)?;
        // The WAL directory may be the data directory itself, whose parent is not the member's.
        let wal = Directory { may_use_parent: !snap.starts_with(&wal), path: wal, name: "wal" };
        Ok(Self { snap: Directory { path: snap, name: "snap", may_use_parent: true }, wal })
    }

    /// Checks that no export has stopped after step 2.
    pub(crate) fn check_complete(snap_dir: &Path) -> Result<(), ExportError> {
        if exists(&snap_dir.join(READY))? {
            Err(ExportError::Interrupted(snap_dir.to_path_buf()))
        } else {
            Ok(())
        }
    }

    /// Exchanges the files. `write` gets the directories for etcd's database and for its log.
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
        // Clean up even after an error, to free the space on a full disk.
        let recovered = self.recover();
        written?;
        Ok(recovered?)
    }

    /// Completes or undoes an export that has begun.
    pub(crate) fn recover(&self) -> Result<(), ExportError> {
        if exists(&self.snap.path.join(READY))? {
            self.finish()?;
        }
        for dir in [&self.snap, &self.wal] {
            remove(&dir.inside(".export"), |path| fs::remove_dir_all(path))?;
        }
        Ok(())
    }

    /// Steps 3 to 5.
    fn finish(&self) -> Result<(), ExportError> {
        let Self { snap, wal } = self;
        let ready = snap.path.join(READY);
        let log = wal.inside(".export");
        if !exists(&log)? {
            return Err(ExportError::Interrupted(snap.path.clone()));
        }
        if exists(&ready.join("db"))? {
            create_file(&wal.path.join(GUARD))?;
            wal.keep(|name| {
                name != GUARD && [".wal", ".spare", ".tmp"].iter().any(|end| name.ends_with(end))
            })?;
            snap.keep(is_checkpoint_file)?;
            // Replaces the empty database of an etcd that was started too early.
            rename(&ready.join("db"), &snap.path.join("db"))?;
        }
        move_files(&ready, &snap.path, |_| true)?;
        move_files(&log, &wal.path, |_| true)?;
        remove(&wal.path.join(GUARD), |path| fs::remove_file(path))?;
        wal.name_kept_files()?;
        snap.name_kept_files()?;
        Ok(remove(&ready, |path| fs::remove_dir(path))?)
    }
}

fn is_checkpoint_file(name: &str) -> bool {
    let starts = ["manifest", "vol-", "blocks-", "stage", "quarantine", "db.etcd"];
    starts.iter().any(|start| name.starts_with(start))
}
