//! An in-memory disk that simulates power loss. After a power loss, a random choice decides for
//! each unsynced sector whether its new content survives.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::inode::{FlippedBit, Inode};
use crate::disk::{Disk, DiskFile};
use crate::pinned::{DirFault, ForbiddenDir};

/// Names of the files in a directory, and their inode numbers.
type Names = BTreeMap<String, u64>;

/// A simulated directory. Its entries need a sync to become durable, but the directory itself is
/// durable as soon as it is created.
#[derive(Clone, Default)]
struct Directory {
    current: Names,
    durable: Names,
    /// The states that `current` has had since the last sync: one copy per change, oldest first.
    unsynced: Vec<Names>,
}

impl Directory {
    fn record_change(&mut self) {
        self.unsynced.push(self.current.clone());
    }

    /// Makes the newest state in `unsynced` durable.
    fn sync(&mut self) {
        if let Some(last) = self.unsynced.pop() {
            self.durable = last;
            self.unsynced.clear();
        }
    }

    /// Simulates a power failure: keeps the first `n` unsynced changes, for a random `n`, and loses
    /// the rest.
    fn crash(&mut self, rng: &mut StdRng) {
        let kept = rng.random_range(0..=self.unsynced.len());
        self.unsynced.truncate(kept);
        self.sync();
        self.current = self.durable.clone();
    }

    /// The inode numbers of all files that this directory lists now, or may list after a power
    /// failure.
    fn inodes(&self) -> impl Iterator<Item = u64> {
        let all = self.unsynced.iter().chain([&self.current, &self.durable]);
        all.flat_map(|names| names.values().copied())
    }
}

/// How the directories of a [`SimDisk`] are out of reach. Open files still work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirLoss {
    /// They were moved away.
    Moved,
    /// They belong to another user.
    Forbidden,
}

#[derive(Default)]
struct State {
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    directories: BTreeMap<PathBuf, Directory>,
    /// Number of further operations that succeed before all operations fail. `None` if no failure
    /// is scheduled.
    operations_left: Option<u64>,
    /// Size of all files in bytes.
    used: u64,
    /// Upper limit of `used`.
    capacity: Option<u64>,
    syncs: u64,
    prefetches: u64,
    writes: u64,
    loss: Option<DirLoss>,
    /// The directories that the running process watches.
    watched: BTreeSet<PathBuf>,
}

impl State {
    /// As [`Self::begin_operation`], for an operation that looks up a path.
    fn begin_lookup(&mut self) -> io::Result<()> {
        match self.loss {
            Some(DirLoss::Moved) => Err(ErrorKind::NotFound.into()),
            Some(DirLoss::Forbidden) => Err(ErrorKind::PermissionDenied.into()),
            None => self.begin_operation(),
        }
    }

