//! Creates a member's data: a checkpoint of the initial state, and a log that begins after the
//! checkpoint.

use std::path::Path;
use std::sync::Arc;

use castd_storage::block_file::ValueCache;
use castd_storage::checkpoint::{
    CheckpointJob, CheckpointStore, Reclaim, SledStore, SledStoreOptions, StoreError,
};
use castd_storage::disk::RealDisk;
use castd_storage::etcd::ImportedMember;
use castd_storage::mvcc::{Store, StoreMeta};
use castd_storage::wal::{Append, Identity, SnapshotMarker, Wal, WalOptions};
use castd_storage::{EntryId, LogIndex};
use raft::eraftpb::HardState;

use super::directories::{DataDir, Log, OpenError, RealDataDir};

/// Imported entries are buffered, and written to the WAL whenever the buffer exceeds this size.
const GROUP_BYTES: usize = 16 << 20;

/// Creates the checkpoint and the log of a member whose state was imported from etcd's files. The
/// WAL directory and `snap_dir` must be missing or empty. All files are durable on return.
///
/// # Errors
/// When a file cannot be written.
pub fn create(
    disk: &RealDisk,
    wal: WalOptions,
    snap_dir: &Path,
    member: ImportedMember,
) -> Result<(), OpenError> {
    // A value cache of size 0, which caches nothing.
    let values = Arc::new(ValueCache::without_metrics(0));
    let dir = RealDataDir {
        disk: disk.clone(),
        wal,
        snap: snap_dir.to_path_buf(),
        values: Arc::clone(&values),
    };
    let ImportedMember { mut store, meta, applied, hard_state, entries } = member;
    let mut checkpoints = SledStore::open(disk, snap_dir, SledStoreOptions::default(), values)?;
    write_checkpoint(&mut checkpoints, &mut store, &meta, applied, Reclaim::Paced)?;
    let EntryId { index, term } = applied;
    let marker = SnapshotMarker { index, term, ..SnapshotMarker::default() };
    let identity = Identity { cluster_id: meta.cluster_id, member_id: meta.member_id };
    let (mut wal, _) = create_log(&dir, &marker, identity)?;
    let hard_state_with_commit = |commit| {
        let updated = HardState { commit, ..hard_state };
        Append { hard_state: Some(updated), ..Append::default() }
    };
    // Write the hard state both before and after the entries, so that the log is valid at every
    // point. The term and the vote must precede the entries of that term. The final commit index
    // must follow the entries that it covers, so this first write has the checkpoint's index as its
    // commit index.
    wal.append(&hard_state_with_commit(index.get()))?;
    for entry in entries {
        wal.append(&Append { entries: vec![entry], ..Append::default() })?;
        if wal.staged_bytes() > GROUP_BYTES {
            wal.write()?;
        }
    }
    wal.append(&hard_state_with_commit(hard_state.commit))?;
    wal.write()?;
    wal.sync()?;
    Ok(())
}

/// Writes a checkpoint of `store`, which has applied the log up to the entry `applied`.
pub(super) fn write_checkpoint(
    checkpoints: &mut dyn CheckpointStore,
    store: &mut Store,
    meta: &StoreMeta,
    applied: EntryId,
    reclaim: Reclaim,
) -> Result<(), StoreError> {
    // A checkpoint saves only sealed blocks, which are no longer merged with other blocks.
    store.seal_blocks();
    let view = store.view(applied.index, applied.term, Arc::new(meta.cluster.clone()));
    let job = CheckpointJob {
        applied_index: applied.index,
        applied_term: applied.term,
        meta: meta.to_bytes(),
        reclaim,
        is_urgent: false,
        is_optional: false,
        view: Arc::new(view),
    };
    let written = checkpoints.write(&job)?;
    store.blocks_saved(&written.saved);
    Ok(())
}

/// Creates an empty log that begins after the index in `marker`. Returns the log on disk and its
/// content in memory.
pub(super) fn create_log(
    dir: &dyn DataDir,
    marker: &SnapshotMarker,
    identity: Identity,
) -> Result<(Wal, Log), OpenError> {
    let mut wal = dir.create_wal(identity)?;
    let mut log = Log::default();
    if marker.index > LogIndex::ZERO {
        log.hard_state = wal.restart_at_snapshot(marker)?;
    }
    Ok((wal, log))
}
