//! Finished block files, and reads from them.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::WaitPolicy;
use super::cache::{PartId, ValueCache};
use crate::disk::{Disk, DiskFile, RealDisk};

const PREFIX: &str = "blocks-";

/// Disk space that rewriting leaves free, for one WAL segment and for the writes up to the next
/// checkpoint.
const RESERVE_BYTES: u64 = 48 << 20;

/// Size of a full block file during an import.
const IMPORT_FILE_BYTES: u64 = 64 << 20;

/// A range over many blocks prefetches a file into the page cache in windows of this size. Large
/// reads are better, because cloud volumes limit the IOPS.
const WINDOW_BYTES: u64 = 1 << 20;

/// Options of [`BlockFiles`].
#[derive(Clone, Copy, Debug)]
pub struct BlockFilesOptions {
    /// A file is full when it has this many bytes.
    pub file_bytes: u64,
    /// Whether a writer that is not urgent pauses after each write, for as long as the write took.
    pub is_paced: bool,
}

/// The block files in a directory. Only one process may use it.
pub struct BlockFiles {
    pub(super) disk: Arc<dyn Disk>,
    dir: PathBuf,
    pub(super) cache: Arc<ValueCache>,
    pub(super) options: BlockFilesOptions,
    /// Number of the next file. Numbers are never reused while the process runs.
    next_number: AtomicU64,
    /// The files that are being written or read.
    in_use: Mutex<BTreeMap<u64, Weak<FileUse>>>,
}

/// Exists as long as a file is being written or read.
#[derive(Debug)]
pub(super) struct FileUse;

impl fmt::Debug for BlockFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockFiles").field(&self.dir).finish()
    }
}

impl BlockFiles {
    /// Creates a directory for the block files of an imported state. A later checkpoint lists these
    /// files.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub fn for_import(dir: &Path) -> io::Result<Arc<Self>> {
        let disk = RealDisk { unsafe_no_fsync: false };
        disk.create_dir(dir)?;
        let options = BlockFilesOptions { file_bytes: IMPORT_FILE_BYTES, is_paced: false };
        let values = Arc::new(ValueCache::without_metrics(0));
        Self::new(Arc::new(disk), dir, values, options).map(Arc::new)
    }

    /// The files in `dir`, which must exist.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        cache: Arc<ValueCache>,
        options: BlockFilesOptions,
    ) -> io::Result<Self> {
        let files = Self {
            disk,
            dir: dir.to_path_buf(),
            cache,
            options,
            next_number: AtomicU64::new(0),
            in_use: Mutex::default(),
        };
        let next = files.numbers()?.last().map_or(1, |last| last + 1);
        files.next_number.store(next, Ordering::Relaxed);
        Ok(files)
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

    fn mark_in_use(&self, number: u64) -> Arc<FileUse> {
        let mut in_use = self.in_use.lock();
        let mark = in_use.get(&number).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(FileUse));
        in_use.insert(number, Arc::downgrade(&mark));
        in_use.retain(|_, file| file.strong_count() > 0);
        mark
    }

    /// Whether a file is being written or read.
    pub(crate) fn is_in_use(&self, number: u64) -> bool {
        self.in_use.lock().get(&number).is_some_and(|file| file.strong_count() > 0)
    }

    /// Memory of the values that are cached.
    pub fn cached_bytes(&self) -> u64 {
        self.cache.bytes()
    }

    /// The limit of the values that wait in memory for a checkpoint.
    pub(crate) fn unsaved_bytes_max(&self) -> u64 {
        self.cache.unsaved_bytes_max
    }

    /// Ends the process because a file cannot be written.
    pub(crate) fn fail_write(&self, error: &io::Error) -> ! {
        self.cache.fail(&format!("cannot write blocks in {}: {error}", self.dir.display()))
    }

    /// The bytes that may be rewritten to free space, while `unsaved_bytes` wait for a checkpoint.
    pub(crate) fn room_to_rewrite(&self, unsaved_bytes: u64) -> u64 {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        free.saturating_sub(RESERVE_BYTES + unsaved_bytes)
    }

    /// Whether the disk can take `unsaved_bytes` and still has room for the WAL: either the reserve
    /// stays free, or the bytes are less than an eighth of the free space.
    pub(crate) fn has_room_to_save(&self, unsaved_bytes: u64) -> bool {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        self.room_to_rewrite(unsaved_bytes) > 0 || unsaved_bytes < free / 8
    }

    /// Size of a full file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.options.file_bytes
    }

    /// The numbers of all files, in order.
    pub(crate) fn numbers(&self) -> io::Result<Vec<u64>> {
        let number_of = |name: &String| {
            let digits = name.strip_prefix(PREFIX).filter(|digits| digits.len() == 16)?;
            u64::from_str_radix(digits, 16).ok()
        };
        let mut numbers: Vec<u64> =
            self.disk.list(&self.dir)?.iter().filter_map(number_of).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub(crate) fn open(&self, number: u64) -> io::Result<Arc<BlockFile>> {
        let path = self.path(number);
        let file = self.disk.open_to_read(&path)?;
        let bytes = file.len()?;
        let cache = Arc::clone(&self.cache);
        let _in_use = self.mark_in_use(number);
        let windows = (0..bytes.div_ceil(WINDOW_BYTES)).map(|_| AtomicBool::new(false)).collect();
        Ok(Arc::new(BlockFile { number, path, bytes, file, windows, cache, _in_use }))
    }

    /// Removes a file. Its blocks stay readable while the file is open. The removal need not be
    /// durable: the next start removes unused files.
    pub(crate) fn remove(&self, number: u64) -> io::Result<()> {
        match self.disk.remove(&self.path(number)) {
            // The receiver of a snapshot removes its files itself when the transfer fails.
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
    /// Whether each window was prefetched. A window is prefetched only once: if the store exceeds
    /// the page cache, the window may be evicted before its other values are needed.
    windows: Box<[AtomicBool]>,
    cache: Arc<ValueCache>,
    _in_use: Arc<FileUse>,
}

impl fmt::Debug for BlockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockFile").field(&self.path).finish()
    }
}

