//! Reads the state of a stopped or running member, without a lock and without changing a file.
//!
//! A checkpoint's files never change, and stay readable once they are open. So only opening them and
//! reading the log can collide with a running member. A collision looks like damage, so a failed
//! attempt is repeated.

use std::path::Path;
use std::sync::Arc;

use castd_storage::checkpoint::{CheckpointStore, ReadOnly, SledStore};
use castd_storage::cluster::ClusterState;
use castd_storage::damage::WAYS_OUT;
use castd_storage::disk::RealDisk;
use castd_storage::mvcc::{Origin, Store, StoreMeta, View};
use castd_storage::snapshot::Export;
use castd_storage::wal::{Identity, Recovered, SnapshotMarker, read_on, salvage_on};
use castd_storage::{EntryId, LogIndex, Term};
use raft::eraftpb::{Entry, EntryType};
use tracing::subscriber::NoSubscriber;

use super::directories::OpenError;
use super::offline::{ReplayError, apply_entries, tool_cache};
use super::open::{FOUNDING_ENTRY, check_log, last_entry, load_checkpoint};
use crate::apply_loop::ApplyCore;

const ATTEMPTS_MAX: u32 = 20;

/// Repeats `attempt` until it succeeds, or fails twice with the same text. A running member causes
/// another error each time, and damage does not.
///
/// # Errors
/// The error of the last attempt.
pub fn repeat_while_changing<T, E: ToString>(
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let mut previous = String::new();
    for _ in 1..ATTEMPTS_MAX {
        match attempt() {
            Err(error) if error.to_string() != previous => previous = error.to_string(),
            result => return result,
        }
    }
    attempt()
}

/// The files of a member.
#[derive(Clone, Copy, Debug)]
pub struct MemberFiles<'a> {
    /// The directory of the checkpoint.
    pub snap_dir: &'a Path,
    /// The directory of the log.
    pub wal_dir: &'a Path,
    /// Holds sled's scratch files if neither `/dev/shm` nor the temporary directory is writable.
    pub scratch_dir: &'a Path,
}

/// A checkpoint whose files are open, and whose keys are not loaded yet.
pub(super) struct Checkpoint {
    files: SledStore,
    pub(super) identity: Identity,
    pub(super) last: EntryId,
    meta: StoreMeta,
}

/// A loaded checkpoint, to which entries are applied in memory.
pub(super) struct State {
    meta: StoreMeta,
    store: Store,
    core: ApplyCore,
    applied: EntryId,
}

