//! The checkpoint store: writes block files, the volume with their directory, and the manifest.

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
use super::store::{
    CheckpointInfo, CheckpointJob, CheckpointStore, CheckpointWritten, LoadVisitor,
};
use super::volume::{self, VolumeEntry, Volumes};
use crate::block_file::{BlockFile, BlockFiles, Place};
use crate::codec::CodecError;
use crate::mvcc::{Block, LogBlock, SavedBlocks, View};
use crate::{LogIndex, Revision, Term};

/// With more unsaved bytes than this, a checkpoint is written without pauses, because unsaved
/// values take memory.
const UNSAVED_BYTES_MAX: u64 = 40 << 20;

/// A [`CheckpointStore`] with any kind of volumes. Only one process may open its directory.
#[derive(Debug)]
pub(crate) struct VolumeStore {
    dir: CheckpointDir,
    volumes: Box<dyn Volumes>,
    files: Arc<BlockFiles>,
    limits: Limits,
    /// The current manifest.
    manifest: Option<Manifest>,
    manifest_bytes: u64,
    meta: Bytes,
    /// The blocks of the current checkpoint, until they are loaded.
    blocks: Vec<BlockEntry>,
    /// The volumes of a checkpoint in the older format, in which volumes contain the blocks.
    volumes_with_blocks: Vec<VolumeEntry>,
    /// The block files of the current checkpoint.
    listed: BTreeMap<u64, Arc<BlockFile>>,
    /// Removed files that may still be read. The file system frees their space on the last close.
    /// That can take long, so it must not happen on a thread with async tasks.
    removed: Vec<Arc<BlockFile>>,
    /// Number of the next volume.
    next_number: u64,
    /// A test simulates a crash after passing this many crash points.
    #[cfg(test)]
    pub(super) crash_after: Option<u32>,
}

/// The files of a checkpoint that is not committed yet.
struct NewFiles {
    saved: SavedBlocks,
    /// All block files of the checkpoint, including the files that earlier checkpoints wrote.
    files: BTreeMap<u64, Arc<BlockFile>>,
    manifest: Manifest,
    manifest_bytes: u64,
}

