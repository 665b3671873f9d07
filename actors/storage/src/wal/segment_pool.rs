//! Spare segments: files that are ready to become the log's next segment. A spare is either a new
//! file filled with zeros, or an old segment that the log has released.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::WalError;
use super::segment::{SPARE_SUFFIX, TEMPORARY_SUFFIX};
use crate::disk::{Disk, DiskFile};
use crate::pacer::{PIECE_BYTES_MAX, Pacer};

/// A new segment is synced after this many zeros. Syncing more data at once would delay the log's
/// own syncs on the same device.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// A file that is ready to become a segment: all its blocks are already written and synced.
pub struct SpareSegment {
    /// The path of the file.
    pub path: PathBuf,
    /// The open file.
    pub file: Box<dyn DiskFile>,
    /// Size of the file in bytes.
    pub bytes: u64,
}

/// Provides segments to the log and recycles them.
pub trait SegmentAllocator: Send {
    /// Hints that a segment will be needed soon.
    ///
    /// # Errors
    /// When the segment cannot be prepared. The log treats any error as fatal. To avoid that, an
    /// implementation may hide the failure by returning `Ok`, and try again in `allocate`.
    fn prepare(&mut self) -> Result<(), WalError>;
    /// Returns a segment of at least `bytes` bytes. Blocks until the segment is ready.
    ///
    /// # Errors
    /// When there is no spare segment and none can be created.
    fn allocate(&mut self, bytes: u64) -> Result<SpareSegment, WalError>;
    /// Takes back a segment that the log no longer needs, and either keeps the file for reuse or
    /// removes it.
    ///
    /// # Errors
    /// When the file or its directory cannot be changed.
    fn recycle(&mut self, path: PathBuf) -> Result<(), WalError>;
    /// Calls `notify` once the earlier requests have changed their files. Does not wait for that.
    ///
    /// # Errors
    /// When an earlier request has failed.
    fn notify_when_idle(&mut self, notify: Box<dyn FnOnce() + Send>) -> Result<(), WalError> {
        notify();
        Ok(())
    }
}

/// Manages the spare segments in the log's directory. The pool does its file I/O on the caller's
/// thread.
pub struct SegmentPool {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    /// Maximum number of spare segments to keep.
    keep: usize,
    /// Paths of the spare segments that are ready for use.
    ready: Vec<PathBuf>,
    /// The number to use in the name of the next spare or temporary file.
    next_number: u64,
}

