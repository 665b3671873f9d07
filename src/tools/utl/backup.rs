//! `backup` of etcd 3.4 and 3.5: copies a data directory, also while its member runs.
//!
//! A checkpoint's files never change, and the log only grows. So the files that exist at one moment
//! are what a crash at that moment would leave. A copy is inconsistent if the member finishes a
//! checkpoint or recycles a segment meanwhile. Opening the copy detects the inconsistency, and the
//! copy is then repeated.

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
    if let Some(dir) = existing([&member_dir, &partial].into_iter().chain(wal_dir))?.first() {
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

/// Copies the member's files to a new data directory, and retries until the copy can be opened.
/// Leaves nothing after a failure.
pub(super) fn copy_consistently(
    source: &StoppedMember,
    data_dir: &Path,
    wal_dir: Option<&PathBuf>,
) -> Result<StoppedMember, Failure> {
    // All files are open at once. If the limit stays too low, opening one of them fails.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });

    let _progress = Progress::spinner("copying");
    let target = StoppedMember::new(data_dir, wal_dir);
    let mut attempts = 0;
    while let Err(error) = copy_member(source, &target) {
        // Fails for a directory that was not created.
        let _ = fs::remove_dir_all(&target.wal_dir);
        let _ = fs::remove_dir_all(data_dir);
        attempts += 1;
        if attempts == ATTEMPTS_MAX {
            return Err(error);
        }
    }
    Ok(target)
}

fn copy_member(source: &StoppedMember, target: &StoppedMember) -> Result<(), Failure> {
    // The checkpoint is opened first, so that the log reaches at least the checkpoint's index.
    let checkpoint = open_files(&source.snap_dir, &target.snap_dir)?;
    let mut log = open_files(&source.wal_dir, &target.wal_dir)?;
    log.retain(|(_, path)| path.extension().is_some_and(|extension| extension == "wal"));
    // The log is copied first, as segments are overwritten when they are recycled.
    for (mut file, path) in log.into_iter().chain(checkpoint) {
        let mut copy = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        io::copy(&mut file, &mut copy)?;
        copy.sync_all()?;
        sync_parent(&path)?;
    }
    target.open(Duration::ZERO).map(drop)
}

/// Opens all files below `from`, which keeps them readable when the member removes them. Returns
/// each with its path below `to`, and creates the directories there.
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
