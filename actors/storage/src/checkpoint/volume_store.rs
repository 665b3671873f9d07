//! Writes and loads checkpoints. A checkpoint has three parts:
//!
//! - Block files, which hold the records.
//! - A volume (a small database), whose [`Directory`] tells where each block is in those files.
//! - A manifest, which names the volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::Reclaim;
use super::StoreError;
use super::dir::CheckpointDir;
use super::directory::{BlockEntry, Directory};
use super::manifest::{self, Found, Manifest};
use super::plan::{FileUse, Limits, files_to_rewrite};
use super::scratch::{CONF, DB};
use super::store::{
    CheckpointInfo, CheckpointJob, CheckpointStore, CheckpointWritten, LoadVisitor,
};
use super::volume::{self, VolumeEntry, Volumes};
use crate::block_file::{BlockFile, BlockFiles, Place};
use crate::codec::CodecError;
use crate::mvcc::{Block, LogBlock, SavedBlocks, View};
use crate::pinned::{DirFault, NeededFile};
use crate::{LogIndex, Revision, Term};

/// A checkpoint with [`Reclaim::Brief`] copies at most the usual limit divided by this number.
const BRIEF_REWRITE_DIVISOR: u64 = 8;

/// The implementation of [`CheckpointStore`]. It works with any [`Volumes`] backend: sled, or plain
/// files on a simulated disk. Only one process at a time may open the store's directory.
#[derive(Debug)]
pub(crate) struct VolumeStore {
    dir: CheckpointDir,
    volumes: Box<dyn Volumes>,
    files: Arc<BlockFiles>,
    limits: Limits,
    /// The current manifest.
    manifest: Option<Manifest>,
    manifest_bytes: u64,
    /// The current checkpoint's encoded state other than key-value records, such as leases and
    /// members.
    meta: Bytes,
    /// The locations of the current checkpoint's blocks. `load` empties this list.
    blocks: Vec<BlockEntry>,
    /// The sled databases that `load` must read blocks from. Only a checkpoint in the older format
    /// has blocks there instead of in block files. `load` empties this list.
    volumes_with_blocks: Vec<VolumeEntry>,
    /// The block files of the current checkpoint, by file number.
    listed: BTreeMap<u64, Arc<BlockFile>>,
    /// Block files that were unlinked, but may still have readers. The last close of such a file
    /// frees its disk space, which can take long. Keeping a reference here ensures that the last
    /// close does not happen on a thread that runs async tasks.
    removed: Vec<Arc<BlockFile>>,
    /// The number that the next new volume gets in its name.
    next_number: u64,
    /// If set, this many calls of `crash_point` succeed, and the next call simulates a crash.
    #[cfg(test)]
    pub(super) crash_after: Option<u32>,
}

/// The files of a checkpoint that is not committed yet.
struct NewFiles {
    saved: SavedBlocks,
    /// All block files of the checkpoint, including the files that earlier checkpoints wrote.
    files: BTreeMap<u64, Arc<BlockFile>>,
    manifest: Manifest,
    manifest_file: Vec<u8>,
}

impl VolumeStore {
    /// Reads the manifest in `dir` and the locations of the blocks, and opens the block files.
    pub(super) fn open_to_read(
        dir: CheckpointDir,
        volumes: Box<dyn Volumes>,
        files: Arc<BlockFiles>,
        limits: Limits,
    ) -> Result<Self, StoreError> {
        let found = manifest::read(&dir)?;
        let mut store = Self {
            dir,
            volumes,
            files,
            limits,
            manifest: None,
            manifest_bytes: 0,
            meta: Bytes::new(),
            blocks: Vec::new(),
            volumes_with_blocks: Vec::new(),
            listed: BTreeMap::new(),
            removed: Vec::new(),
            next_number: 1,
            #[cfg(test)]
            crash_after: None,
        };
        if let Some(found) = found {
            store.use_manifest(found)?;
        }
        Ok(store)
    }