impl SegmentPool {
    /// Creates a pool, and adopts up to `keep` spare segments that are already in `dir`. Removes
    /// surplus spares, spares whose size is not `segment_bytes`, and temporary files.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        segment_bytes: u64,
        keep: usize,
    ) -> Result<Self, WalError> {
        let dir = dir.to_path_buf();
        let mut pool = Self { disk, dir, segment_bytes, keep, ready: Vec::new(), next_number: 1 };
        let names = pool.disk.list(&pool.dir).map_err(|e| pool.error("listing", e))?;
        let mut removed = false;
        for name in names {
            let path = pool.dir.join(&name);
            let spare_stem = name.strip_suffix(SPARE_SUFFIX);
            let is_spare = spare_stem.is_some();
            if let Some(number) = spare_stem.and_then(|hex| u64::from_str_radix(hex, 16).ok()) {
                pool.next_number = pool.next_number.max(number.saturating_add(1));
            }
            if is_spare && pool.is_reusable(&path)? {
                pool.ready.push(path);
            } else if is_spare || name.ends_with(TEMPORARY_SUFFIX) {
                pool.disk.remove(&path).map_err(|e| WalError::io("removing", &path, e))?;
                removed = true;
            }
        }
        if removed {
            pool.sync_dir()?;
        }
        Ok(pool)
    }

    /// The directory of the log.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Paces the filling of new segments.
    pub fn pacer(&self) -> Pacer {
        self.disk.pacer()
    }

    fn error(&self, action: &'static str, source: std::io::Error) -> WalError {
        WalError::io(action, &self.dir, source)
    }

    fn sync_dir(&self) -> Result<(), WalError> {
        self.disk.sync_dir(&self.dir).map_err(|e| self.error("syncing the directory of", e))
    }

    /// Whether to keep a file as a spare segment. This requires that the pool is not full, and that
    /// the file's size is `segment_bytes`.
    fn is_reusable(&self, path: &Path) -> Result<bool, WalError> {
        if self.ready.len() >= self.keep {
            return Ok(false);
        }
        let file = self.disk.open(path).map_err(|e| WalError::io("opening", path, e))?;
        let bytes = file.len().map_err(|e| WalError::io("reading the size of", path, e))?;
        Ok(bytes == self.segment_bytes)
    }

    /// Keeps the segment as a spare if possible, and otherwise removes it. Each call syncs the
    /// directory, so that segments disappear from the disk in order. Without that sync, a power
    /// failure could leave a gap between the remaining segments.
    fn keep_or_remove(&mut self, path: &Path) -> Result<(), WalError> {
        if self.is_reusable(path)? {
            let file = self.disk.open(path).map_err(|e| WalError::io("opening", path, e))?;
            file.forget_cache();
            let spare = self.next_path(SPARE_SUFFIX);
            self.disk.rename(path, &spare).map_err(|e| WalError::io("renaming", path, e))?;
            self.ready.push(spare);
        } else {
            self.disk.remove(path).map_err(|e| WalError::io("removing", path, e))?;
        }
        self.sync_dir()
    }

    /// Returns a new, numbered path in the log's directory that ends in `suffix`.
    fn next_path(&mut self, suffix: &str) -> PathBuf {
        let path = self.dir.join(format!("{:016x}{suffix}", self.next_number));
        self.next_number += 1;
        path
    }

    /// Creates a spare segment, and returns its path. The file has a temporary name until it is
    /// filled with zeros and synced.
    fn create(&mut self, bytes: u64) -> Result<PathBuf, WalError> {
        let temporary = self.next_path(TEMPORARY_SUFFIX);
        if let Err(error) = self.fill(&temporary, bytes) {
            // A failed removal is ignored, because `SegmentPool::new` removes temporary files at
            // the next start.
            let _ = self.disk.remove(&temporary);
            return Err(error);
        }
        let path = self.next_path(SPARE_SUFFIX);
        self.disk.rename(&temporary, &path).map_err(|e| WalError::io("renaming", &path, e))?;
        self.sync_dir()?;
        Ok(path)
    }

    /// Creates a file of `bytes` zeros, and syncs it.
    fn fill(&self, path: &Path, bytes: u64) -> Result<(), WalError> {
        // `failed(action)` returns a function that adds the action and the path to an I/O error.
        let failed = |action| move |e| WalError::io(action, path, e);
        let mut file = self.disk.create(path).map_err(failed("creating"))?;
        file.reserve(bytes).map_err(failed("reserving space for"))?;
        let zeros = vec![0u8; PIECE_BYTES_MAX.min(bytes as usize)];
        let mut pace = self.pacer().begin_job();
        let mut offset = 0;
        let mut synced = 0;
        while offset < bytes {
            let length = (bytes - offset).min(pace.piece_bytes() as u64);
            pace.run(|| file.write_through(&zeros[..length as usize], offset))
                .map_err(failed("filling with zeros"))?;
            offset += length;
            if offset - synced >= SYNC_INTERVAL_BYTES || offset == bytes {
                file.sync_data().map_err(failed("syncing"))?;
                synced = offset;
            }
        }
        // Drop the zeros from the page cache. If the writes above did not bypass the cache, Linux
        // holds the zeros in folios (groups of pages) of up to a megabyte. Each small write of the
        // log would then make a whole folio dirty.
        file.forget_cache();
        Ok(())
    }
}

impl SegmentAllocator for SegmentPool {
    fn prepare(&mut self) -> Result<(), WalError> {
        if self.ready.is_empty() {
            let path = self.create(self.segment_bytes)?;
            self.ready.push(path);
        }
        Ok(())
    }

    fn allocate(&mut self, bytes: u64) -> Result<SpareSegment, WalError> {
        let fits_in_spare = bytes <= self.segment_bytes;
        let bytes = bytes.max(self.segment_bytes);
        let spare = if fits_in_spare { self.ready.pop() } else { None };
        let path = match spare {
            Some(path) => path,
            None => self.create(bytes)?,
        };
        let file = self.disk.open(&path).map_err(|e| WalError::io("opening", &path, e))?;
        Ok(SpareSegment { path, file, bytes })
    }

    fn recycle(&mut self, path: PathBuf) -> Result<(), WalError> {
        match self.keep_or_remove(&path) {
            // If the file comes back, it is removed after the next start.
            Err(WalError::Io { source, .. }) if self.disk.is_caused_by_loss(&self.dir, &source) => {
                Ok(())
            }
            recycled => recycled,
        }
    }
}