    /// Decrements `operations_left`, or returns a simulated I/O error if it is already 0.
    fn begin_operation(&mut self) -> io::Result<()> {
        match &mut self.operations_left {
            Some(0) => Err(io::Error::other("simulated failure")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// The parent directory of `path`, and the file name in that directory.
    fn directory(&mut self, path: &Path) -> io::Result<(&mut Directory, String)> {
        let (parent, name) = split(path)?;
        let directory = self.directories.get_mut(parent).ok_or(ErrorKind::NotFound)?;
        Ok((directory, name))
    }

    /// The inode number of the file at `path`.
    fn find(&self, path: &Path) -> io::Result<u64> {
        let (parent, name) = split(path)?;
        let found = self.directories.get(parent).and_then(|directory| directory.current.get(&name));
        found.copied().ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// The inode with this number. It must be in use: listed in a directory, or open.
    fn inode(&mut self, number: u64) -> &mut Inode {
        self.inodes.get_mut(&number).expect("an inode in use is never freed")
    }

    fn write(&mut self, number: u64, bytes: &[u8], offset: usize) {
        self.used += self.inode(number).write(bytes, offset);
    }

    /// Fails when the disk has no space for `bytes` more bytes.
    fn check_space(&self, bytes: u64) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if self.used.saturating_add(bytes) > capacity => {
                Err(ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    /// Frees each inode that is not open and that no directory lists, either now or after a
    /// possible power failure. Then recomputes `used`.
    fn free_unreachable(&mut self) {
        let named: BTreeSet<u64> = self.directories.values().flat_map(Directory::inodes).collect();
        self.inodes.retain(|number, inode| inode.is_open() || named.contains(number));
        self.used = self.inodes.values().map(|inode| inode.len() as u64).sum();
    }

    /// The path and the inode number of every file.
    fn files(&self) -> impl Iterator<Item = (PathBuf, u64)> {
        self.directories.iter().flat_map(|(dir, directory)| {
            directory.current.iter().map(|(name, number)| (dir.join(name), *number))
        })
    }
}

/// Splits a path into its parent directory and its file name.
fn split(path: &Path) -> io::Result<(&Path, String)> {
    let parent = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let name = path.file_name().and_then(|name| name.to_str()).ok_or(ErrorKind::InvalidInput)?;
    Ok((parent, name.to_owned()))
}

/// Numbers of operations on the files of a [`SimDisk`], including failed operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IoCounts {
    /// Number of file syncs.
    pub syncs: u64,
    /// Number of file writes.
    pub writes: u64,
}

/// The simulated disk; clones share it.
///
/// The content of a file is durable after a sync of the file. A created, renamed or removed name is
/// durable after a sync of its directory.
///
/// After a power failure, each unsynced sector holds one of the versions that it has had since the
/// last sync, chosen at random. Each directory keeps its first `n` unsynced changes, for a random
/// `n`.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimDisk").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}

impl SimDisk {
    /// An empty disk that never fails and has no size limit.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure; `seed` determines what survives. Operations succeed again
    /// afterwards. A size limit remains.
    pub fn crash(&self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut state = self.state.lock();
        for inode in state.inodes.values_mut() {
            inode.crash(&mut rng);
        }
        for directory in state.directories.values_mut() {
            directory.crash(&mut rng);
        }
        state.operations_left = None;
        state.free_unreachable();
    }

    /// Simulates the end of the process without a power failure: all writes survive, synced or
    /// not. Operations succeed again afterwards. A size limit remains.
    pub fn kill(&self) {
        self.state.lock().operations_left = None;
    }

    /// Lets the next `operations` operations succeed, and fails all later operations until
    /// [`crash`](Self::crash) or [`kill`](Self::kill) is called. A failed write may have written a
    /// part of its data.
    pub fn fail_after(&self, operations: u64) {
        self.state.lock().operations_left = Some(operations);
    }

    /// Number of calls of [`DiskFile::read_ahead`].
    pub fn prefetches(&self) -> u64 {
        self.state.lock().prefetches
    }

    /// Whether [`fail_after`](Self::fail_after) has scheduled a failure, which may already have
    /// begun.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.state.lock().operations_left.is_some()
    }

    /// Takes the directories away, or with `None` gives them back.
    pub fn set_loss(&self, loss: Option<DirLoss>) {
        self.state.lock().loss = loss;
    }

    /// How the directories are out of reach, if they are.
    #[must_use]
    pub fn loss(&self) -> Option<DirLoss> {
        self.state.lock().loss
    }

    /// Ends the watches of a process that has ended.
    pub fn end_watches(&self) {
        self.state.lock().watched.clear();
    }

    /// Limits the free space to `bytes`. Removing a file frees its space only once its directory is
    /// synced.
    pub fn limit_bytes(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.capacity = Some(state.used.saturating_add(bytes));
    }

    /// Removes the size limit.
    pub fn lift_limit(&self) {
        self.state.lock().capacity = None;
    }

    /// Size of all files in bytes, including removed files that are open or may reappear after a
    /// power failure.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.state.lock().used
    }

    /// Flips one random bit of a random file, in both the current and the durable content. With a
    /// probability of 3/4, the bit is in a non-zero byte, if the file has one. Returns a
    /// description of the bit's position, or `None` when all files are empty.
    pub fn flip_bit(&self, seed: u64) -> Option<String> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut state = self.state.lock();
        let mut files = Vec::new();
        for (path, number) in state.files() {
            let has_content = state.inodes.get(&number).is_some_and(|inode| inode.len() > 0);
            if has_content {
                files.push((path, number));
            }
        }
        if files.is_empty() {
            return None;
        }
        let (path, number) = files.swap_remove(rng.random_range(0..files.len()));
        let FlippedBit { offset, bit } = state.inode(number).flip_bit(&mut rng);
        Some(format!("{}: bit {bit} of byte {offset}", path.display()))
    }

    /// Number of syncs and writes of files so far.
    #[must_use]
    pub fn syncs_and_writes(&self) -> IoCounts {
        let state = self.state.lock();
        IoCounts { syncs: state.syncs, writes: state.writes }
    }

    /// The current content of a file; `None` if it does not exist.
    #[must_use]
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        let number = state.find(path).ok()?;
        Some(state.inode(number).content().to_vec())
    }

    /// Replaces the content of an existing file, durably.
    ///
    /// # Errors
    /// When the file does not exist.
    pub fn set_content(&self, path: &Path, bytes: Vec<u8>) -> io::Result<()> {
        let mut state = self.state.lock();
        let number = state.find(path)?;
        state.inode(number).replace(bytes);
        state.free_unreachable();
        Ok(())
    }

    /// Copies the disk. The copy has no scheduled failure and no size limit.
    #[must_use]
    pub fn fork(&self) -> Self {
        let state = self.state.lock();
        let mut copy = State {
            inodes: state.inodes.iter().map(|(number, inode)| (*number, inode.copy())).collect(),
            next_inode: state.next_inode,
            directories: state.directories.clone(),
            ..State::default()
        };
        copy.free_unreachable();
        Self { state: Arc::new(Mutex::new(copy)) }
    }

    /// The paths of all files that end in `suffix`, in order.
    #[must_use]
    pub fn files(&self, suffix: &str) -> Vec<PathBuf> {
        let state = self.state.lock();
        let paths = state.files().map(|(path, _)| path);
        paths.filter(|path| path.to_string_lossy().ends_with(suffix)).collect()
    }

    fn open_inode(&self, state: &mut State, number: u64) -> Box<dyn DiskFile> {
        state.inode(number).open();
        Box::new(SimFile { disk: self.clone(), number })
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_lookup()?;
        for dir in dir.ancestors() {
            state.directories.entry(dir.to_path_buf()).or_default();
        }
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.begin_lookup()?;
        let number = state.next_inode;
        let (directory, name) = state.directory(path)?;
        if directory.current.contains_key(&name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        directory.current.insert(name, number);
        directory.record_change();
        state.next_inode += 1;
        state.inodes.insert(number, Inode::default());
        Ok(self.open_inode(&mut state, number))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.begin_lookup()?;
        let number = state.find(path)?;
        Ok(self.open_inode(&mut state, number))
    }

    /// Renames a file within its directory. A move to another directory is not supported, because
    /// it would have to change two directories atomically.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_lookup()?;
        if from.parent() != to.parent() {
            return Err(ErrorKind::CrossesDevices.into());
        }
        let (_, new_name) = split(to)?;
        let (directory, old_name) = state.directory(from)?;
        let number = directory.current.remove(&old_name).ok_or(ErrorKind::NotFound)?;
        directory.current.insert(new_name, number);
        directory.record_change();
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_lookup()?;
        let (directory, name) = state.directory(path)?;
        directory.current.remove(&name).ok_or(ErrorKind::NotFound)?;
        directory.record_change();
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut state = self.state.lock();
        state.begin_lookup()?;
        let directory = state.directories.get(dir).ok_or(ErrorKind::NotFound)?;
        Ok(directory.current.keys().cloned().collect())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        state.directories.get_mut(dir).ok_or(ErrorKind::NotFound)?.sync();
        state.free_unreachable();
        Ok(())
    }

    fn watch(&self, dir: &Path) -> io::Result<()> {
        self.state.lock().watched.insert(dir.to_owned());
        Ok(())
    }

    fn is_watched(&self, dir: &Path) -> bool {
        self.state.lock().watched.contains(dir)
    }

    fn is_lost(&self, dir: &Path) -> bool {
        self.is_watched(dir) && self.loss().is_some()
    }

    fn inspect(&self) -> Option<DirFault> {
        let state = self.state.lock();
        let dir = state.watched.first()?;
        Some(match state.loss? {
            DirLoss::Moved => DirFault::Missing(dir.clone()),
            DirLoss::Forbidden => {
                DirFault::Forbidden(Box::new(ForbiddenDir { path: dir.clone(), metadata: None }))
            }
        })
    }
}

struct SimFile {
    disk: SimDisk,
    number: u64,
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.disk.state.lock().inode(self.number).close();
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state.lock().inode(self.number).len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let start = offset as usize;
        let content = state.inode(self.number).content();
        let bytes = content.get(start..start + buffer.len()).ok_or(ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn read_ahead(&self, _offset: u64, _length: u64) {
        self.disk.state.lock().prefetches += 1;
    }

    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.writes += 1;
        let start = offset as usize;
        let number = self.number;
        // A failed write is torn: half of it reaches the file.
        if let Err(error) = state.begin_operation() {
            let half = bytes.len() / 2;
            state.write(number, &bytes[..half], start);
            return Err(error);
        }
        let length = state.inode(number).len();
        let growth = (start + bytes.len()).saturating_sub(length);
        state.check_space(growth as u64)?;
        state.write(number, bytes, start);
        Ok(())
    }

    /// Checks that there is space, but does not reserve it.
    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.begin_operation()?;
        let length = state.inode(self.number).len() as u64;
        state.check_space(bytes.saturating_sub(length))
    }

    fn forget_cache(&self) {}

    fn sync_data(&mut self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.syncs += 1;
        state.begin_operation()?;
        state.inode(self.number).sync();
        Ok(())
    }
}
