//! Defragments and exports the data of a stopped member.

use std::path::Path;
use std::sync::Arc;

use castd_storage::block_file::{BlockError, ValueCache};
use castd_storage::checkpoint::{Reclaim, StoreError};
use castd_storage::cluster::ClusterState;
use castd_storage::disk::RealDisk;
use castd_storage::mvcc::{Origin, Store, StoreMeta};
use castd_storage::snapshot::Export;
use castd_storage::wal::{Identity, WalOptions};
use castd_storage::{ClusterId, EntryId, LogIndex, MemberId, Term};
use raft::eraftpb::{Entry, EntryType, HardState};
use raft::{GetEntriesContext, Storage};

use super::create::write_checkpoint;
use super::directories::{OpenError, RealDataDir};
use super::open::{InitialState, Opened, open};
use crate::apply_loop::ApplyCore;
use crate::messages::apply_loop::{Committed, CommittedEntry};

/// Number of entries that are applied in one batch.
const BATCH_ENTRIES: usize = 1000;

/// Maximum size of the rewritten values that a defragmentation keeps in memory. Above this size, it
/// writes a checkpoint, which saves the values to disk.
const UNSAVED_BYTES_MAX: u64 = 32 << 20;

/// Number of records that one call of `Store::scrub` processes. Scrubbing frees the records of
/// compacted revisions.
const RECORDS_PER_SCRUB_STEP: usize = 100_000;

/// Why log entries cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// An entry cannot be read or decoded.
    #[error("{0}")]
    Invalid(String),
    /// An entry needs a damaged value, or its records cannot be written.
    #[error(transparent)]
    Block(#[from] BlockError),
}

/// Opens the data of a stopped member. `wal_dir` must have a log.
///
/// # Errors
/// As [`open`].
pub fn open_stopped(disk: &RealDisk, snap_dir: &Path, wal_dir: &Path) -> Result<Opened, OpenError> {
    // The identity and the initial state are placeholders. `open` uses them only to create new
    // data.
    let identity = Identity { cluster_id: ClusterId::default(), member_id: MemberId::NONE };
    let initial_state = InitialState::Bootstrap(ClusterState::default());
    let force_new = false;
    let dir = RealDataDir {
        disk: disk.clone(),
        wal: WalOptions::new(wal_dir),
        snap: snap_dir.to_owned(),
        values: tool_cache(),
    };
    open(&dir, identity, &initial_state, force_new)
}

/// The value cache of a tool.
pub(super) fn tool_cache() -> Arc<ValueCache> {
    // The cache has size 0, because a tool reads each stored value only once.
    Arc::new(ValueCache::without_metrics(0))
}

/// Applies `entries` to the cluster's state and the store, as ApplyLoop and Mvcc do in a running
/// member.
pub(super) fn apply_entries(
    core: &mut ApplyCore,
    store: &mut Store,
    entries: &[Entry],
) -> Result<(), ReplayError> {
    for chunk in entries.chunks(BATCH_ENTRIES) {
        let entries =
            chunk.iter().cloned().map(|entry| CommittedEntry { entry, reply: None }).collect();
        // `plan` applies the changes to the cluster's state, and returns the operations for the
        // store.
        let Some(plan) = core.plan(vec![Committed { entries }]).map_err(ReplayError::Invalid)?
        else {
            continue;
        };
        for operation in plan.batch.operations {
            // Ignore the result: no client waits for it, and a refused operation has no effect.
            let _ = store.apply(operation.kind, &operation.access, None, &mut Vec::new())?;
        }
        store.finish_batch();
    }
    Ok(())
}

