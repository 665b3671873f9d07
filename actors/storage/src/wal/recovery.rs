//! Creates and opens the WAL.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};

use super::WalError;
use super::log::{Wal, WalOptions};
use super::reader::{FoundLog, read_log, segments_in};
use super::record::{self, FORMAT_VERSION, Identity, SnapshotMarker};
use super::segment::{self, PAGE_BYTES};
use super::segment_pool::{SegmentAllocator, SegmentPool};
use super::segment_writer::SegmentWriter;
use crate::disk::{Disk, DiskFile, RealDisk};
use crate::{LogIndex, Term};

/// The remains of an interrupted write at the end of the log, which were erased when the log was
/// opened. The write's sync never returned, so none of its records was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment's file.
    pub path: PathBuf,
    /// File offset of the first invalid record, in bytes.
    pub offset: u64,
    /// Number of bytes that were overwritten with zeros.
    pub bytes: u64,
    /// Why the first torn record is invalid.
    pub detail: String,
}

/// The state that was recovered from a log when it was opened.
#[derive(Debug)]
pub struct Recovered {
    /// The member that the log belongs to.
    pub identity: Identity,
    /// The last hard state in the log, with its commit index raised to at least the snapshot's
    /// index and the checkpoint's index. The stored commit index may be lower, because commit
    /// indexes are written without a sync.
    pub hard_state: HardState,
    /// The last snapshot marker in the remaining segments.
    pub snapshot: Option<SnapshotMarker>,
    /// The last entries that the checkpoint covers, as far as the log still has them. `entries`
    /// follows them without a gap. A leader sends them to followers that are slightly behind.
    pub covered: Vec<Entry>,
    /// The entries that follow both the checkpoint's index and the snapshot's index, without a gap.
    pub entries: Vec<Entry>,
    /// Term of the entry at the checkpoint's index, if that entry is still in the log.
    pub after_term: Option<Term>,
    /// The torn tail that was truncated, if there was one.
    pub cut: Option<TornTail>,
    /// Number of segments in use.
    pub segments: usize,
    /// Total size in bytes of the records that were read.
    pub bytes: u64,
}

/// Whether there is a log in `dir`.
///
/// # Errors
/// When the directory cannot be read.
pub fn exists(dir: &Path) -> Result<bool, WalError> {
    exists_on(&RealDisk::default(), dir)
}

