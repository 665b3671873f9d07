//! A member's data directory on a simulated disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use castd_storage::LogIndex;
use castd_storage::checkpoint::{CheckpointStore, StoreError};
use castd_storage::disk::Disk;
use castd_storage::sim::{SimDisk, open_checkpoints};
use castd_storage::wal::{
    Identity, Recovered, SegmentAllocator, SegmentPool, SnapshotMarker, SpareSegment, Wal,
    WalError, WalOptions, create_on, exists_on, open_at_snapshot_on, open_on,
};

use crate::actor_system::data_dir::{DataDir, InitialState, OpenError, Opened, open_in};

const WAL_DIR: &str = "/member/wal";
const SNAP_DIR: &str = "/member/snap";
/// Few, so that both followers within and followers beyond these entries occur.
const COVERED_ENTRIES_MAX: u64 = 16;

/// Opens or creates a member's data on a simulated disk, as
/// [`data_dir::open`](crate::actor_system::data_dir::open) does in real directories. `segment_bytes` is the size
/// of the log's segments. Unlike on a real disk, no background thread preallocates segments. The
/// thread that writes the log does that itself.
///
/// # Errors
/// As for [`data_dir::open`](crate::actor_system::data_dir::open).
pub fn open(
    disk: &SimDisk,
    segment_bytes: u64,
    identity: Identity,
    initial_state: &InitialState,
    force_new: bool,
) -> Result<Opened, OpenError> {
    let wal = WalOptions {
        segment_bytes,
        covered_entries_max: COVERED_ENTRIES_MAX,
        ..WalOptions::new(WAL_DIR)
    };
    let dir = SimDir { disk: disk.clone(), wal, snap: PathBuf::from(SNAP_DIR) };
    open_in(&dir, identity, initial_state, force_new)
}

struct SimDir {
    disk: SimDisk,
    wal: WalOptions,
    snap: PathBuf,
}

/// Makes the disk notice the loss of the member's directories.
///
/// # Errors
/// As for [`Disk::watch`].
pub fn watch(disk: &SimDisk) -> std::io::Result<()> {
    disk.watch(Path::new(SNAP_DIR))?;
    disk.watch(Path::new(WAL_DIR))
}

impl DataDir for SimDir {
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
        exists_on(&self.disk, &self.wal.dir)
    }

    fn create_wal(&self, identity: Identity) -> Result<Wal, WalError> {
        create_on(self.disk(), self.wal.clone(), identity, allocate_directly)
    }

    fn open_wal(&self, after_index: LogIndex) -> Result<(Wal, Recovered), WalError> {
        open_on(self.disk(), self.wal.clone(), after_index, allocate_directly)
    }

    fn open_wal_at_snapshot(&self, marker: &SnapshotMarker) -> Result<(Wal, Recovered), WalError> {
        open_at_snapshot_on(self.disk(), self.wal.clone(), marker, allocate_directly)
    }

    fn open_checkpoints(&self) -> Result<Box<dyn CheckpointStore>, StoreError> {
        open_checkpoints(&self.disk, &self.snap)
    }
}

fn allocate_directly(pool: SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError> {
    Ok(Box::new(DirectPool(pool)))
}

/// A pool of preallocated WAL segments that needs no background thread. As in production, a failure
/// to preallocate a segment is not fatal: the WAL tries again when it needs the segment.
struct DirectPool(SegmentPool);

impl SegmentAllocator for DirectPool {
    fn prepare(&mut self) -> Result<(), WalError> {
        if let Err(error) = self.0.prepare() {
            tracing::warn!(%error, "could not prepare a WAL segment");
        }
        Ok(())
    }

    fn allocate(&mut self, bytes: u64) -> Result<SpareSegment, WalError> {
        self.0.allocate(bytes)
    }

    fn recycle(&mut self, path: PathBuf) -> Result<(), WalError> {
        self.0.recycle(path)
    }
}
