//! Stores each volume of a checkpoint as a small sled database.
//!
//! sled writes a new value to its log as a delta of a leaf node, which sled calls a *link*. It
//! writes the value again whenever the leaf is split, or has collected ten links. If keys are
//! inserted in order, each value is thus written three times.
//!
//! To avoid that, this module first inserts all keys with empty values. When the real values
//! follow, no leaf is split or reaches ten links, so each value is written only once.

use std::fs::File;
use std::io::{Read, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::StoreError;
use super::scratch::{self, CONF, DB, ScratchDir};
use super::sled_store::ReadOnly;
use super::volume::{
    CONF_BYTES_MAX, Checksum, NewVolume, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, VolumeEntry,
    VolumeFiles, VolumeLayout, VolumeVisitor, Volumes, check_file, name_of, read_pieces,
};
use crate::disk::{Disk, RealDisk, private_dir, private_file};

/// An in-memory file system (tmpfs) that is also available in containers. It holds the scratch
/// directory when the disk is full.
const MEMORY_DIR: &str = "/dev/shm";

/// Stores each volume of a checkpoint as a directory with the files of one sled database.
#[derive(Debug)]
pub(super) struct SledVolumes {
    pub(super) disk: RealDisk,
    pub(super) root: PathBuf,
    pub(super) read_only: Option<ReadOnly>,
}

impl SledVolumes {
    fn dir_of(&self, number: u64) -> PathBuf {
        self.root.join(name_of(number))
    }
}

impl Volumes for SledVolumes {
    fn create(&self, number: u64, layout: &VolumeLayout) -> Result<Box<dyn NewVolume>, StoreError> {
        let dir = self.dir_of(number);
        let segment_bytes = segment_bytes_for(layout);
        let scratch = ScratchDir::create(&self.disk, &self.root)?;
        let engine = Engine::open(&scratch, segment_bytes, &dir)?;
        insert_keys(&engine, layout.pieces)?;
        Ok(Box::new(NewDatabase { disk: self.disk.clone(), dir, segment_bytes, engine, scratch }))
    }

    fn read(&self, entry: &VolumeEntry, f: VolumeVisitor<'_>) -> Result<(), StoreError> {
        let dir = self.dir_of(entry.number);
        if !self.read_only.as_ref().is_some_and(|read_only| read_only.is_salvage) {
            check_conf(entry, &dir)?;
        }
        // Copies the database to a scratch directory, and opens the copy.
        let open_copy = |scratch: Result<ScratchDir, StoreError>| {
            let scratch = scratch?;
            copy_db(entry, &dir, &scratch)?;
            let engine = Engine::open(&scratch, entry.segment_bytes, &dir)?;
            Ok::<_, StoreError>((engine, scratch))
        };
        let open_in = |dir: &Path| open_copy(ScratchDir::create_private(&self.disk, dir));
        let open_elsewhere =
            || open_in(Path::new(MEMORY_DIR)).or_else(|_| open_in(&std::env::temp_dir()));
        let (engine, _scratch) = match &self.read_only {
            Some(read_only) => open_elsewhere().or_else(|_| open_in(&read_only.scratch_dir))?,
            None => match open_copy(ScratchDir::create(&self.disk, &self.root)) {
                // A member must be able to start on a full disk, so try other file systems.
                Err(error) if error.is_disk_full() => open_elsewhere().or(Err(error))?,
                opened => opened?,
            },
        };
        // Rebind the engine, so that it is dropped before the scratch directory.
        let mut engine = engine;
        let piece_at = |index: u32| {
            let piece = engine.run(|db| db.get(index.to_be_bytes()))?;
            Ok(piece.map(Bytes::from_owner))
        };
        read_pieces(entry, &dir, piece_at, f)?;
        engine.close()
    }

    fn remove(&self, number: u64) -> Result<(), StoreError> {
        let dir = self.dir_of(number);
        scratch::remove_dir(&self.disk, &dir).map_err(StoreError::io("remove", &dir))
    }

    fn remove_temporary(&self) -> Result<(), StoreError> {
        scratch::remove(&self.disk, &self.root)
    }
}

/// Upper bound for the bytes that sled adds to each value in its log file: the key, the length
/// fields, and the headers of the log message and of the log segment.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// Chooses the size of sled's log segments: about an eighth of the data, but at least four times
/// the largest value. The minimum is needed because sled writes a value to a separate file if it
/// exceeds a quarter of a segment.
fn segment_bytes_for(layout: &VolumeLayout) -> u32 {
    let required_bytes = 4 * (layout.piece_bytes_max + RECORD_OVERHEAD_BYTES);
    let eighth_of_volume = usize::try_from(layout.block_bytes / 8).unwrap_or(usize::MAX);
    let wanted_bytes = required_bytes.max(eighth_of_volume);
    let capped_bytes = wanted_bytes.min(SEGMENT_BYTES_MAX as usize);
    let rounded_bytes = capped_bytes.next_power_of_two() as u32;
    rounded_bytes.max(SEGMENT_BYTES_MIN)
}

/// Wraps a sled database, and converts sled's panics to errors.
struct Engine {
    db: Option<sled::Db>,
    /// Kept until the database is closed, because dropping sled's configuration may remove the
    /// database's directory.
    _config: sled::Config,
    volume: PathBuf,
}

/// Size of sled's cache. It can be small, because only the leaf that is being written or read needs
/// to be cached.
const CACHE_BYTES: u64 = 8 << 20;

impl Engine {
    fn open(scratch: &ScratchDir, segment_bytes: u32, volume: &Path) -> Result<Self, StoreError> {
        let config = sled::Config::new()
            .path(scratch.dir())
            // Unless the database is temporary, sled calls `sync_file_range`, and fails on systems
            // that forbid this system call.
            .temporary(true)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .mode(sled::Mode::HighThroughput)
            .segment_size(segment_bytes as usize);
        let db = catch_panic(volume, || config.open())?;
        Ok(Self { db: Some(db), _config: config, volume: volume.to_owned() })
    }

    /// Runs `f` on the database, and converts sled's error or panic to a [`StoreError`].
    fn run<T>(&self, f: impl FnOnce(&sled::Db) -> sled::Result<T>) -> Result<T, StoreError> {
        let db = self.db.as_ref().expect("the database is open");
        catch_panic(&self.volume, || f(db))
    }

    fn close(&mut self) -> Result<(), StoreError> {
        let db = self.db.take();
        catch_panic(&self.volume, || {
            drop(db);
            Ok(())
        })
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::debug!(%error, "failed to close sled database");
        }
    }
}

