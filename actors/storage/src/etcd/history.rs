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
    let (v2_store, mut log) = newest_snapshot(snap_dir, wal_dir, database_index)?;
    let snapshot = v2_store.snapshot;
    let commit = LogIndex::new(log.hard_state.commit).max(database_index);
    log.entries.retain(|entry| entry.index > snapshot.index.get());
    if log.entries.first().is_some_and(|entry| entry.term < snapshot.term.get()) {
        // These entries follow the snapshot but have an older term. So they were never committed,
        // and a snapshot from the leader has replaced them.
        log.entries.clear();
    }
    let expected_first = snapshot.index + 1;
    let first = log.entries.first().map_or(expected_first, |entry| LogIndex::new(entry.index));
    let last = log.entries.last().map_or(snapshot.index, |entry| LogIndex::new(entry.index));
    let has_gap = first != expected_first;
    for &later in log.snapshots.iter().rev() {
        let is_newer_and_committed = (expected_first..=commit).contains(&later.index);
        if !is_newer_and_committed {
            continue;
        }
        // The `.snap` file of this newer snapshot is not usable. The log can replace that file only
        // if it has an entry with the snapshot's index and term. Raft's log matching property then
        // guarantees that the earlier entries are correct too.
        if has_gap || log.term(later.index) != Some(later.term) {
            let path = snapshot_path(snap_dir, later);
            let reason = "it is missing or damaged, and the log cannot replace it";
            return Err(EtcdError::invalid(&path, reason));
        }
    }
    if has_gap || last < commit {
        let reason = format!(
            "the log should have the entries from {} to {commit}, but has {first} to {last}",
            snapshot.index + 1
        );
        return Err(EtcdError::invalid(wal_dir, reason));
    }
    Ok((v2_store, log))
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
    // The error from the newest damaged `.snap` file. That damage forces a fallback to an older
    // snapshot, whose log may be gone. So if reading the log fails, the damage is reported instead.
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