impl VolumeStore {
    /// Opens the checkpoint in `dir`, which is created if necessary, and removes the remains of a
    /// crash. Reads the manifest and the directory of blocks.
    pub(crate) fn open(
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
        store.volumes.remove_temporary()?;
        manifest::remove_temporary(&store.dir)?;
        if let Some(found) = found {
            store.use_manifest(found)?;
        }
        let on_disk = store.volumes_on_disk()?.last().copied();
        let listed = store.listed_volumes().map(|volume| volume.number).max();
        store.next_number = on_disk.max(listed).unwrap_or(0) + 1;
        // Without a manifest, keep all files: the manifest may have been lost. They are removed
        // after the next checkpoint.
        if store.manifest.is_some() {
            // A process that died after the rename may have left this manifest in the page cache
            // only. The manifest must be durable before the previous checkpoint's files are
            // removed, and before the raft log is reset to the manifest's index.
            store.dir.sync()?;
            store.manifest_bytes = manifest::file_bytes(&store.dir)?;
            store.remove_unlisted(&BTreeMap::new())?;
        }
        Ok(store)
    }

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
                for number in self.blocks.iter().map(|block| block.file).collect::<BTreeSet<_>>() {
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
            std::io::ErrorKind::NotFound => StoreError::damaged(&path, None, "it is missing"),
            _ => StoreError::io("open", &path)(error),
        })
    }

    /// The volumes in the manifest.
    fn listed_volumes(&self) -> impl Iterator<Item = &VolumeEntry> {
        self.manifest.iter().flat_map(|manifest| &manifest.volumes)
    }

    fn volumes_on_disk(&self) -> Result<BTreeSet<u64>, StoreError> {
        let names = self.dir.list()?;
        Ok(names.iter().filter_map(|name| volume::number_of(name)).collect())
    }

    /// Removes the volumes and block files that are not part of the current checkpoint. A block
    /// file that is in use stays, unless it is in `old`, the previous checkpoint: it may belong to
    /// a snapshot that is being received.
    fn remove_unlisted(&self, old: &BTreeMap<u64, Arc<BlockFile>>) -> Result<(), StoreError> {
        let mut volumes = self.volumes_on_disk()?;
        for volume in self.listed_volumes() {
            volumes.remove(&volume.number);
        }
        for number in volumes {
            self.volumes.remove(number)?;
        }
        let numbers = self.files.numbers().map_err(self.io("list"))?;
        for number in numbers {
            let is_free = old.contains_key(&number) || !self.files.is_in_use(number);
            if !is_free || self.listed.contains_key(&number) {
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

    /// The bytes that a job may rewrite to free space.
    fn room_bytes(&self, job: &CheckpointJob) -> u64 {
        match job.reclaim {
            // The member is stopped, so a full disk only ends the command.
            Reclaim::All => u64::MAX,
            _ => self.files.room_to_rewrite(job.view.unsaved_bytes()),
        }
    }

    /// Chooses the files to rewrite, among the files that contain blocks of the job's view.
    fn plan(&self, job: &CheckpointJob, room_bytes: u64) -> Result<BTreeSet<u64>, StoreError> {
        let mut files: BTreeMap<u64, FileUse> = BTreeMap::new();
        for (entry, place) in placed_blocks(&job.view) {
            let BlockFile { number, bytes, .. } = *place.file;
            let file = files.entry(number).or_insert(FileUse { number, bytes, used_bytes: 0 });
            file.used_bytes += entry.block.file_bytes() as u64;
        }
        // A job that was created before the last checkpoint was reported may have blocks in files
        // that the last checkpoint has removed. These files are still open and readable, and must
        // be rewritten.
        let numbers = self.files.numbers().map_err(self.io("list"))?;
        let is_removed = |number: &&u64| numbers.binary_search(number).is_err();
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
        let is_urgent = job.is_urgent || job.view.unsaved_bytes() > UNSAVED_BYTES_MAX;
        let to_write = job.view.blocks().filter(|entry| {
            let place = entry.block.place();
            entry.live_bytes() > 0 && place.is_none_or(|place| rewrite.contains(&place.file.number))
        });
        let saved = SavedBlocks::write(&self.files, to_write, is_urgent);
        let saved = saved.map_err(self.io("write blocks in"))?;
        self.crash_point()?;
        Ok(saved)
    }

    fn io(&self, action: &'static str) -> impl FnOnce(std::io::Error) -> StoreError {
        StoreError::io(action, self.dir.root())
    }

    /// Writes the volume with the directory, and reads it back.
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

    /// As [`Self::write_files`]. If the disk is full, tries again without the rewriting. Returns
    /// `None` if there is no room for an optional job.
    fn write_what_fits(&mut self, job: &CheckpointJob) -> Result<Option<NewFiles>, StoreError> {
        let error = match self.write_files(job, self.room_bytes(job)) {
            Err(error) if error.is_disk_full() && job.reclaim != Reclaim::All => error,
            written => return written.map(Some),
        };
        let has_rewritten = self.plan(job, u64::MAX)? != self.plan(job, 0)?;
        // Without a manifest, no file may be removed.
        if self.manifest.is_none() || (!job.is_optional && !has_rewritten) {
            return Err(error);
        }
        tracing::warn!(%error, "the disk has no room to rewrite block files");
        manifest::remove_temporary(&self.dir)?;
        self.remove_unlisted(&BTreeMap::new())?;
        // Some file systems free the space of removed files only after a sync.
        self.dir.sync()?;
        if job.is_optional { Ok(None) } else { self.write_files(job, 0).map(Some) }
    }

    /// Writes all files of a checkpoint, with the manifest under its temporary name.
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
            let new = written.next_if(|(block, _)| Arc::ptr_eq(block, &entry.block));
            let place = new.map(|(_, place)| place).or(entry.block.place());
            let place = place.ok_or_else(|| {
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
        let manifest_bytes = manifest::write_temporary(&self.dir, &manifest)?;
        self.crash_point()?;
        Ok(NewFiles { saved, files, manifest, manifest_bytes })
    }

    /// The report of a checkpoint that has written nothing.
    fn unchanged(&self, started: Instant) -> CheckpointWritten {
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

    /// Replaces the manifest, and with it the current checkpoint.
    fn commit(&mut self, next: Manifest) -> Result<(), StoreError> {
        self.dir.sync()?;
        self.crash_point()?;
        manifest::install_temporary(&self.dir)?;
        self.manifest = Some(next);
        self.crash_point()
    }

    /// A place at which tests simulate a crash.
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

/// The blocks that are on disk.
fn placed_blocks(view: &View) -> impl Iterator<Item = (&LogBlock, &Place)> {
    view.blocks().filter_map(|entry| Some((entry, entry.block.place()?)))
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
        for entry in std::mem::take(&mut self.volumes_with_blocks) {
            let path = self.dir.path(&volume::name_of(entry.number));
            self.volumes.read(&entry, &mut |found| {
                let block = Block::from_bytes(&found.bytes);
                let damaged =
                    |error: CodecError| StoreError::damaged(&path, None, error.to_string());
                visit(LogBlock::new(block.map_err(damaged)?))
            })?;
        }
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
        let Some(NewFiles { saved, files, manifest, manifest_bytes }) =
            self.write_what_fits(job)?
        else {
            return Ok(CheckpointWritten { is_abandoned: true, ..self.unchanged(started) });
        };
        let is_new = |file: &&Arc<BlockFile>| !self.listed.contains_key(&file.number);
        let new_files: Vec<&Arc<BlockFile>> = files.values().filter(is_new).collect();
        let files_written = new_files.len();
        let file_bytes = new_files.iter().map(|file| file.bytes).sum::<u64>();
        let volume_bytes: u64 = manifest.volumes.iter().map(VolumeEntry::disk_bytes).sum();
        self.commit(manifest)?;
        self.manifest_bytes = manifest_bytes;
        let old = std::mem::replace(&mut self.listed, files);
        self.meta = job.meta.clone();
        let took = started.elapsed();
        self.remove_unlisted(&old)?;
        self.removed
            .extend(old.into_values().filter(|file| !self.listed.contains_key(&file.number)));
        self.close_removed_files();
        self.crash_point()?;
        Ok(CheckpointWritten {
            bytes_written: file_bytes + volume_bytes + manifest_bytes,
            took,
            files_written,
            saved,
            ..self.unchanged(started)
        })
    }

    fn close_removed_files(&mut self) {
        self.removed.retain(|file| Arc::strong_count(file) > 1);
    }

    fn block_files(&self) -> Option<Arc<BlockFiles>> {
        Some(Arc::clone(&self.files))
    }

    fn disk_bytes(&self) -> u64 {
        let volumes = self.listed_volumes().map(VolumeEntry::disk_bytes);
        let files = self.listed.values().map(|file| file.bytes);
        volumes.chain(files).sum::<u64>() + self.manifest_bytes
    }
}