    /// Opens the checkpoint in `dir`, and removes files that a crash has left behind.
    pub(crate) fn open(
        dir: CheckpointDir,
        volumes: Box<dyn Volumes>,
        files: Arc<BlockFiles>,
        limits: Limits,
    ) -> Result<Self, StoreError> {
        let mut store = Self::open_to_read(dir, volumes, files, limits)?;
        store.volumes.remove_temporary()?;
        manifest::remove_temporary(&store.dir)?;
        let highest_on_disk = store.volumes_on_disk()?.last().copied();
        let highest_listed = store.listed_volumes().map(|volume| volume.number).max();
        store.next_number = highest_on_disk.max(highest_listed).unwrap_or(0) + 1;
        // If there is no manifest, it may have been lost, so keep all files for now. The next
        // checkpoint removes the files that it does not use.
        if store.manifest.is_some() {
            // If the previous process died right after renaming the manifest into place, the rename
            // may not be durable yet. It must be durable before the previous checkpoint's files are
            // removed, and before the raft log is reset to the manifest's index.
            store.dir.sync()?;
            let manifest_file = store.dir.read(manifest::NAME)?;
            store.manifest_bytes = manifest_file.as_ref().map_or(0, |file| file.len() as u64);
            store.declare_needed_files(manifest_file);
            store.remove_unlisted(&BTreeMap::new())?;
        }
        Ok(store)
    }

    /// Makes a manifest that was read from disk the current one. Reads the locations of its blocks,
    /// and opens its block files.
    fn use_manifest(&mut self, found: Found) -> Result<(), StoreError> {
        let manifest = match found {
            Found::WithBlocks(manifest) => {
                self.meta = Bytes::copy_from_slice(&manifest.meta);
                self.volumes_with_blocks.clone_from(&manifest.volumes);
                manifest
            }
            Found::WithDirectory(manifest) => {
                for entry in &manifest.volumes {
                    let directory = Directory::read(self.volumes.as_ref(), entry)?;
                    self.meta = directory.meta;
                    self.blocks = directory.blocks;
                }
                let file_numbers: BTreeSet<u64> =
                    self.blocks.iter().map(|block| block.file).collect();
                for number in file_numbers {
                    self.listed.insert(number, self.open_file(number)?);
                }
                manifest
            }
        };
        self.manifest = Some(manifest);
        Ok(())
    }