/// Whether there is a log in `dir` on `disk`, which may be a simulated disk.
///
/// # Errors
/// When the directory cannot be read.
pub fn exists_on(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    match disk.list(dir) {
        Ok(names) => Ok(names.iter().any(|name| segment::parse_name(name).is_some())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        // An unreadable log must not be reported as missing, because the caller may then create a
        // new log.
        Err(error) => Err(WalError::io("listing", dir, error)),
    }
}

/// Whether the file begins like a segment with this sequence number. etcd gives its own log files
/// the same names.
///
/// # Errors
/// When the file cannot be read.
pub fn is_segment(disk: &dyn Disk, path: &Path, sequence: u64) -> std::io::Result<bool> {
    let file = disk.open_to_read(path)?;
    let mut head = vec![0; file.len()?.min(PAGE_BYTES) as usize];
    file.read_at(&mut head, 0)?;
    Ok(record::read_at(&head, sequence, 0, 0).is_ok())
}

/// Creates an empty log. A crash leaves either a complete log or no log, because the first segment
/// gets its name only when it is complete.
///
/// `allocator` turns the pool of spare segment files into a `SegmentAllocator`. For example, it may
/// move the pool to another thread.
///
/// # Errors
/// [`WalError::Exists`] when the directory has a log; otherwise the error of the disk.
pub fn create_on(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    identity: Identity,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<Wal, WalError> {
    let options = whole_pages(options);
    let dir = options.dir.clone();
    disk.create_dir(&dir).map_err(|e| WalError::io("creating the directory of", &dir, e))?;
    if !segments_in(disk.as_ref(), &dir)?.is_empty() {
        return Err(WalError::Exists(dir));
    }
    if let Some(parent) = dir.parent()
        && !parent.as_os_str().is_empty()
    {
        disk.sync_dir(parent).map_err(|e| WalError::io("syncing", parent, e))?;
    }
    let pool = pool_for(&disk, &options)?;
    Wal::create(disk, allocator(pool)?, options, identity)
}

/// Opens a log, erases a torn write at its end, and returns the log together with its content after
/// `after_index`. `after_index` is the last index in the checkpoint. It must not be below the last
/// index that was passed to [`Wal::release`].
///
/// # Errors
/// - [`WalError::Damaged`], [`WalError::EndsTooEarly`], [`WalError::StartsTooLate`] or
///   [`WalError::MissingSegment`] when acknowledged data is lost.
/// - [`WalError::OtherFormat`] when a segment has an unsupported format version.
/// - [`WalError::NotFound`] when there is no log.
///
/// After any of these errors, nothing on disk has changed.
pub fn open_on(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    after_index: LogIndex,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<(Wal, Recovered), WalError> {
    let found =
        read_log(disk.as_ref(), &options.dir, after_index, None, options.covered_entries_max)?;
    resume(disk, options, found, allocator)
}

/// Opens the log of a member that has installed a snapshot, which `marker` describes. The log is
/// recovered as in [`open_on`].
///
/// If the log ends before the snapshot's index, or has another term at that index, the snapshot
/// replaces the log: this function appends and syncs the marker, as [`Wal::restart_at_snapshot`]
/// does. The log keeps its term and vote, unless the snapshot's term is higher.
///
/// # Errors
/// As for [`open_on`]. Also fails if replacing the log would discard committed entries that follow
/// the snapshot.
pub fn open_at_snapshot_on(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    marker: &SnapshotMarker,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<(Wal, Recovered), WalError> {
    let found = read_log(
        disk.as_ref(),
        &options.dir,
        marker.index,
        Some(marker.term),
        options.covered_entries_max,
    )?;
    let must_restart = found.is_replaced;
    let (mut wal, mut recovered) = resume(disk, options, found, allocator)?;
    if must_restart {
        recovered.hard_state = wal.restart_at_snapshot(marker)?;
        recovered.snapshot = Some(marker.clone());
    }
    Ok((wal, recovered))
}

/// Reads what [`open_on`] would recover, and changes nothing. With `snapshot_term`, reads what
/// [`open_at_snapshot_on`] would recover for a snapshot at `after_index`.
///
/// # Errors
/// As for [`open_on`].
pub fn read_on(
    disk: &dyn Disk,
    dir: &Path,
    after_index: LogIndex,
    snapshot_term: Option<Term>,
) -> Result<Recovered, WalError> {
    let covered_max = 0;
    read_log(disk, dir, after_index, snapshot_term, covered_max).map(|found| found.recovered)
}

/// Erases the torn tail of a log that [`read_log`] has read, and opens the log for writing.
fn resume(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    found: FoundLog,
    allocator: impl FnOnce(SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError>,
) -> Result<(Wal, Recovered), WalError> {
    let options = whole_pages(options);
    let FoundLog { recovered, state, end, version, .. } = found;
    let mut file = disk.open(&end.path).map_err(|e| WalError::io("opening", &end.path, e))?;
    if let Some(torn) = &recovered.cut {
        truncate(file.as_mut(), torn)?;
    }
    // If the previous process died before its sync, the records just read may exist only in the
    // page cache. Sync them before they are treated as durable.
    file.sync_data().map_err(|e| WalError::io("syncing", &end.path, e))?;
    let failed = |e| WalError::io("syncing the directory of", &options.dir, e);
    disk.sync_dir(&options.dir).map_err(failed)?;
    let writer = SegmentWriter::resume(file, end)?;

    let allocator = allocator(pool_for(&disk, &options)?)?;
    let mut wal = Wal::resume(disk, allocator, options, recovered.identity, writer, state);
    wal.begin_epoch()?;
    if version != FORMAT_VERSION {
        // The last segment has an old format, and formats cannot be mixed within a segment. So new
        // entries go to a new segment.
        wal.roll(0)?;
    }
    Ok((wal, recovered))
}

/// Rounds the segment size up to a whole number of pages, at least one.
fn whole_pages(options: WalOptions) -> WalOptions {
    let segment_bytes = options.segment_bytes.max(PAGE_BYTES).next_multiple_of(PAGE_BYTES);
    WalOptions { segment_bytes, ..options }
}

fn pool_for(disk: &Arc<dyn Disk>, options: &WalOptions) -> Result<SegmentPool, WalError> {
    SegmentPool::new(Arc::clone(disk), &options.dir, options.segment_bytes, options.spare_segments)
}

/// Erases the remains of an interrupted write by overwriting them with zeros. Otherwise a later
/// recovery could find them after the end of newer records. The caller must sync the file.
fn truncate(file: &mut dyn DiskFile, torn: &TornTail) -> Result<(), WalError> {
    let zeros = vec![0u8; torn.bytes as usize];
    file.write_at(&zeros, torn.offset).map_err(|e| WalError::io("truncating", &torn.path, e))
}
