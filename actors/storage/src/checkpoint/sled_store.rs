//! The checkpoint store for production, which uses the real file system and sled.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StoreError;
use super::dir::CheckpointDir;
use super::plan::Limits;
use super::sled_volumes::SledVolumes;
use super::store::{
    CheckpointInfo, CheckpointJob, CheckpointStore, CheckpointWritten, LoadVisitor,
};
use super::volume_store::VolumeStore;
use crate::block_file::{BlockFiles, ValueCache};
use crate::disk::{Disk, RealDisk};
use crate::pinned::DirFault;

/// Options of a [`SledStore`].
#[derive(Clone, Copy, Debug)]
pub struct SledStoreOptions {
    /// The size at which a block file is considered full.
    pub file_bytes: u64,
    /// Maximum number of bytes that one checkpoint copies to free disk space, when it uses
    /// [`Reclaim::Paced`](super::Reclaim::Paced) or
    /// [`Reclaim::Stepwise`](super::Reclaim::Stepwise).
    pub rewrite_bytes: u64,
}

impl Default for SledStoreOptions {
    fn default() -> Self {
        Self { file_bytes: 64 << 20, rewrite_bytes: 64 << 20 }
    }
}

/// How a tool reads a checkpoint that it must not change.
#[derive(Clone, Debug)]
pub struct ReadOnly {
    /// A writable directory for sled's scratch files, for systems without a temporary directory.
    pub scratch_dir: PathBuf,
    /// Whether to ignore damage in sled's configuration file, which has no data.
    pub is_salvage: bool,
}

/// A [`CheckpointStore`] that uses sled 0.34. The sled database holds the location of each block,
/// and the state that is not in records, such as leases and members. Only one process may open the
/// store, so the caller must hold the lock of the data directory.
#[derive(Debug)]
pub struct SledStore(pub(super) VolumeStore);

impl SledStore {
    /// Opens the checkpoint in `dir`, and removes files that a crash has left behind. Creates `dir`
    /// if necessary. Values that are read from the block files are cached in `cache`.
    ///
    /// # Errors
    /// When the directory cannot be used, or the checkpoint is damaged or of a newer format.
    pub fn open(
        disk: &RealDisk,
        dir: &Path,
        options: SledStoreOptions,
        cache: Arc<ValueCache>,
    ) -> Result<Self, StoreError> {
        Self::open_with(disk.clone(), dir, options, cache, None)
    }

    /// Opens the checkpoint in `dir` only to load it. Changes nothing there, and needs no lock.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn open_to_read(
        dir: &Path,
        read_only: ReadOnly,
        cache: Arc<ValueCache>,
    ) -> Result<Self, StoreError> {
        Self::open_with(
            RealDisk::default(),
            dir,
            SledStoreOptions::default(),
            cache,
            Some(read_only),
        )
    }

    fn open_with(
        disk: RealDisk,
        dir: &Path,
        options: SledStoreOptions,
        cache: Arc<ValueCache>,
        read_only: Option<ReadOnly>,
    ) -> Result<Self, StoreError> {
        let SledStoreOptions { file_bytes, rewrite_bytes } = options;
        let is_read_only = read_only.is_some();
        let volumes = Box::new(SledVolumes { disk: disk.clone(), root: dir.to_owned(), read_only });
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let checkpoints = CheckpointDir::new(Arc::clone(&disk), dir);
        let open = if is_read_only {
            VolumeStore::open_to_read
        } else {
            checkpoints.create()?;
            VolumeStore::open
        };
        let limits = Limits { file_bytes, rewrite_bytes, files_max: cache.files_max };
        let files =
            BlockFiles::new(disk, dir, cache, file_bytes).map_err(StoreError::io("list", dir))?;
        open(checkpoints, volumes, Arc::new(files), limits).map(Self)
    }
}

impl CheckpointStore for SledStore {
    fn current(&self) -> Option<CheckpointInfo> {
        self.0.current()
    }

    fn load(&mut self, visit: LoadVisitor<'_>) -> Result<(), StoreError> {
        self.0.load(visit)
    }

    fn write(&mut self, job: &CheckpointJob) -> Result<CheckpointWritten, StoreError> {
        self.0.write(job)
    }

    fn dir_fault(&self) -> Option<DirFault> {
        self.0.dir_fault()
    }

    fn close_removed_files(&mut self) {
        self.0.close_removed_files();
    }

    fn block_files(&self) -> Option<Arc<BlockFiles>> {
        self.0.block_files()
    }

    fn disk_bytes(&self) -> u64 {
        self.0.disk_bytes()
    }
}