    fn open_file(&self, number: u64) -> Result<Arc<BlockFile>, StoreError> {
        let path = self.files.path(number);
        self.files.open(number).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => StoreError::missing(&path),
            _ => StoreError::io("open", &path)(error),
        })
    }

    /// The volumes (sled databases) that the current manifest lists.
    fn listed_volumes(&self) -> impl Iterator<Item = &VolumeEntry> {
        self.manifest.iter().flat_map(|manifest| &manifest.volumes)
    }

    /// `manifest_file` is the manifest's content, or `None` while the manifest is being replaced.
    fn declare_needed_files(&self, manifest_file: Option<Vec<u8>>) {
        let path = self.dir.path(manifest::NAME);
        let mut files = vec![NeededFile { path, inode: None, content: manifest_file }];
        for volume in self.listed_volumes() {
            let dir = self.dir.path(&volume::name_of(volume.number));
            files.extend([dir.join(DB).into(), dir.join(CONF).into()]);
        }
        files.extend(self.listed.values().map(|file| file.path.clone().into()));
        self.dir.set_needed(files);
    }

    fn volumes_on_disk(&self) -> Result<BTreeSet<u64>, StoreError> {
        let names = self.dir.list()?;
        Ok(names.iter().filter_map(|name| volume::number_of(name)).collect())
    }

    /// Removes the volumes and block files that are not part of the current checkpoint.
    ///
    /// A block file that is still in use is kept, because it may belong to a snapshot that is being
    /// received. But the files in `previous_files`, which belong to the previous checkpoint, are
    /// removed even while they are being read.
    fn remove_unlisted(
        &self,
        previous_files: &BTreeMap<u64, Arc<BlockFile>>,
    ) -> Result<(), StoreError> {
        let mut volumes = self.volumes_on_disk()?;
        for volume in self.listed_volumes() {
            volumes.remove(&volume.number);
        }
        for number in volumes {
            self.volumes.remove(number)?;
        }
        let numbers = self.files.numbers().map_err(self.io("list"))?;
        for number in numbers {
            let is_removable =
                previous_files.contains_key(&number) || !self.files.is_in_use(number);
            if !is_removable || self.listed.contains_key(&number) {
                continue;
            }
            let path = self.files.path(number);
            self.files.remove(number).map_err(StoreError::io("remove", &path))?;
        }
        Ok(())
    }

    /// Checks that the job is not older than the current checkpoint.
    fn check_job(&self, job: &CheckpointJob) -> Result<(), StoreError> {
        match &self.manifest {
            Some(current) if job.applied_index < current.applied_index => {
                Err(StoreError::Caller(format!(
                    "a checkpoint at index {} is older than the current one at index {}",
                    job.applied_index, current.applied_index
                )))
            }
            _ => Ok(()),
        }
    }

    /// The number of bytes that a job may write when it rewrites block files to reclaim their
    /// unused space.
    fn room_bytes(&self, job: &CheckpointJob) -> u64 {
        let room_bytes = || self.files.room_to_rewrite(job.view.unsaved_bytes());
        match job.reclaim {
            // `Reclaim::All` is used by an offline command on a stopped member. No limit is needed:
            // a full disk only makes that command fail.
            Reclaim::All => u64::MAX,
            Reclaim::Brief => room_bytes().min(self.limits.rewrite_bytes / BRIEF_REWRITE_DIVISOR),
            Reclaim::Paced | Reclaim::Stepwise => room_bytes(),
        }
    }

    /// Returns the numbers of the block files to rewrite. Only files that contain blocks of
    /// `job.view` are considered. `room_bytes` limits how much is rewritten to reclaim space.
    fn plan(&self, job: &CheckpointJob, room_bytes: u64) -> Result<BTreeSet<u64>, StoreError> {
        let mut files: BTreeMap<u64, FileUse> = BTreeMap::new();
        for (entry, place) in placed_blocks(&job.view) {
            let BlockFile { number, bytes, .. } = *place.file;
            let file = files.entry(number).or_insert(FileUse { number, bytes, used_bytes: 0 });
            file.used_bytes += entry.block.file_bytes() as u64;
        }
        // The job's view may have been taken before the key-value store learned where the last
        // checkpoint moved its blocks. The view then refers to files that the last checkpoint has
        // removed. Those files are still open and readable, and their blocks must be rewritten.
        let on_disk = self.files.numbers().map_err(self.io("list"))?;
        let is_removed = |number: &&u64| on_disk.binary_search(number).is_err();
        let removed: Vec<u64> = files.keys().filter(is_removed).copied().collect();
        let files: Vec<FileUse> = files.into_values().collect();
        let mut rewrite = files_to_rewrite(&files, job.reclaim, self.limits, room_bytes);
        rewrite.extend(removed);
        Ok(rewrite)
    }

    /// Writes all blocks that are not saved yet, and all blocks of the files in `rewrite`.
    fn write_blocks(
        &mut self,
        job: &CheckpointJob,
        rewrite: &BTreeSet<u64>,
    ) -> Result<SavedBlocks, StoreError> {
        let to_write = job.view.blocks().filter(|entry| {
            let place = entry.block.place();
            if entry.live_bytes() == 0 {
                return false;
            }
            // A block without a place is not on disk yet.
            place.is_none_or(|place| rewrite.contains(&place.file.number))
        });
        let saved = SavedBlocks::write(&self.files, to_write, job.is_urgent)?;
        self.crash_point()?;
        Ok(saved)
    }

    /// Returns a closure for `map_err` that adds `action` and the path of the checkpoint's
    /// directory to an I/O error.
    fn io(&self, action: &'static str) -> impl FnOnce(std::io::Error) -> StoreError {
        StoreError::io(action, self.dir.root())
    }

    /// Writes `directory` into a new volume, and verifies the volume by reading it back.
    fn write_directory(
        &mut self,
        directory: &Directory,
        view: &View,
    ) -> Result<VolumeEntry, StoreError> {
        let number = self.next_number;
        self.next_number += 1;
        let last = Revision::end_of(view.revision());
        let volumes = self.volumes.as_ref();
        let entry = directory.write(volumes, number, last, view.compact_revision())?;
        if Directory::read(volumes, &entry)? != *directory {
            let path = self.dir.path(&volume::name_of(number));
            return Err(StoreError::damaged(&path, None, "it differs from what was written"));
        }
        self.crash_point()?;
        Ok(entry)
    }

    fn write_and_commit(
        &mut self,
        job: &CheckpointJob,
        started: Instant,
    ) -> Result<CheckpointWritten, StoreError> {
        let Some(NewFiles { saved, files, manifest, manifest_file }) = self.write_what_fits(job)?
        else {
            return Ok(self.report_abandoned(started));
        };
        let is_new = |file: &&Arc<BlockFile>| !self.listed.contains_key(&file.number);
        let new_files: Vec<&Arc<BlockFile>> = files.values().filter(is_new).collect();
        let files_written = new_files.len();
        let file_bytes = new_files.iter().map(|file| file.bytes).sum::<u64>();
        let volume_bytes: u64 = manifest.volumes.iter().map(VolumeEntry::disk_bytes).sum();
        self.declare_needed_files(None);
        self.commit(manifest)?;
        let manifest_bytes = manifest_file.len() as u64;
        self.manifest_bytes = manifest_bytes;
        let previous_files = std::mem::replace(&mut self.listed, files);
        self.meta = job.meta.clone();
        let took = started.elapsed();
        self.declare_needed_files(Some(manifest_file));
        match self.remove_unlisted(&previous_files) {
            // The next checkpoint removes these files.
            Err(error) if error.is_refusal() || error.may_be_loss() => {
                tracing::warn!(%error, "cannot remove the files of the previous checkpoint");
            }
            removed => removed?,
        }
        // Keep the removed files open until their last reader is done.
        for file in previous_files.into_values() {
            if !self.listed.contains_key(&file.number) {
                self.removed.push(file);
            }
        }
        self.close_removed_files();
        self.crash_point()?;
        Ok(CheckpointWritten {
            bytes_written: file_bytes + volume_bytes + manifest_bytes,
            took,
            files_written,
            saved,
            ..self.report_current(started)
        })
    }

    /// Writes the files of a checkpoint. If the disk refuses them, an optional job is abandoned and
    /// the result is `None`. On a full disk, any other job is tried again without rewriting old
    /// block files, and so is an optional job that would move a damaged block.
    fn write_what_fits(&mut self, job: &CheckpointJob) -> Result<Option<NewFiles>, StoreError> {
        let error = match self.write_files(job, self.room_bytes(job)) {
            // Without a manifest, the files of the failed attempt cannot be removed: the manifest
            // may have been lost, and other files are then still needed.
            Err(error) if error.is_refusal() && self.manifest.is_some() => error,
            Err(error @ StoreError::VolumeDamaged { .. })
                if job.is_optional && self.manifest.is_some() =>
            {
                tracing::warn!(%error, "a value is damaged: this member ends when a read, a compaction or a large checkpoint needs it");
                self.remove_failed_attempt()?;
                return self.write_files(job, 0).map(Some);
            }
            written => return written.map(Some),
        };
        if job.is_optional {
            tracing::warn!(%error, "the disk has refused a checkpoint");
            return match self.remove_failed_attempt() {
                Err(error) if !error.is_refusal() => Err(error),
                _ => Ok(None),
            };
        }
        let can_skip_rewrites = error.is_disk_full()
            && job.reclaim != Reclaim::All
            && self.plan(job, u64::MAX)? != self.plan(job, 0)?;
        if !can_skip_rewrites {
            return Err(error);
        }
        tracing::warn!(%error, "the disk has no room to rewrite block files");
        self.remove_failed_attempt()?;
        self.write_files(job, 0).map(Some)
    }

    fn remove_failed_attempt(&self) -> Result<(), StoreError> {
        manifest::remove_temporary(&self.dir)?;
        self.remove_unlisted(&BTreeMap::new())?;
        // Some file systems free the space of removed files only after a sync.
        self.dir.sync()
    }

    /// Writes all files of a checkpoint. The manifest gets a temporary name, so the checkpoint has
    /// no effect until [`Self::commit`].
    fn write_files(
        &mut self,
        job: &CheckpointJob,
        room_bytes: u64,
    ) -> Result<NewFiles, StoreError> {
        let rewrite = self.plan(job, room_bytes)?;
        let saved = self.write_blocks(job, &rewrite)?;
        let mut written = saved.0.iter().peekable();
        let mut blocks = Vec::new();
        let mut files = BTreeMap::new();
        for entry in job.view.blocks().filter(|entry| entry.live_bytes() > 0) {
            // `written` lists the blocks in the same order as this loop visits them. A block that
            // was not just written keeps its old location on disk.
            let just_written = written.next_if(|(block, _)| Arc::ptr_eq(block, &entry.block));
            let new_place = just_written.map(|(_, place)| place);
            let old_place = entry.block.place();
            let place = new_place.or(old_place).ok_or_else(|| {
                StoreError::Caller(format!("block {} was not written", entry.block.first()))
            })?;
            blocks.push(BlockEntry::new(entry, place));
            files.entry(place.file.number).or_insert_with(|| Arc::clone(&place.file));
        }
        let directory = Directory { meta: job.meta.clone(), blocks };
        let manifest = Manifest {
            applied_index: job.applied_index,
            applied_term: job.applied_term,
            last: Revision::end_of(job.view.revision()),
            volumes: vec![self.write_directory(&directory, &job.view)?],
            meta: Vec::new(),
        };
        let manifest_file = manifest::write_temporary(&self.dir, &manifest)?;
        self.crash_point()?;
        Ok(NewFiles { saved, files, manifest, manifest_file })
    }

    /// Returns a [`CheckpointWritten`] for the current checkpoint, in which the counts of written
    /// bytes and files are zero.
    fn report_current(&self, started: Instant) -> CheckpointWritten {
        let manifest = self.manifest.as_ref();
        CheckpointWritten {
            applied_index: manifest.map_or(LogIndex::ZERO, |manifest| manifest.applied_index),
            applied_term: manifest.map_or(Term::ZERO, |manifest| manifest.applied_term),
            bytes_written: 0,
            took: started.elapsed(),
            files: self.listed.len(),
            files_written: 0,
            is_abandoned: false,
            disk_bytes: self.disk_bytes(),
            saved: SavedBlocks::default(),
        }
    }

    fn report_abandoned(&self, started: Instant) -> CheckpointWritten {
        CheckpointWritten { is_abandoned: true, ..self.report_current(started) }
    }

    /// Renames the temporary manifest into place, which makes `next` the current checkpoint.
    fn commit(&mut self, next: Manifest) -> Result<(), StoreError> {
        self.dir.sync()?;
        self.crash_point()?;
        manifest::install_temporary(&self.dir)?;
        self.manifest = Some(next);
        self.crash_point()
    }

    /// Marks a point at which tests can simulate a crash; see the field `crash_after`.
    #[cfg(test)]
    fn crash_point(&mut self) -> Result<(), StoreError> {
        match &mut self.crash_after {
            None => Ok(()),
            Some(0) => Err(StoreError::Crash),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }

    #[cfg(not(test))]
    #[expect(
        clippy::unused_self,
        clippy::unnecessary_wraps,
        reason = "tests simulate crashes here"
    )]
    fn crash_point(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// The blocks of `view` that are on disk, each with its location.
fn placed_blocks(view: &View) -> impl Iterator<Item = (&LogBlock, &Place)> {
    view.blocks().filter_map(|entry| {
        let place = entry.block.place()?;
        Some((entry, place))
    })
}

impl CheckpointStore for VolumeStore {
    fn current(&self) -> Option<CheckpointInfo> {
        self.manifest.as_ref().map(|manifest| CheckpointInfo {
            applied_index: manifest.applied_index,
            applied_term: manifest.applied_term,
            meta: self.meta.clone(),
        })
    }

    fn load(&mut self, visit: LoadVisitor<'_>) -> Result<(), StoreError> {
        // In the older format, the blocks are stored in the sled databases.
        for entry in std::mem::take(&mut self.volumes_with_blocks) {
            let path = self.dir.path(&volume::name_of(entry.number));
            self.volumes.read(&entry, &mut |found| {
                let damaged =
                    |error: CodecError| StoreError::damaged(&path, None, error.to_string());
                let block = Block::from_bytes(&found.bytes).map_err(damaged)?;
                visit(LogBlock::new(block))
            })?;
        }
        // In the current format, the blocks are in block files. Their values are not loaded.
        for entry in std::mem::take(&mut self.blocks) {
            let file = Arc::clone(&self.listed[&entry.file]);
            let damaged = |reason: String| StoreError::damaged(&file.path, None, reason);
            let place = Place { file: Arc::clone(&file), at: entry.at };
            let keys = place.read_keys().map_err(|error| damaged(error.to_string()))?;
            let block =
                Block::at_place(&keys, place).map_err(|error| damaged(error.to_string()))?;
            visit(LogBlock::with_dead(Arc::new(block), entry.dead()))?;
        }
        Ok(())
    }

    fn write(&mut self, job: &CheckpointJob) -> Result<CheckpointWritten, StoreError> {
        let started = Instant::now();
        self.check_job(job)?;
        if self.dir_fault().is_some() {
            return Ok(self.report_abandoned(started));
        }
        self.write_and_commit(job, started)
    }

    fn dir_fault(&self) -> Option<DirFault> {
        let disk = self.dir.disk();
        if disk.is_watched(self.dir.root()) { disk.inspect() } else { None }
    }

    fn close_removed_files(&mut self) {
        // A count of 1 means that the file has no readers left, so dropping it here closes it.
        self.removed.retain(|file| Arc::strong_count(file) > 1);
    }

    fn block_files(&self) -> Option<Arc<BlockFiles>> {
        Some(Arc::clone(&self.files))
    }

    fn disk_bytes(&self) -> u64 {
        let volume_bytes: u64 = self.listed_volumes().map(VolumeEntry::disk_bytes).sum();
        let file_bytes: u64 = self.listed.values().map(|file| file.bytes).sum();
        volume_bytes + file_bytes + self.manifest_bytes
    }
}
