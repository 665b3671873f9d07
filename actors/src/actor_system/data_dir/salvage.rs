//! Finds the newest state that the damaged files of a member still have.

use std::sync::Arc;

use bytes::Bytes;
use castd_storage::LogIndex;
use castd_storage::disk::RealDisk;
use castd_storage::mvcc::{DamagedValues, StoreMeta, View};
use castd_storage::snapshot::Export;
use castd_storage::wal::{LogLoss, SalvagedLog, WalError, salvage_on};

use super::directories::OpenError;
use super::offline::ReplayError;
use super::read_only::{Checkpoint, MemberFiles, State};

/// A state that was read from damaged files.
#[derive(Debug)]
pub struct Salvaged {
    /// The state. It must be written without the `damaged` values.
    pub export: Export,
    /// The values that cannot be read.
    pub damaged: DamagedValues,
    /// Whether the state was compacted at its revision, because values are lost.
    pub has_lost_history: bool,
    /// The keys whose current value is lost, in order.
    pub lost_keys: Vec<Bytes>,
    /// Why the state may not be the member's newest.
    pub lost_writes: Option<LostWrites>,
    /// Whether the keys come from the log alone, which cannot prove that the cluster began empty.
    pub is_rebuilt: bool,
}

impl Salvaged {
    /// Reads all values of `export`, and finds what must be left out. Blocks the thread.
    pub fn of(export: &Export) -> Self {
        let mut view = export.view().clone();
        let damaged = view.find_damaged_values();
        // The compaction also keeps a key without its current value from showing an older value.
        let has_lost_history = view.lost_records(&damaged).next().is_some();
        if has_lost_history {
            view = view.without_history();
        }
        let mut lost_keys = Vec::from_iter(view.lost_records(&damaged).map(|record| record.key));
        lost_keys.sort_unstable();
        let meta = StoreMeta { compact_revision: view.compact_revision(), ..export.meta().clone() };
        let export = Export::new(meta, Arc::new(view));
        Self { export, damaged, has_lost_history, lost_keys, lost_writes: None, is_rebuilt: false }
    }
}

/// Why a replay has ended before the end of the log, or may have.
#[derive(Debug, thiserror::Error)]
pub enum LostWrites {
    /// The next entry cannot be read.
    #[error(transparent)]
    Log(LogLoss),
    /// The next entry may never have been committed.
    #[error("a damaged part of the log may have replaced entry {0}")]
    Replaced(LogIndex),
    /// The outcome of the next entry is unknown.
    #[error("log entry {0} compares or keeps a damaged value")]
    NeedsValue(LogIndex),
    /// The next entry cannot be decoded.
    #[error("log {0}")]
    Invalid(String),
}

impl LostWrites {
    /// Whether the log is known to have had further entries.
    pub fn is_certain(&self) -> bool {
        !matches!(self, Self::Log(LogLoss::Tail(_) | LogLoss::Missing(_)))
    }
}

impl MemberFiles<'_> {
    /// Loads the checkpoint, and replays the log as far as its outcome is certain.
    ///
    /// # Errors
    /// When the checkpoint's members, users or keys cannot be read, or a file cannot be opened.
    pub fn salvage(&self) -> Result<Salvaged, OpenError> {
        let (mut checkpoint, log) = self.open_damaged()?;
        let loaded = self.load(&mut checkpoint);
        let is_rebuilt = loaded.is_err();
        let mut state = loaded.or_else(|error| self.rebuild(checkpoint).ok_or(error))?;
        let (view, lost_writes) = replay(&mut state, log);
        Ok(Salvaged { lost_writes, is_rebuilt, ..Salvaged::of(&state.into_export(view)) })
    }

    fn open_damaged(&self) -> Result<(Checkpoint, SalvagedLog), OpenError> {
        let is_salvage = true;
        let checkpoint = match self.open(is_salvage) {
            Ok((checkpoint, log)) if log.cut.is_none() => {
                return Ok((
                    checkpoint,
                    SalvagedLog { entries: log.entries, ..SalvagedLog::default() },
                ));
            }
            Ok((checkpoint, _)) => checkpoint,
            Err(OpenError::Wal(error)) if !matches!(error, WalError::OtherFormat { .. }) => {
                self.open_checkpoint(is_salvage)?
            }
            Err(error) => return Err(error),
        };
        let log =
            salvage_on(&RealDisk::default(), self.wal_dir, checkpoint.identity, checkpoint.last)?;
        Ok((checkpoint, log))
    }
}

/// Returns the view after the last entry that was applied completely.
///
/// An entry that needs a damaged value fails when it reads that value. The view from before the
/// entry is immutable, so it has no part of that entry. Such an entry grants and revokes no lease.
fn replay(state: &mut State, log: SalvagedLog) -> (View, Option<LostWrites>) {
    for entry in log.entries {
        let before = state.view();
        let index = LogIndex::new(entry.index);
        // Nobody replaces the entries of an only voter.
        if log.doubtful_from.is_some_and(|from| from <= index) && !state.is_only_voter() {
            return (before, Some(LostWrites::Replaced(index)));
        }
        match state.apply(&[entry]) {
            Ok(()) => {}
            Err(ReplayError::Invalid(reason)) => {
                return (before, Some(LostWrites::Invalid(reason)));
            }
            // This store has no directory to write to, so only a read can fail.
            Err(ReplayError::Block(_)) => return (before, Some(LostWrites::NeedsValue(index))),
        }
    }
    (state.view(), log.loss.map(LostWrites::Log))
}
