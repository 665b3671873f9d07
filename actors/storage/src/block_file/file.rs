//! Manages the block files in a directory, and reads from the files that are completely written.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;

use super::cache::{PartId, ValueCache};
use super::{MayWait, WaitPolicy};
use crate::damage::{Damage, DamagedRange};
use crate::disk::{Disk, DiskFile, RealDisk};

const PREFIX: &str = "blocks-";

/// Disk space that must stay free when block files are rewritten to reclaim space. The reserve is
/// for one WAL segment, and for the writes until the next checkpoint.
const RESERVE_BYTES: u64 = 48 << 20;

/// Size of a full block file during an import.
const IMPORT_FILE_BYTES: u64 = 64 << 20;

/// Size of the aligned windows in which a block file is prefetched into the page cache. A range
/// request triggers the prefetch if it spans many blocks. The windows are large because cloud disks
/// limit the number of I/O operations per second.
const WINDOW_BYTES: u64 = 1 << 20;

/// After this many reads in a row from the page cache, the blocks of a file are no longer prefetched.
/// Needless prefetches cost a fifth of the CPU time of a large list.
const WARM_READS: u64 = 256;

/// The block files in a directory. Only one process may use the directory.
pub struct BlockFiles {
    pub(super) disk: Arc<dyn Disk>,
    dir: PathBuf,
    pub(super) cache: Arc<ValueCache>,
    file_bytes: u64,
    /// Number of the next file. Numbers are never reused while the process runs.
    next_number: AtomicU64,
    /// The files that are being written or read.
    in_use: Mutex<BTreeMap<u64, Weak<FileUse>>>,
}

/// A marker that each reader or writer of a file holds in an `Arc`. The file counts as in use until
/// the last `Arc` is dropped.
#[derive(Debug)]
pub(super) struct FileUse;

impl fmt::Debug for BlockFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockFiles").field(&self.dir).finish()
    }
}

impl BlockFiles {
    /// Creates a directory for the block files of a store that is imported, for example from an
    /// etcd database. The files become part of a checkpoint later.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub fn for_import(disk: &RealDisk, dir: &Path) -> io::Result<Arc<Self>> {
        disk.create_dir(dir)?;
        let cache_budget_bytes = 0;
        let cache = Arc::new(ValueCache::without_metrics(cache_budget_bytes));
        Self::new(Arc::new(disk.clone()), dir, cache, IMPORT_FILE_BYTES).map(Arc::new)
    }

    /// Creates a handle for the block files in `dir`. The directory must exist. A file is full when
    /// it has `file_bytes`.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        cache: Arc<ValueCache>,
        file_bytes: u64,
    ) -> io::Result<Self> {
        let files = Self {
            disk,
            dir: dir.to_path_buf(),
            cache,
            file_bytes,
            next_number: AtomicU64::new(0),
            in_use: Mutex::default(),
        };
        let next = files.numbers()?.last().map_or(1, |last| last + 1);
        files.next_number.store(next, Ordering::Relaxed);
        Ok(files)
    }

    /// The disk that has the files.
    pub fn disk(&self) -> &dyn Disk {
        self.disk.as_ref()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{number:016x}"))
    }

    /// Allocates a file number. The file counts as in use until the returned guard is dropped.
    pub(super) fn take_number(&self) -> (u64, Arc<FileUse>) {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        (number, self.mark_in_use(number))
    }

    /// Returns a guard that marks the file as in use. Also forgets the files whose guards have all
    /// been dropped.
    fn mark_in_use(&self, number: u64) -> Arc<FileUse> {
        let mut in_use = self.in_use.lock();
        let existing = in_use.get(&number).and_then(Weak::upgrade);
        let guard = existing.unwrap_or_else(|| Arc::new(FileUse));
        in_use.insert(number, Arc::downgrade(&guard));
        in_use.retain(|_, file| file.strong_count() > 0);
        guard
    }

    /// Whether a file is being written or read.
    pub(crate) fn is_in_use(&self, number: u64) -> bool {
        self.in_use.lock().get(&number).is_some_and(|file| file.strong_count() > 0)
    }

    /// Bytes of memory that the value cache uses.
    pub fn cached_bytes(&self) -> u64 {
        self.cache.bytes()
    }

    /// The limit for the total size of values that must stay in memory because no checkpoint has
    /// saved them yet.
    pub(crate) fn unsaved_bytes_max(&self) -> u64 {
        self.cache.unsaved_bytes_max.load(Ordering::Relaxed)
    }

    /// The disk space that is available for rewriting block files: the free space, minus the
    /// reserve, minus the `unsaved_bytes` that the next checkpoint must write anyway.
    pub(crate) fn room_to_rewrite(&self, unsaved_bytes: u64) -> u64 {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        free.saturating_sub(RESERVE_BYTES + unsaved_bytes)
    }

    /// Whether a checkpoint can write `unsaved_bytes` and still leave room for the WAL. That is the
    /// case if [`RESERVE_BYTES`] stay free, or if the checkpoint takes less than an eighth of the
    /// free space.
    pub(crate) fn has_room_to_save(&self, unsaved_bytes: u64) -> bool {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        let keeps_reserve = self.room_to_rewrite(unsaved_bytes) > 0;
        keeps_reserve || unsaved_bytes < free / 8
    }

    /// Size of a full file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Lists the numbers of all block files in the directory, in ascending order.
    pub(crate) fn numbers(&self) -> io::Result<Vec<u64>> {
        let number_of = |name: &String| {
            let digits = name.strip_prefix(PREFIX).filter(|digits| digits.len() == 16)?;
            u64::from_str_radix(digits, 16).ok()
        };
        let names = self.disk.list(&self.dir)?;
        let mut numbers: Vec<u64> = names.iter().filter_map(number_of).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub(crate) fn open(&self, number: u64) -> io::Result<Arc<BlockFile>> {
        let path = self.path(number);
        let file = self.disk.open_to_read(&path)?;
        let bytes = file.len()?;
        let cache = Arc::clone(&self.cache);
        let _in_use = self.mark_in_use(number);
        let window_count = bytes.div_ceil(WINDOW_BYTES);
        let windows = (0..window_count).map(|_| AtomicBool::new(false)).collect();
        let warm_reads = AtomicU64::new(0);
        Ok(Arc::new(BlockFile { number, path, bytes, file, windows, warm_reads, cache, _in_use }))
    }

    /// Removes a file. Its blocks stay readable while the file is open. The removal need not be
    /// durable: the next start removes unused files.
    pub(crate) fn remove(&self, number: u64) -> io::Result<()> {
        match self.disk.remove(&self.path(number)) {
            // A missing file is not an error: when a snapshot transfer fails, the receiver removes
            // the snapshot's files itself.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// An open file.
pub(crate) struct BlockFile {
    pub(crate) number: u64,
    pub(crate) path: PathBuf,
    /// Length of the file.
    pub(crate) bytes: u64,
    file: Box<dyn DiskFile>,
    /// One flag for each window of [`WINDOW_BYTES`] in the file, set once the window has been
    /// prefetched. A window is never prefetched twice. If the store is larger than the page cache,
    /// a second prefetch would waste I/O: the window may be evicted again before most of its values
    /// are needed.
    windows: Box<[AtomicBool]>,
    /// Number of reads since the last read that missed the page cache.
    warm_reads: AtomicU64,
    cache: Arc<ValueCache>,
    _in_use: Arc<FileUse>,
}

impl fmt::Debug for BlockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockFile").field(&self.path).finish()
    }
}

/// The position of a block in its file. The block's values and its keys are stored in two separate
/// parts of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(crate) struct PlaceInFile {
    pub(crate) values_offset: u64,
    pub(crate) keys_offset: u64,
    pub(crate) keys_bytes: u32,
    /// CRC32C of the block's key part, which holds everything except the values.
    pub(crate) keys_crc: u32,
}