/// Where the parts of a block are in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(crate) struct PlaceInFile {
    pub(crate) values_offset: u64,
    pub(crate) keys_offset: u64,
    pub(crate) keys_bytes: u32,
    /// CRC32C of the key part.
    pub(crate) keys_crc: u32,
}

/// Where a block is on disk.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) file: Arc<BlockFile>,
    pub(crate) at: PlaceInFile,
}

impl Place {
    /// Reads the key part. Only needed at startup, because key parts stay in memory.
    pub(crate) fn read_keys(&self) -> io::Result<Bytes> {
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

    /// Reads one value, in the range `at` of the value part.
    pub(crate) fn read_value<W: WaitPolicy>(
        &self,
        at: Range<usize>,
        wait: W,
        is_valid: impl FnOnce(&[u8]) -> bool,
    ) -> Result<Bytes, W::Miss> {
        let BlockFile { cache, .. } = &*self.file;
        let value = self.part(at.start, false);
        let cached = cache.get(self.part(0, true)).map(|all| all.slice(at.clone()));
        if let Some(found) = cached.or_else(|| cache.get(value)) {
            cache.metrics.hits.inc();
            return Ok(found);
        }
        let bytes = self.read(at, wait, is_valid)?;
        cache.insert(value, bytes.clone());
        Ok(bytes)
    }

    /// Reads all values, which take `bytes` bytes. Does not cache them: they are not likely to be
    /// read again soon.
    pub(crate) fn read_values<W: WaitPolicy>(
        &self,
        bytes: usize,
        wait: W,
        is_valid: impl FnOnce(&[u8]) -> bool,
    ) -> Result<Bytes, W::Miss> {
        if let Some(found) = self.file.cache.get(self.part(0, true)) {
            self.file.cache.metrics.hits.inc();
            return Ok(found);
        }
        self.read(0..bytes, wait, is_valid)
    }

    /// Caches all values.
    pub(crate) fn cache_values(&self, values: Bytes) {
        self.file.cache.insert(self.part(0, true), values);
    }

    /// Starts to read all values into the page cache.
    pub(crate) fn read_ahead(&self, bytes: usize) {
        self.read_surroundings(bytes);
        self.file.file.read_ahead(self.at.values_offset, bytes as u64);
    }

    /// Starts to prefetch the windows that contain the value part, which takes `bytes` bytes.
    pub(crate) fn read_surroundings(&self, bytes: usize) {
        let BlockFile { file, windows, .. } = &*self.file;
        let start = self.at.values_offset;
        for window in start / WINDOW_BYTES..(start + bytes as u64).div_ceil(WINDOW_BYTES) {
            let Some(is_read_ahead) = windows.get(window as usize) else { continue };
            if !is_read_ahead.swap(true, Ordering::Relaxed) {
                file.read_ahead(window * WINDOW_BYTES, WINDOW_BYTES);
            }
        }
    }

    fn part(&self, offset: usize, is_whole_block: bool) -> PartId {
        let offset = self.at.values_offset + offset as u64;
        PartId { file: self.file.number, offset, is_whole_block }
    }

    fn read<W: WaitPolicy>(
        &self,
        at: Range<usize>,
        wait: W,
        is_valid: impl FnOnce(&[u8]) -> bool,
    ) -> Result<Bytes, W::Miss> {
        let BlockFile { file, cache, path, .. } = &*self.file;
        let offset = self.at.values_offset + at.start as u64;
        let timer = cache.metrics.read_seconds.start_timer();
        let read = match file.try_read(offset, at.len()) {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => {
                if let Err(miss) = wait.permission() {
                    timer.stop_and_discard();
                    return Err(miss);
                }
                let mut bytes = vec![0; at.len()];
                file.read_at(&mut bytes, offset).map(|()| bytes)
            }
            Err(error) => Err(error),
        };
        let reason = match read {
            Ok(bytes) if is_valid(&bytes) => {
                cache.metrics.misses.inc();
                return Ok(bytes.into());
            }
            Ok(_) => "CRC mismatch".to_owned(),
            Err(error) => error.to_string(),
        };
        cache.fail(&format!(
            "cannot read {} bytes at byte {offset} of {}: {reason}; restore a snapshot into a new \
             data directory, or move this member's data away and start it with 'castd join'",
            at.len(),
            path.display()
        ))
    }
}
