//! Moves the log of a restore to `--wal-dir`.
//!
//! A restore without `--wal-dir` writes its log into the data directory, and etcd can then start
//! with any empty WAL directory. Only a log that no member has used is moved: a used log may be an
//! outdated copy.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use castd_actors::Term;
use castd_actors::actor_system::open_stopped;
use castd_actors::etcd::read_term;
use castd_common::os::sync_parent;

use super::exchange::{FileError, exists, failed, list, move_entry, remove};
use super::migration::{has_etcd_data, migrate, recover};
use super::run::RunError;

/// The term of a restored log. An election raises it.
const RESTORED_TERM: Term = Term::new(1);

/// Moves an unused log from `member_dir` to `wal_dir`, if `wal_dir` has no log. Completes an
/// interrupted move.
pub(super) fn move_restored_log(member_dir: &Path, wal_dir: &Path) -> Result<(), RunError> {
    let snap_dir = member_dir.join("snap");
    let restored = member_dir.join("wal");
    let moving = member_dir.join("wal.moving");
    if !exists(&moving)? {
        if !exists(&restored)? || has_log(wal_dir)? || !has_log(&restored)? {
            return Ok(());
        }
        recover(&snap_dir, &restored)?;
        if has_etcd_data(&snap_dir)? {
            if !read_term(&snap_dir, &restored).is_ok_and(|term| term == RESTORED_TERM) {
                return Ok(());
            }
            migrate(&snap_dir, &restored)?;
        } else if term(&snap_dir, &restored) != Some(RESTORED_TERM) {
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

/// Whether the directory has a log of castd or etcd.
fn has_log(dir: &Path) -> Result<bool, FileError> {
    Ok(!list(dir, |name| name.ends_with(".wal"))?.is_empty())
}

fn term(snap_dir: &Path, wal_dir: &Path) -> Option<Term> {
    let opened = open_stopped(snap_dir, wal_dir).ok()?;
    let (_, hard_state, _) = opened.into_export().ok()?;
    Some(Term::new(hard_state.term))
}

/// Copies files durably. Each file gets its final name only when it is complete.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    sync_parent(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        if file.file_type()?.is_file() {
            let part = to.join("moving.part");
            let target = to.join(file.file_name());
            fs::copy(file.path(), &part)?;
            File::open(&part)?.sync_all()?;
            fs::rename(&part, &target)?;
            sync_parent(&target)?;
        }
    }
    Ok(())
}
