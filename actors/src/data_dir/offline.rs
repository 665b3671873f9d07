//! Defragments and exports the data of a stopped member.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;

use castd_storage::block_file::{CacheMetrics, ValueCache};
use raft::eraftpb::{Entry, EntryType, HardState};
use raft::{GetEntriesContext, Storage};

use super::create::write_checkpoint;
use super::directories::OpenError;
use super::open::{InitialState, Opened, open};
use crate::apply_loop::{ApplyCore, Committed, CommittedEntry};
use crate::checkpointer::{Reclaim, StoreError};
use crate::cluster::ClusterState;
use crate::mvcc::{Origin, StoreMeta};
use crate::snapshot::Export;
use crate::wal_writer::{Identity, WalOptions};
use crate::{ClusterId, EntryId, LogIndex, MemberId};

/// Number of entries that are applied in one batch.
const BATCH_ENTRIES: usize = 1000;

/// A defragmentation writes a checkpoint once this many rewritten bytes are in memory.
const UNSAVED_BYTES_MAX: u64 = 32 << 20;

/// Number of records in one step of scrubbing.
const SCRUBBED_RECORDS: usize = 100_000;

/// A block file of a stopped member cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BlockFileFailure(String);

/// Runs `work` on the data from [`open_stopped`], and turns a failed block file into an error.
///
/// The store returns no error for a failed block file, because a running member exits on it. In a
/// tool, the failure unwinds to this function instead.
///
/// # Errors
/// The failure of a block file, or the error of the work.
pub fn catch_block_file_failure<T, E: From<BlockFileFailure>>(
    work: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|cause| {
        match cause.downcast::<BlockFileFailure>() {
            Ok(failure) => Err(E::from(*failure)),
            Err(panic) => resume_unwind(panic),
        }
    })
}

/// Opens the data of a stopped member. `wal_dir` must have a log.
///
/// # Errors
/// As [`open`].
pub fn open_stopped(snap_dir: &Path, wal_dir: &Path) -> Result<Opened, OpenError> {
    // Placeholders: `open` ignores both when the data exists.
    let identity = Identity { cluster_id: ClusterId::default(), member_id: MemberId::NONE };
    let initial_state = InitialState::Bootstrap(ClusterState::default());
    let fail = |reason: &str| resume_unwind(Box::new(BlockFileFailure(reason.to_owned())));
    // No cache: each stored value is read only once.
    let values = Arc::new(ValueCache::new(0, CacheMetrics::default(), Arc::new(fail)));
    open(WalOptions::new(wal_dir), snap_dir, values, identity, &initial_state, false)
}

impl Opened {
    /// Writes a checkpoint of all committed entries, without compacted revisions.
    ///
    /// # Errors
    /// When the checkpoint cannot be written.
    pub fn defragment(&mut self) -> Result<(), StoreError> {
        self.apply_committed().map_err(StoreError::Caller)?;
        // Without block files, the store keeps no reserve of disk space. A full disk only fails
        // this command.
        self.store.set_block_files(None);
        while self.store.is_marking() {
            self.store.scrub(SCRUBBED_RECORDS);
        }
        let meta = self.meta();
        let applied = EntryId { index: self.applied, term: self.applied_term };
        self.store.defragment();
        loop {
            let is_done = self.store.scrub(SCRUBBED_RECORDS).done;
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

    /// Applies the committed entries. Returns the state after them, raft's hard state, and the
    /// entries that may not be committed.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn into_export(mut self) -> Result<(Export, HardState, Vec<Entry>), String> {
        let (mut hard_state, mut pending) = self.apply_committed()?;
        // In a cluster with one voter, every written entry is committed, whatever the commit index
        // on disk says.
        if self.cluster.conf_state().voters == [self.identity.member_id.get()]
            && pending.iter().all(|entry| entry.entry_type() == EntryType::EntryNormal)
        {
            hard_state.commit = pending.last().map_or(hard_state.commit, |last| last.index);
            self.apply(&std::mem::take(&mut pending))?;
        }
        let meta = self.meta();
        let view = self.store.view(self.applied, self.applied_term, Arc::new(self.cluster));
        Ok((Export::new(meta, Arc::new(view)), hard_state, pending))
    }

    /// The state after all entries of the log. As with `--force-new-cluster`, that includes entries
    /// that may not be committed: the commit index on disk may be behind acknowledged writes.
    ///
    /// # Errors
    /// When the log cannot be read, or the member has not received its first snapshot.
    pub fn into_backup(mut self) -> Result<Export, String> {
        if self.applied == LogIndex::ZERO {
            return Err("this member has not joined its cluster yet, so it has no data".to_owned());
        }
        let (_, pending) = self.apply_committed()?;
        self.apply(&pending)?;
        self.into_export().map(|(export, ..)| export)
    }

    /// Applies the committed entries. Returns raft's hard state, and the entries that may not be
    /// committed.
    fn apply_committed(&mut self) -> Result<(HardState, Vec<Entry>), String> {
        let state = self.log.initial_state().map_err(|error| error.to_string())?;
        let first = self.applied + 1;
        let last = self.log.last();
        let entries = if first > last {
            Ok(Vec::new())
        } else {
            self.log.entries(first.get(), last.get() + 1, None, GetEntriesContext::empty(false))
        };
        let mut committed = entries.map_err(|error| error.to_string())?;
        let commit = state.hard_state.commit;
        let pending = committed.split_off(committed.partition_point(|entry| entry.index <= commit));
        self.apply(&committed)?;
        Ok((state.hard_state, pending))
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), String> {
        self.store.set_block_files(self.checkpoints.block_files());
        let mut core = ApplyCore::new(std::mem::take(&mut self.cluster));
        for entries in entries.chunks(BATCH_ENTRIES) {
            let entries = entries.iter().cloned();
            let entries = entries.map(|entry| CommittedEntry { entry, reply: None }).collect();
            let Some(plan) = core.plan(vec![Committed { entries }])? else { continue };
            for operation in plan.batch.operations {
                // A refused operation has no effect.
                let _ = self.store.apply(operation.kind, &operation.access, None, &mut Vec::new());
            }
            self.store.finish_batch();
            self.applied = plan.batch.index;
            self.applied_term = plan.batch.term;
        }
        self.cluster = core.cluster().as_ref().clone();
        self.leases = self.store.lease_meta();
        Ok(())
    }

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