/// Where a block is on disk.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) file: Arc<BlockFile>,
    pub(crate) at: PlaceInFile,
}

impl Place {
    /// Reads and verifies the block's key part: everything except the values. Only needed at
    /// startup, because key parts stay in memory.
    pub(crate) fn read_keys(&self) -> io::Result<Bytes> {
        if self.at.keys_offset.saturating_add(self.at.keys_bytes.into()) > self.file.bytes {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file is truncated"));
        }
        let mut keys = vec![0; self.at.keys_bytes as usize];
        self.file.file.read_at(&mut keys, self.at.keys_offset)?;
        if crc32c::crc32c(&keys) == self.at.keys_crc {
            Ok(keys.into())
        } else {
            Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("CRC mismatch in the keys at byte {}", self.at.keys_offset),
            ))
        }
    }

    /// Reads one value, and adds it to the cache. `range` is the value's byte range, relative to
    /// the block's first value. `is_valid` verifies the checksum if the bytes come from the file.
    pub(crate) fn read_value<W: WaitPolicy>(
        &self,
        range: Range<usize>,
        wait: W,
        is_valid: impl FnOnce(&[u8]) -> bool,
    ) -> Result<Bytes, W::Error> {
        let BlockFile { cache, .. } = &*self.file;
        let value_id = self.value_id(range.start);
        // The value may be cached as part of its whole block, or by itself.
        let cached_block = cache.get(self.all_values_id());
        let from_cached_block = cached_block.map(|values| values.slice(range.clone()));
        if let Some(found) = from_cached_block.or_else(|| cache.get(value_id)) {
            cache.metrics.hits.inc();
            return Ok(found);
        }
        let bytes = self.read(range, wait, is_valid)?;
        cache.insert(value_id, bytes.clone());
        Ok(bytes)
    }

    /// Reads all values of the block. `bytes` is their total size. The values are not added to the
    /// cache, because they are unlikely to be read again soon.
    pub(crate) fn read_values<W: WaitPolicy>(
        &self,
        bytes: usize,
        wait: W,
        is_valid: impl FnOnce(&[u8]) -> bool,
    ) -> Result<Bytes, W::Error> {
        if let Some(found) = self.file.cache.get(self.all_values_id()) {
            self.file.cache.metrics.hits.inc();
            return Ok(found);
        }
        self.read(0..bytes, wait, is_valid)
    }

    /// Reads a byte range of the block's values. Unlike the other reads, it verifies nothing.
    pub(crate) fn read_unchecked(&self, range: Range<usize>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; range.len()];
        self.file.file.read_at(&mut bytes, self.at.values_offset + range.start as u64)?;
        Ok(bytes)
    }

    /// Whether the cache has the entry of [`Self::cache_values`].
    pub(crate) fn has_cached_values(&self) -> bool {
        self.file.cache.contains(self.all_values_id())
    }

    /// Adds all values of the block to the cache, as one entry.
    pub(crate) fn cache_values(&self, values: Bytes) {
        self.file.cache.insert(self.all_values_id(), values);
    }

    /// Starts to read the block's values into the page cache. `bytes` is their total size.
    pub(crate) fn read_ahead(&self, bytes: usize) {
        // Prefetch the surrounding part of the file, unless that was done before.
        self.read_surroundings(bytes);
        if self.file.warm_reads.load(Ordering::Relaxed) < WARM_READS {
            self.file.file.read_ahead(self.at.values_offset, bytes as u64);
        }
    }

    /// Starts to prefetch each window of [`WINDOW_BYTES`] that overlaps the block's values, unless
    /// the window was prefetched before. `bytes` is the total size of the values.
    /// Returns the offset of the last byte that this call has requested.
    pub(crate) fn read_surroundings(&self, bytes: usize) -> Option<u64> {
        let mut last_offset = None;
        let BlockFile { file, windows, .. } = &*self.file;
        let start = self.at.values_offset;
        let end = start + bytes as u64;
        let first_window = start / WINDOW_BYTES;
        let end_window = end.div_ceil(WINDOW_BYTES);
        for window in first_window..end_window {
            let Some(is_prefetched) = windows.get(window as usize) else { continue };
            let was_prefetched = is_prefetched.swap(true, Ordering::Relaxed);
            if !was_prefetched {
                file.read_ahead(window * WINDOW_BYTES, WINDOW_BYTES);
                last_offset = Some(self.file.bytes.min((window + 1) * WINDOW_BYTES) - 1);
            }
        }
        last_offset
    }

    /// Runs `read`, and then prefetches the surroundings of the block's values, if that
    /// [pays off](super::prefetch_credit). `bytes` is the total size of the values.
    pub(crate) fn read_and_prefetch<T>(
        &self,
        read: impl FnOnce() -> T,
        bytes: usize,
        _: MayWait,
    ) -> T {
        let credit = &self.file.cache.prefetch_credit;
        let started = Instant::now();
        let result = read();
        let read_at = Instant::now();
        if credit.earn(read_at - started)
            && let Some(last_offset) = self.read_surroundings(bytes)
        {
            // Waits for the prefetch. An error concerns only a later read of that byte.
            let _ = self.file.file.read_at(&mut [0], last_offset);
            credit.spend(read_at.elapsed());
        }
        result
    }

    /// Whether the page cache has room for values of this size.
    pub(crate) fn fits_page_cache(&self, bytes: u64) -> bool {
        bytes <= self.file.cache.page_cache_bytes
    }

    /// The cache key for the single value that starts `offset` bytes into the block's values.
    fn value_id(&self, offset: usize) -> PartId {
        let offset = self.at.values_offset + offset as u64;
        PartId { file: self.file.number, offset, is_whole_block: false }
    }

    /// The cache key for the entry that holds all values of the block.
    fn all_values_id(&self) -> PartId {
        PartId { file: self.file.number, offset: self.at.values_offset, is_whole_block: true }
    }

    /// Reads a byte range of the block's values from the page cache, or from the disk if `wait`
    /// permits that. The range is damaged if the read fails, or if `is_valid` rejects the bytes.
    pub(crate) fn read<W: WaitPolicy>(
        &self,
        range: Range<usize>,
        wait: W,
        is_valid: impl FnOnce(&[u8]) -> bool,
    ) -> Result<Bytes, W::Error> {
        let BlockFile { file, cache, path, warm_reads, .. } = &*self.file;
        let offset = self.at.values_offset + range.start as u64;
        let timer = cache.metrics.read_seconds.start_timer();
        let read = match file.try_read(offset, range.len()) {
            Ok(Some(bytes)) => {
                warm_reads.fetch_add(1, Ordering::Relaxed);
                Ok(bytes)
            }
            Ok(None) => {
                // The range is not in the page cache.
                warm_reads.store(0, Ordering::Relaxed);
                if let Err(miss) = wait.permission() {
                    timer.stop_and_discard();
                    return Err(miss);
                }
                let mut bytes = vec![0; range.len()];
                file.read_at(&mut bytes, offset).map(|()| bytes)
            }
            Err(error) => Err(error),
        };
        let cause = match read {
            Ok(bytes) if is_valid(&bytes) => {
                cache.metrics.misses.inc();
                return Ok(bytes.into());
            }
            Ok(_) => "CRC mismatch".to_owned(),
            Err(error) => error.to_string(),
        };
        let damaged = DamagedRange { path: path.clone(), offset, bytes: range.len(), cause };
        Err(Damage::from(damaged).into())
    }
}
