//! A member's data directory: its log and its checkpoints.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use castd_storage::LogIndex;
use castd_storage::block_file::ValueCache;
use castd_storage::checkpoint::{CheckpointStore, SledStore, SledStoreOptions, StoreError};
use castd_storage::damage::WAYS_OUT;
use castd_storage::disk::{Disk, RealDisk};
use castd_storage::wal::{self, Identity, Recovered, SnapshotMarker, Wal, WalError, WalOptions};
use raft::eraftpb::{Entry, HardState};

use crate::wal_writer;

/// Why a member's data cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The checkpoint store has reported an error.
    #[error(transparent)]
    Checkpoint(#[from] StoreError),
    /// The WAL has reported an error.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The content of a checkpoint is invalid.
    #[error("the checkpoint in {dir} cannot be read: {reason}; {WAYS_OUT}")]
    State {
        /// The checkpoint's directory.
        dir: PathBuf,
        /// Why the checkpoint is invalid.
        reason: String,
    },
    /// The log or the checkpoint is missing, or they do not belong together.
    #[error("{0}")]
    Mismatch(String),
}

/// Raft's hard state, and the log entries around the checkpoint.
#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) hard_state: HardState,
    /// The last entries that the checkpoint covers; see [`Recovered::covered`].
    pub(super) covered: Vec<Entry>,
    /// The consecutive log entries that follow the checkpoint.
    pub(super) entries: Vec<Entry>,
}

/// Opens or creates a member's data, on a real or a simulated disk.
pub(crate) trait DataDir {
    /// The disk that has the directories.
    fn disk(&self) -> Arc<dyn Disk>;
    /// The log's directory, for error messages.
    fn wal_dir(&self) -> &Path;
    /// The checkpoints' directory, for error messages.
    fn snap_dir(&self) -> &Path;
    /// Whether a log exists.
    fn has_wal(&self) -> Result<bool, WalError>;
    /// Creates an empty log; see [`wal_writer::create`].
    fn create_wal(&self, identity: Identity) -> Result<Wal, WalError>;
    /// Opens the log, and reads the entries after `after_index`; see [`wal_writer::open`].
    fn open_wal(&self, after_index: LogIndex) -> Result<(Wal, Recovered), WalError>;
    /// Opens the log so that it continues after the snapshot `marker`; see
    /// [`wal_writer::open_at_snapshot`].
    fn open_wal_at_snapshot(&self, marker: &SnapshotMarker) -> Result<(Wal, Recovered), WalError>;
    /// Opens the checkpoint store, and creates its directory if necessary.
    fn open_checkpoints(&self) -> Result<Box<dyn CheckpointStore>, StoreError>;
}

/// A member's WAL directory and checkpoint directory on a real (not simulated) disk.
#[derive(Debug)]
pub struct RealDataDir {
    /// The member's disk.
    pub disk: RealDisk,
    /// The options of the log, with its directory.
    pub wal: WalOptions,
    /// The directory of the checkpoints.
    pub snap: PathBuf,
    /// The value cache.
    pub values: Arc<ValueCache>,
}

impl DataDir for RealDataDir {
    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    fn wal_dir(&self) -> &Path {
        &self.wal.dir
    }

    fn snap_dir(&self) -> &Path {
        &self.snap
    }

    fn has_wal(&self) -> Result<bool, WalError> {
        wal::exists(&self.wal.dir)
    }

    fn create_wal(&self, identity: Identity) -> Result<Wal, WalError> {
        wal_writer::create(&self.disk, self.wal.clone(), identity)
    }

    fn open_wal(&self, after_index: LogIndex) -> Result<(Wal, Recovered), WalError> {
        wal_writer::open(&self.disk, self.wal.clone(), after_index)
    }

    fn open_wal_at_snapshot(&self, marker: &SnapshotMarker) -> Result<(Wal, Recovered), WalError> {
        wal_writer::open_at_snapshot(&self.disk, self.wal.clone(), marker)
    }

    fn open_checkpoints(&self) -> Result<Box<dyn CheckpointStore>, StoreError> {
        let values = Arc::clone(&self.values);
        Ok(Box::new(SledStore::open(&self.disk, &self.snap, SledStoreOptions::default(), values)?))
    }
}