impl MemberFiles<'_> {
    /// Returns the state after all entries of the log. As with `--force-new-cluster`, entries beyond
    /// the commit index on disk are applied too, because that index may lag behind writes that were
    /// acknowledged to clients.
    ///
    /// # Errors
    /// When the data is damaged or unreadable, or the member has not received its first snapshot.
    pub fn read(&self) -> Result<Export, OpenError> {
        let is_salvage = false;
        let (mut checkpoint, log) = self.open(is_salvage)?;
        if let Some(tail) = log.cut {
            let path = tail.path.display();
            tracing::warn!(%path, offset = tail.offset, "ignored a torn write at the end of the log");
        }
        let mut state = self.load(&mut checkpoint)?;
        state.apply(&log.entries).map_err(|error| match error {
            ReplayError::Invalid(reason) => OpenError::Mismatch(format!("{reason}; {WAYS_OUT}")),
            ReplayError::Block(error) => OpenError::Checkpoint(error.into()),
        })?;
        let view = state.view();
        Ok(state.into_export(view))
    }

    /// Checks the log, and that the checkpoint has all its files. Reads no keys and no values.
    ///
    /// # Errors
    /// When a start would fail over these files.
    pub fn check(&self) -> Result<(), OpenError> {
        let is_salvage = false;
        self.open(is_salvage).map(drop)
    }

    /// The revision of the checkpoint, without the writes that are only in the log.
    ///
    /// # Errors
    /// When the checkpoint cannot be opened.
    pub fn checkpoint_revision(&self) -> Result<i64, OpenError> {
        let is_salvage = true;
        Ok(self.open_checkpoint(is_salvage)?.meta.revision)
    }

    /// Opens the checkpoint, and reads the log that continues it.
    pub(super) fn open(&self, is_salvage: bool) -> Result<(Checkpoint, Recovered), OpenError> {
        repeat_while_changing(|| {
            let checkpoint = self.open_checkpoint(is_salvage)?;
            let EntryId { index, term } = checkpoint.last;
            let snapshot_term = (checkpoint.meta.origin != Origin::Log).then_some(term);
            let log = read_on(&RealDisk::default(), self.wal_dir, index, snapshot_term)?;
            let marker = SnapshotMarker { index, term, ..SnapshotMarker::default() };
            check_log(self.wal_dir, &log, &marker, checkpoint.identity)?;
            Ok((checkpoint, log))
        })
    }

    pub(super) fn open_checkpoint(&self, is_salvage: bool) -> Result<Checkpoint, OpenError> {
        let unreadable =
            |reason: String| OpenError::State { dir: self.snap_dir.to_owned(), reason };
        let missing = || unreadable("its manifest is missing".to_owned());
        if matches!(self.snap_dir.try_exists(), Ok(false)) {
            return Err(missing());
        }
        let read_only = ReadOnly { scratch_dir: self.scratch_dir.to_owned(), is_salvage };
        let files = SledStore::open_to_read(self.snap_dir, read_only, tool_cache())?;
        let info = files.current().ok_or_else(missing)?;
        let meta = StoreMeta::from_bytes(&info.meta).map_err(|e| unreadable(e.to_string()))?;
        let identity = Identity { cluster_id: meta.cluster_id, member_id: meta.member_id };
        Ok(Checkpoint { files, identity, last: last_entry(&info), meta })
    }

    pub(super) fn load(&self, checkpoint: &mut Checkpoint) -> Result<State, OpenError> {
        if checkpoint.last.index == LogIndex::ZERO {
            let text = "this member has not joined its cluster yet, so it has no data";
            return Err(OpenError::Mismatch(text.to_owned()));
        }
        let (store, mut meta, _) = load_checkpoint(&mut checkpoint.files, self.snap_dir)?;
        let core = ApplyCore::new(std::mem::take(&mut meta.cluster));
        Ok(State { meta, store, core, applied: checkpoint.last })
    }

    /// Rebuilds the keys of `checkpoint` from an empty store. `None` unless the log has all entries
    /// since the cluster was founded, and they lead to the checkpoint's revision and leases.
    pub(super) fn rebuild(&self, checkpoint: Checkpoint) -> Option<State> {
        let Checkpoint { identity, last, meta, .. } = checkpoint;
        let log = salvage_on(&RealDisk::default(), self.wal_dir, identity, FOUNDING_ENTRY).ok()?;
        let mut entries = log.entries;
        entries.retain(|entry| entry.index <= last.index.get());
        if log.doubtful_from.is_some() || entries.last()?.index != last.index.get() {
            return None;
        }
        // The founders are unknown, and no key depends on the members.
        entries.retain(|entry| entry.entry_type() == EntryType::EntryNormal);
        let core = ApplyCore::new(ClusterState::default());
        let mut state = State { meta, store: Store::default(), core, applied: FOUNDING_ENTRY };
        state.apply(&entries).ok()?;
        let is_same = state.store.revision() == state.meta.revision
            && state.store.lease_meta() == state.meta.leases;
        let core = ApplyCore::new(std::mem::take(&mut state.meta.cluster));
        is_same.then_some(State { core, applied: last, ..state })
    }
}

impl State {
    pub(super) fn apply(&mut self, entries: &[Entry]) -> Result<(), ReplayError> {
        // Messages such as "added a user" would read as if the tool changed the member.
        let _silence = tracing::subscriber::set_default(NoSubscriber::new());
        apply_entries(&mut self.core, &mut self.store, entries)?;
        if let Some(last) = entries.last() {
            self.applied = EntryId { index: LogIndex::new(last.index), term: Term::new(last.term) };
        }
        Ok(())
    }

    pub(super) fn is_only_voter(&self) -> bool {
        self.core.cluster().conf_state().voters == [self.meta.member_id.get()]
    }

    pub(super) fn view(&self) -> View {
        self.store.view(self.applied.index, self.applied.term, self.core.cluster())
    }

    /// Exports `view` with the current leases.
    pub(super) fn into_export(self, view: View) -> Export {
        let meta = StoreMeta {
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            leases: self.store.lease_meta(),
            cluster: view.cluster().clone(),
            origin: Origin::Log,
            ..self.meta
        };
        Export::new(meta, Arc::new(view))
    }
}
