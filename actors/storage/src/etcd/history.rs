//! Finds the `.snap` file and the log that lead to a database, and checks them against each other.
//!
//! The members come from that file and the entries after it. An older file or a log with a gap would
//! give the members of the past, and the member could then form a quorum of its own.

use std::path::Path;

use super::error::EtcdError;
use super::legacy::{V2Store, snapshot_files, snapshot_path};
use super::wal::{EtcdLog, read_log};

/// The newest usable `.snap` file, and a log with all entries after it and none before.
///
/// # Errors
/// When they do not reach the commit index and the database's index without a gap.
pub(super) fn read(
    snap_dir: &Path,
    wal_dir: &Path,
    database_index: u64,
) -> Result<(V2Store, EtcdLog), EtcdError> {
    let (base, mut log) = newest_snapshot(snap_dir, wal_dir, database_index)?;
    let (index, term) = base.snapshot;
    let commit = log.hard_state.commit.max(database_index);
    log.entries.retain(|entry| entry.index > index);
    if log.entries.first().is_some_and(|entry| entry.term < term) {
        // These entries were never committed, and the leader's snapshot has replaced them.
        log.entries.clear();
    }
    let first = log.entries.first().map_or(index + 1, |entry| entry.index);
    let last = log.entries.last().map_or(index, |entry| entry.index);
    // An entry with the index and term of a snapshot proves that the entries before it are right.
    let mut skipped =
        log.snapshots.iter().rev().filter(|(at, _)| (index + 1..=commit).contains(at));
    if let Some(needed) =
        skipped.find(|(at, term)| first != index + 1 || log.term(*at) != Some(*term))
    {
        let reason = "it is missing or damaged, and the log cannot replace it";
        return Err(EtcdError::invalid(&snapshot_path(snap_dir, *needed), reason));
    }
    if first != index + 1 || last < commit {
        let reason = format!(
            "the log should have the entries from {} to {commit}, but has {first} to {last}",
            index + 1
        );
        return Err(EtcdError::invalid(wal_dir, reason));
    }
    Ok((base, log))
}

/// etcd writes a `.snap` file in place, and then notes it in the log. So a crash can leave a file that
/// is damaged or was never used.
fn newest_snapshot(
    snap_dir: &Path,
    wal_dir: &Path,
    database_index: u64,
) -> Result<(V2Store, EtcdLog), EtcdError> {
    let mut damage = None;
    let files = snapshot_files(snap_dir)?;
    for store in files.iter().map(|path| V2Store::read_file(path)) {
        let store = match store {
            Ok(store) => store,
            Err(error) => {
                tracing::warn!(%error, "found a damaged snapshot file");
                damage.get_or_insert(error);
                continue;
            }
        };
        let (index, term) = store.snapshot;
        let log = read_log(wal_dir, index).map_err(|error| damage.take().unwrap_or(error))?;
        let is_in_log = log.snapshots.contains(&store.snapshot) || log.term(index) == Some(term);
        if is_in_log && index <= log.hard_state.commit.max(database_index) {
            return Ok((store, log));
        }
    }
    Ok((V2Store::initial(), read_log(wal_dir, 0).map_err(|error| damage.unwrap_or(error))?))
}