/// Runs a sled operation, and converts its error or panic to a [`StoreError`] for `volume`.
fn catch_panic<T>(volume: &Path, f: impl FnOnce() -> sled::Result<T>) -> Result<T, StoreError> {
    let failed = |reason| StoreError::Engine { volume: volume.to_owned(), reason };
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(Err(sled::Error::Io(error))) => Err(StoreError::io("run sled for", volume)(error)),
        Ok(result) => result.map_err(|e| failed(e.to_string())),
        Err(panic) => {
            // The message of a panic is either a `String` or a `&str`.
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(failed(format!("panic: {}", text.unwrap_or("unknown"))))
        }
    }
}

/// Number of dummy keys that are inserted after the real keys, to keep the real keys out of sled's
/// last leaf node.
///
/// sled splits a leaf with more than 16 keys into one leaf with 9 keys and one with the rest. So
/// only the last leaf can have more than 9 keys, or updates that are not merged into it yet. In
/// both cases, sled could write the values of that leaf a second time.
const SPARE_KEYS: u32 = 17;

/// Inserts all keys with empty values first, so that sled later writes each real value only once.
/// The module documentation explains why.
fn insert_keys(engine: &Engine, pieces: u32) -> Result<(), StoreError> {
    engine.run(|db| {
        for index in 0..pieces + SPARE_KEYS {
            let empty_value: &[u8] = &[];
            db.insert(index.to_be_bytes(), empty_value)?;
        }
        Ok(())
    })
}

/// A database that is being written, in the scratch directory.
struct NewDatabase {
    disk: RealDisk,
    dir: PathBuf,
    segment_bytes: u32,
    engine: Engine,
    // Fields are dropped in order: the database must be closed before its directory is removed.
    scratch: ScratchDir,
}

impl NewVolume for NewDatabase {
    fn put(&mut self, index: u32, piece: Vec<u8>) -> Result<(), StoreError> {
        self.engine.run(|db| db.insert(index.to_be_bytes(), piece)).map(|_| ())
    }

