//! The `backup` command, as in etcd 3.4 and 3.5. It copies a data directory, even while the member
//! is running.
//!
//! A checkpoint's files never change, and the WAL is only appended to. So a copy of the files that
//! exist at one moment looks like the data directory after a crash, from which a member can
//! recover. However, the copy is inconsistent if the member finishes a checkpoint or recycles a WAL
//! segment during the copying. The command detects that by opening the copy, and then copies again.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use castd_common::cli::Backup;
use castd_common::cli::{Failure, Progress, non_empty};
use castd_common::os::sync_parent;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::stopped_member::StoppedMember;
use crate::node::existing;

const ATTEMPTS_MAX: u32 = 10;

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
        Failure::new(1, format!("cannot copy {from} to {to}: {}", error.text))
    })?;
    fs::rename(partial.join("member"), &member_dir)?;
    fs::remove_dir(&partial)?;
    Ok(sync_parent(&member_dir)?)
}

/// Copies the member's files to a new data directory, and checks the copy by opening it. Retries if
/// the copy fails or is inconsistent. If all attempts fail, removes the incomplete copy.
pub(super) fn copy_consistently(
    source: &StoppedMember,
    data_dir: &Path,
    wal_dir: Option<&PathBuf>,
) -> Result<StoppedMember, Failure> {
    // Raise the limit of open files, because all source files are held open at the same time. An
    // error is ignored here: if the limit is too low, opening a file fails later.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });

    let _progress = Progress::spinner("copying");
    let target = StoppedMember::new(data_dir, wal_dir);
    let mut attempts = 0;
    while let Err(error) = copy_member(source, &target) {
        // Errors are ignored, because the failed attempt may not have created these directories.
        let _ = fs::remove_dir_all(&target.wal_dir);
        let _ = fs::remove_dir_all(data_dir);
        attempts += 1;
        if attempts == ATTEMPTS_MAX {
            return Err(error);
        }
    }
    Ok(target)
}

/// Makes one attempt to copy the checkpoint (the store's files) and the WAL. Then opens the copy to
/// check that it is consistent.
fn copy_member(source: &StoppedMember, target: &StoppedMember) -> Result<(), Failure> {
    // Open the checkpoint's files before the WAL's files, so that the copied WAL reaches at least
    // the checkpoint's index.
    let checkpoint_files = open_files(&source.snap_dir, &target.snap_dir)?;
    let mut wal_files = open_files(&source.wal_dir, &target.wal_dir)?;
    wal_files.retain(|(_, path)| path.extension().is_some_and(|extension| extension == "wal"));
    // Copy the WAL before the checkpoint, because the member overwrites a WAL segment when it
    // recycles the segment.
    for (mut file, path) in wal_files.into_iter().chain(checkpoint_files) {
        let mut copy = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        io::copy(&mut file, &mut copy)?;
        copy.sync_all()?;
        sync_parent(&path)?;
    }
    target.open(Duration::ZERO).map(drop)
}

/// Opens all files under `from`, recursively, so that they stay readable even if the member deletes
/// them. Returns each open file with its destination path under `to`. Also creates the destination
/// directories.
fn open_files(from: &Path, to: &Path) -> io::Result<Vec<(File, PathBuf)>> {
    DirBuilder::new().recursive(true).mode(0o700).create(to)?;
    sync_parent(to)?;
    let mut files = Vec::new();
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            files.extend(open_files(&entry.path(), &copy)?);
        } else {
            files.push((File::open(entry.path())?, copy));
        }
    }
    Ok(files)
}
