//! The `backup` command, as in etcd 3.4 and 3.5. It copies a data directory, even while the member
//! is running.
//!
//! A checkpoint's files never change, and the WAL is only appended to. So a copy of the files that
//! exist at one moment looks like the data directory after a crash, from which a member can
//! recover. However, the copy is inconsistent if the member finishes a checkpoint or recycles a WAL
//! segment during the copying. The command detects that by opening the copy, and then copies again.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use castd_actors::actor_system::data_dir::repeat_while_changing;
use castd_common::cli::Backup;
use castd_common::cli::{Failure, Progress, non_empty};
use castd_common::os::{raise_open_files_limit, sync_parent};
use castd_storage::damage::WAYS_OUT;
use castd_storage::disk::{private_dir, private_file};

use super::stopped_member::StoppedMember;
use crate::data_dir::files::{FileError, existing, failed};

/// A checkpoint's temporary files, and `lost+found`, which only root can read.
const NOT_COPIED: [&str; 3] = ["stage", "manifest.tmp", "lost+found"];

/// Copies the member's files. The copy gets its final name only when it is complete.
pub(in crate::tools) fn backup(options: &Backup) -> Result<(), Failure> {
    let source = StoppedMember::new(&options.data_dir, options.wal_dir.as_ref());
    source.check()?;
    let member_dir = options.backup_dir.join("member");
    let wal_dir = non_empty(options.backup_wal_dir.as_ref());
    let partial = options.backup_dir.join("member.partial");
    let new_dirs = [&member_dir, &partial].into_iter().chain(wal_dir);
    if let Some(dir) = existing(new_dirs)?.first() {
        return Err(Failure::new(1, format!("{} exists", dir.display())));
    }
    copy_consistently(&source, &partial, wal_dir).map_err(|error| {
        let from = options.data_dir.display();
        let to = options.backup_dir.display();
        Failure::new(1, format!("cannot copy {from} to {to}: {error}"))
    })?;
    fs::rename(partial.join("member"), &member_dir)?;
    fs::remove_dir(&partial)?;
    Ok(sync_parent(&member_dir)?)
}

/// Copies the member's files to a new data directory, and checks the copy by opening it. Retries if
/// the copy fails or is inconsistent. If all attempts fail, removes the incomplete copy.
fn copy_consistently(
    source: &StoppedMember,
    data_dir: &Path,
    wal_dir: Option<&PathBuf>,
) -> Result<(), String> {
    // All source files are held open at the same time.
    raise_open_files_limit();
    let _progress = Progress::spinner("copying");
    let target = StoppedMember::new(data_dir, wal_dir);
    repeat_while_changing(|| {
        let Err(error) = copy_member(source, &target) else { return Ok(()) };
        // Errors are ignored, because the failed attempt may not have created these directories.
        let _ = fs::remove_dir_all(&target.wal_dir);
        let _ = fs::remove_dir_all(data_dir);
        Err(error.text)
    })
}

/// Makes one attempt to copy the checkpoint (the store's files) and the WAL. Then opens the copy
/// and reads all its values.
fn copy_member(source: &StoppedMember, target: &StoppedMember) -> Result<(), Failure> {
    // Open the checkpoint's files before the WAL's files, so that the copied WAL reaches at least
    // the checkpoint's index.
    let checkpoint_files = open_files(&source.snap_dir, &target.snap_dir)?;
    let mut wal_files = open_files(&source.wal_dir, &target.wal_dir)?;
    wal_files.retain(|(_, path)| path.extension().is_some_and(|extension| extension == "wal"));
    // Copy the WAL before the checkpoint, because the member overwrites a WAL segment when it
    // recycles the segment.
    for (mut file, path) in wal_files.into_iter().chain(checkpoint_files) {
        copy_file(&mut file, &path).map_err(failed("copy", &path))?;
    }
    // The damaged copy is removed, so the error names the original.
    check_copy(target).map_err(|mut error| {
        for (copy, original) in
            [(&target.snap_dir, &source.snap_dir), (&target.wal_dir, &source.wal_dir)]
        {
            let prefix = |dir: &Path| dir.join("").display().to_string();
            error.text = error.text.replace(&prefix(copy), &prefix(original));
        }
        error
    })
}

fn check_copy(copy: &StoppedMember) -> Result<(), Failure> {
    let (_lock, opened) = copy.open(Duration::ZERO)?;
    let view = opened.store.view(opened.applied, opened.applied_term, Arc::default());
    match view.find_damaged_values().files.first() {
        Some(file) => {
            Err(Failure::new(1, format!("a value in {} is damaged; {WAYS_OUT}", file.display())))
        }
        None => Ok(()),
    }
}

fn copy_file(file: &mut File, to: &Path) -> io::Result<()> {
    let mut copy = private_file().create_new(true).open(to)?;
    io::copy(file, &mut copy)?;
    copy.sync_all()?;
    sync_parent(to)
}

/// Opens all files under `from`, recursively, so that they stay readable even if the member deletes
/// them. Returns each open file with its destination path under `to`. Also creates the destination
/// directories.
fn open_files(from: &Path, to: &Path) -> Result<Vec<(File, PathBuf)>, FileError> {
    let created = private_dir().recursive(true).create(to);
    created.and_then(|()| sync_parent(to)).map_err(failed("create", to))?;
    let mut files = Vec::new();
    for entry in fs::read_dir(from).map_err(failed("list", from))? {
        let entry = entry.map_err(failed("list", from))?;
        if NOT_COPIED.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let path = entry.path();
        let copy = to.join(entry.file_name());
        if entry.file_type().map_err(failed("stat", &path))?.is_dir() {
            files.extend(open_files(&path, &copy)?);
        } else {
            files.push((File::open(&path).map_err(failed("open", &path))?, copy));
        }
    }
    Ok(files)
}
