//! Finds the `.snap` file and the log entries that belong to etcd's database, and checks them
//! against each other.
//!
//! The membership comes from the `.snap` file and the entries after it. An older file or a log with
//! a gap would give an outdated membership, in which the member could form a quorum of its own.

use std::path::Path;

use super::error::EtcdError;
use super::legacy::{V2Store, snapshot_files, snapshot_path};
use super::wal::{EtcdLog, read_log};
use crate::{EntryId, LogIndex};

/// Returns the store in the newest usable `.snap` file, and a log with exactly the entries after
/// that snapshot.
///
/// # Errors
/// When the snapshot and the entries have a gap, or do not reach the commit index and the
/// database's index.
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
        // These entries were never committed, and the leader's snapshot has replaced them.
        log.entries.clear();
    }
    let first = log.entries.first().map_or(index + 1, |entry| LogIndex::new(entry.index));
    let last = log.entries.last().map_or(index, |entry| LogIndex::new(entry.index));
    let has_gap = first != index + 1;
    for &later in log.snapshots.iter().rev() {
        if !(index + 1..=commit).contains(&later.index) {
            continue;
        }
        // The log can replace the file of a later snapshot if it has an entry with the snapshot's
        // index and term. That entry proves that the entries before it are right.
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

/// Finds the newest `.snap` file that the log confirms. etcd writes a `.snap` file in place, and
/// then records the snapshot in the log. So a crash can leave a file that is damaged or was never
/// used.
fn newest_snapshot(
    snap_dir: &Path,
    wal_dir: &Path,
    database_index: LogIndex,
) -> Result<(V2Store, EtcdLog), EtcdError> {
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
        if is_in_log && index <= LogIndex::new(log.hard_state.commit).max(database_index) {
            return Ok((store, log));
        }
    }
    let log = read_log(wal_dir, LogIndex::ZERO).map_err(|error| damage.unwrap_or(error))?;
    Ok((V2Store::initial(), log))
}