impl Opened {
    /// Applies all committed entries, frees the compacted revisions, and writes the result as a new
    /// checkpoint.
    ///
    /// # Errors
    /// When a value is damaged, or the checkpoint cannot be written.
    pub fn defragment(&mut self) -> Result<(), StoreError> {
        self.apply_committed().map_err(|error| match error {
            ReplayError::Invalid(reason) => StoreError::Caller(reason),
            ReplayError::Block(error) => error.into(),
        })?;
        // Turn off the store's check for free disk space, which needs the block files. That check
        // stops the rewriting before the disk is full. Here the member is stopped, so a full disk
        // only makes this command fail.
        self.store.set_block_files(None);
        // The last compaction may not have marked all its obsolete records as dead yet. Finish that
        // first.
        while self.store.is_marking() {
            self.store.scrub(RECORDS_PER_SCRUB_STEP).map_err(BlockError::from)?;
        }
        let meta = self.meta();
        let applied = EntryId { index: self.applied, term: self.applied_term };
        self.store.defragment();
        // Rewrite the store in steps. Write a checkpoint whenever too many rewritten values are in
        // memory, and once more at the end.
        loop {
            let is_done = self.store.scrub(RECORDS_PER_SCRUB_STEP).map_err(BlockError::from)?.done;
            // The last checkpoint has no limit on the bytes that it copies to free disk space.
            let reclaim = if is_done { Reclaim::All } else { Reclaim::Paced };
            if is_done || self.store.unsaved_bytes() > UNSAVED_BYTES_MAX {
                write_checkpoint(
                    self.checkpoints.as_mut(),
                    &mut self.store,
                    &meta,
                    applied,
                    reclaim,
                )?;
            }
            if is_done {
                return Ok(());
            }
        }
    }

    /// Applies the committed entries. Returns the resulting state, raft's hard state, and the
    /// remaining entries, which are not known to be committed.
    ///
    /// # Errors
    /// When the log or a value that it needs cannot be read.
    pub fn into_export(mut self) -> Result<(Export, HardState, Vec<Entry>), ReplayError> {
        let (mut hard_state, mut pending) = self.apply_committed()?;
        let is_only_voter = self.cluster.conf_state().voters == [self.identity.member_id.get()];
        let is_membership_change = |entry: &Entry| entry.entry_type() != EntryType::EntryNormal;
        // If this member is the only voter, every entry in its log is committed, even beyond the
        // commit index on disk. That holds only if no pending entry changes the membership.
        if is_only_voter && !pending.iter().any(is_membership_change) {
            if let Some(last) = pending.last() {
                hard_state.commit = last.index;
            }
            self.apply(&std::mem::take(&mut pending))?;
        }
        let meta = self.meta();
        let view = self.store.view(self.applied, self.applied_term, Arc::new(self.cluster));
        Ok((Export::new(meta, Arc::new(view)), hard_state, pending))
    }

    /// Applies the committed entries. Returns raft's hard state, and the remaining entries, which
    /// are not known to be committed.
    fn apply_committed(&mut self) -> Result<(HardState, Vec<Entry>), ReplayError> {
        let state =
            self.log.initial_state().map_err(|error| ReplayError::Invalid(error.to_string()))?;
        let first = self.applied + 1;
        let last = self.log.last();
        let mut entries = if first > last {
            Vec::new()
        } else {
            let size_limit: Option<u64> = None;
            let can_async = false;
            let context = GetEntriesContext::empty(can_async);
            let read = self.log.entries(first.get(), last.get() + 1, size_limit, context);
            read.map_err(|error| ReplayError::Invalid(error.to_string()))?
        };
        let commit = state.hard_state.commit;
        let committed_count = entries.partition_point(|entry| entry.index <= commit);
        let pending = entries.split_off(committed_count);
        // Only the committed entries are left in `entries`.
        self.apply(&entries)?;
        Ok((state.hard_state, pending))
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), ReplayError> {
        self.store.set_block_files(self.checkpoints.block_files());
        let mut core = ApplyCore::new(std::mem::take(&mut self.cluster));
        apply_entries(&mut core, &mut self.store, entries)?;
        if let Some(last) = entries.last() {
            self.applied = LogIndex::new(last.index);
            self.applied_term = Term::new(last.term);
        }
        self.cluster = core.cluster().as_ref().clone();
        self.leases = self.store.lease_meta();
        Ok(())
    }

    /// The metadata that a checkpoint of the current state would have.
    fn meta(&self) -> StoreMeta {
        StoreMeta {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision: self.store.revision(),
            compact_revision: self.store.compact_revision(),
            leases: self.leases.clone(),
            cluster: self.cluster.clone(),
            origin: Origin::Log,
        }
    }
}
