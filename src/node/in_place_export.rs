//! Replaces castd's files in a data directory by files for etcd: the reverse of `migration`.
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

use super::exchange::{
    FileError, beside, create_file, existing, exists, failed, move_entry, move_files, remove,
    rename, resolve,
};

/// The name of a placeholder file in the WAL directory. While the directory has no real WAL, this
/// file keeps etcd from starting as a new member.
const GUARD: &str = "castd-export.wal";

/// The subdirectory of `snap` that holds the exported etcd files once they are completely written.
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

/// One of the directories `wal` and `snap`. Provides the paths of the working directories through
/// which its files are exchanged.
struct Directory {
    path: PathBuf,
    name: &'static str,
    /// Whether the parent directory also belongs to the member, so that kept files may be placed
    /// there.
    may_use_parent: bool,
}

impl Directory {
    /// The path of a working directory inside this directory: `.export` gives `wal/wal.export`.
    fn inside(&self, extension: &str) -> PathBuf {
        self.path.join(format!("{}{extension}", self.name))
    }

    /// The possible paths of the directory that has `extension` and holds kept files: next to this
    /// directory (preferred), or inside it.
    fn places(&self, extension: &str) -> impl Iterator<Item = PathBuf> + use<> {
        let outer = self.may_use_parent.then(|| beside(&self.path, extension));
        outer.into_iter().chain([self.inside(extension)])
    }

    /// Step 3: moves castd's files out of the way.
    fn keep(&self, is_of_castd: fn(&str) -> bool) -> Result<(), FileError> {
        let keeping = self.inside(".keeping");
        move_files(&self.path, &keeping, is_of_castd)?;
        // Also move the etcd files that an earlier migration has kept, because they would block the
        // next migration.
        for migrated in existing(self.places(".etcd"))? {
            if let Err(error) = move_entry(&migrated, &keeping.join(format!("{}.etcd", self.name)))
            {
                tracing::warn!(%error, "move these files away before the next move to castd");
            }
        }
        Ok(())
    }

    /// Step 5: renames the directory with the kept files to `<name>.castd`. If an earlier export
    /// has taken that name, appends a number.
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

/// Exchanges the files in the directories of a stopped member. The caller must hold the lock of the
/// data directory.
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
        let wal = Directory { may_use_parent: !snap.starts_with(&wal), path: wal, name: "wal" };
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
        let log = wal.inside(".export");
        if !exists(&log)? {
            return Err(ExportError::Interrupted(snap.path.clone()));
        }
        // If the database has left `ready`, an interrupted run has already moved castd's files
        // aside.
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
