//! Finds the `.snap` file and the log entries that belong to etcd's database, and checks them
//! against each other.
//!
//! The membership is computed from the `.snap` file and the entries after it. An outdated `.snap`
//! file, or a gap in the log, would give an outdated membership. The member might then form a
//! quorum without the rest of the cluster.

use std::path::Path;

use super::error::EtcdError;
use super::legacy::{V2Store, snapshot_files, snapshot_path};
use super::wal::{EtcdLog, read_log};
use crate::{EntryId, LogIndex};

/// Returns the v2 store from the newest usable `.snap` file, and a log with exactly the entries
/// after that snapshot. `database_index` is the index of the last entry that etcd applied to its
/// database.
///
/// # Errors
/// When entries are missing between the snapshot and the log, or when the log ends before the
/// commit index or before `database_index`.
pub(super) fn read(
    snap_dir: &Path,
    wal_dir: &Path,
    database_index: LogIndex,
) -> Result<(V2Store, EtcdLog), EtcdError> {
    let (base, mut log) = newest_snapshot(snap_dir, wal_dir, database_index)?;
    let EntryId { index, term } = base.snapshot;
    let commit = LogIndex::new(log.hard_state.commit).max(database_index);
    log.entries.retain(|entry| entry.index > index.get());
    if log.entries.first().is_some_and(|entry| entry.term < term.get()) {
        // These entries follow the snapshot but have an older term. So they were never committed,
        // and a snapshot from the leader has replaced them.
        log.entries.clear();
    }
    let first = log.entries.first().map_or(index + 1, |entry| LogIndex::new(entry.index));
    let last = log.entries.last().map_or(index, |entry| LogIndex::new(entry.index));
    let has_gap = first != index + 1;
    for &later in log.snapshots.iter().rev() {
        if !(index + 1..=commit).contains(&later.index) {
            continue;
        }
        // The log records a newer committed snapshot, whose `.snap` file is not usable. The entries
        // can stand in for that file only if they include one with the snapshot's index and term.
        // By Raft's log matching property, the entries before it are then right too.
        if has_gap || log.term(later.index) != Some(later.term) {
            let path = snapshot_path(snap_dir, later);
            let reason = "it is missing or damaged, and the log cannot replace it";
            return Err(EtcdError::invalid(&path, reason));
        }
    }
    if has_gap || last < commit {
        let reason = format!(
            "the log should have the entries from {} to {commit}, but has {first} to {last}",
            index + 1
        );
        return Err(EtcdError::invalid(wal_dir, reason));
    }
    Ok((base, log))
}

/// Finds the newest `.snap` file whose snapshot is committed and appears in the log. Returns its v2
/// store and the log. If there is no such file, returns the initial store and the whole log.
///
/// etcd first writes a `.snap` file under its final name, and then records the snapshot in the log.
/// So a crash can leave a file that is incomplete or that etcd never used.
fn newest_snapshot(
    snap_dir: &Path,
    wal_dir: &Path,
    database_index: LogIndex,
) -> Result<(V2Store, EtcdLog), EtcdError> {
    // The error of the newest damaged `.snap` file. If the log for an older snapshot is missing,
    // this error is reported instead, because it is the cause.
    let mut damage = None;
    for path in snapshot_files(snap_dir)? {
        let store = match V2Store::read_file(&path) {
            Ok(store) => store,
            Err(error) => {
                tracing::warn!(%error, "found a damaged snapshot file");
                damage.get_or_insert(error);
                continue;
            }
        };
        let EntryId { index, term } = store.snapshot;
        let log = read_log(wal_dir, index).map_err(|error| damage.take().unwrap_or(error))?;
        let is_in_log = log.snapshots.contains(&store.snapshot) || log.term(index) == Some(term);
        if !is_in_log {
            continue;
        }
        let is_committed = index <= LogIndex::new(log.hard_state.commit).max(database_index);
        if is_committed {
            return Ok((store, log));
        }
    }
    let log = read_log(wal_dir, LogIndex::ZERO).map_err(|error| damage.unwrap_or(error))?;
    Ok((V2Store::initial(), log))
}