    /// Copies the finished database to the volume's directory.
    fn finish(self: Box<Self>) -> Result<VolumeFiles, StoreError> {
        let Self { disk, dir, segment_bytes, mut engine, scratch } = *self;
        engine.run(|db| db.flush())?;
        check_no_blobs(&scratch, &dir)?;
        let conf_path = scratch.dir().join(CONF);
        let conf_bytes = std::fs::read(&conf_path).map_err(StoreError::io("read", &conf_path))?;
        engine.close()?;
        disk.check(&dir).map_err(StoreError::io("create", &dir))?;
        private_dir().create(&dir).map_err(StoreError::io("create", &dir))?;
        let db = write_file(&disk, &dir.join(DB), |write| scratch.read_db(write))?;
        let conf = write_file(&disk, &dir.join(CONF), |write| write(&conf_bytes))?;
        let synced = File::open(&dir).and_then(|dir| dir.sync_all());
        synced.map_err(StoreError::io("fsync", &dir))?;
        Ok(VolumeFiles { segment_bytes, db, conf })
    }
}

/// Checks that sled has written no record to a separate file (a blob), because blobs are not copied
/// to the volume. The segment size is chosen to prevent blobs.
fn check_no_blobs(scratch: &ScratchDir, volume: &Path) -> Result<(), StoreError> {
    let blobs = scratch.dir().join("blobs");
    let mut entries = std::fs::read_dir(&blobs).map_err(StoreError::io("list", &blobs))?;
    match entries.next() {
        None => Ok(()),
        Some(_) => Err(StoreError::Engine {
            volume: volume.to_owned(),
            reason: "a record is in a separate file".to_owned(),
        }),
    }
}

/// A callback that appends bytes to a file.
type Write<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), StoreError>;

/// Creates a file, fills it, syncs it, and returns its checksum. `content` is called once with a
/// callback, through which it writes the bytes.
///
/// The file is then dropped from the page cache, so that reading it back verifies the bytes on the
/// disk.
fn write_file(
    disk: &RealDisk,
    path: &Path,
    content: impl FnOnce(Write<'_>) -> Result<(), StoreError>,
) -> Result<Checksum, StoreError> {
    disk.check(path).map_err(StoreError::io("create", path))?;
    let mut file =
        private_file().create_new(true).open(path).map_err(StoreError::io("create", path))?;
    let mut length = 0;
    let mut crc = 0;
    content(&mut |bytes| {
        length += bytes.len() as u64;
        crc = crc32c::crc32c_append(crc, bytes);
        file.write_all(bytes).map_err(StoreError::io("write", path))
    })?;
    file.sync_all().map_err(StoreError::io("fsync", path))?;
    drop_from_cache(&file);
    Ok(Checksum { length, crc })
}

/// Asks the kernel to drop a file from the page cache. This is only a hint, so errors are ignored.
fn drop_from_cache(file: &File) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = file;
}

/// Checks the length and CRC of the volume's sled configuration file against `entry`.
fn check_conf(entry: &VolumeEntry, dir: &Path) -> Result<(), StoreError> {
    let path = dir.join(CONF);
    let mut conf = Vec::new();
    // Read one byte more than the maximum, so that a file that is too long fails the check.
    open_to_read(&path)?
        .take(CONF_BYTES_MAX + 1)
        .read_to_end(&mut conf)
        .map_err(StoreError::io("read", &path))?;
    let found = Checksum { length: conf.len() as u64, crc: crc32c::crc32c(&conf) };
    check_file(&path, entry.conf, found)
}

/// Copies the volume's database file to the scratch directory, and checks its length and CRC
/// against `entry`.
fn copy_db(entry: &VolumeEntry, dir: &Path, scratch: &ScratchDir) -> Result<(), StoreError> {
    let path = dir.join(DB);
    let mut db = open_to_read(&path)?;
    let length = db.metadata().map_err(StoreError::io("stat", &path))?.len();
    if length != entry.db.length {
        let reason = format!("it has {length} bytes instead of {}", entry.db.length);
        return Err(StoreError::damaged(&path, None, reason));
    }
    let found = scratch.fill_db(&mut db, &path)?;
    drop_from_cache(&db);
    check_file(&path, entry.db, found)
}

/// Opens a file of a volume. These files are never opened for writing.
fn open_to_read(path: &Path) -> Result<File, StoreError> {
    File::open(path).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => StoreError::missing(path),
        _ => StoreError::io("open", path)(e),
    })
}
