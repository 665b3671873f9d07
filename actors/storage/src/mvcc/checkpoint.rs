//! Saves the store to a checkpoint, and loads it from one. A checkpoint has the blocks of records,
//! and a [`StoreMeta`] for the rest of the state.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::block::Block;
use super::index::Entry;
use super::log::LogBlock;
use super::record::Record;
use super::store::Store;
use super::view::View;
use crate::block_file::{BlockError, BlockFileWriter, BlockFiles, MayWait, Place};
use crate::cluster::{ClusterState, SeparatelyEncoded};
use crate::codec::{self, CodecError};
use crate::format1;
use crate::v2::V2Store;
use crate::{ClusterId, MemberId, Revision, marks};

/// The part of a member's state that is not in the key-value records.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct StoreMeta {
    /// The cluster this state belongs to.
    pub cluster_id: ClusterId,
    /// The member this state belongs to.
    pub member_id: MemberId,
    /// The newest revision.
    pub revision: i64,
    /// The compact revision.
    pub compact_revision: i64,
    /// The leases.
    pub leases: Vec<LeaseMeta>,
    /// The members, the alarms, the cluster version and the users.
    pub cluster: ClusterState,
    /// Where the state comes from.
    pub origin: Origin,
}

/// A lease without its keys, as checkpoints and snapshots store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct LeaseMeta {
    /// The lease's id.
    pub id: i64,
    /// Granted time to live in seconds.
    pub ttl_s: i64,
    /// The lease's remaining TTL in seconds, as the last `LeaseCheckpoint` request recorded it; 0
    /// if there was no such request.
    pub remaining_s: i64,
}

/// Where a checkpoint's state comes from. This decides what recovery expects of the raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum Origin {
    /// The member built the state by applying its own raft log. The log reaches at least to the
    /// checkpoint's index.
    #[default]
    Log,
    /// The initial state of a new member; the log may not exist yet.
    Initial,
    /// The state is a snapshot from another member. The log may not have been reset to the
    /// snapshot's index yet.
    Installed,
}

/// The first byte of an encoded [`StoreMeta`] if the v2 API is unused.
const META_VERSION: u8 = 3;
/// The first byte of an encoded [`StoreMeta`] if the v2 API is used. The v2 store then follows the
/// other fields.
const META_VERSION_WITH_V2: u8 = 4;

impl StoreMeta {
    /// Encodes the state.
    pub fn to_bytes(&self) -> Bytes {
        // Some parts of the cluster state have no field in the encoding. If any of them is set,
        // `marks::encode` returns a copy of the cluster state that stores them in other fields.
        let Some(cluster) = marks::encode(&self.cluster) else { return self.encode_fields() };
        let copy = Self { cluster, leases: self.leases.clone(), ..*self };
        copy.encode_fields()
    }

    /// Encodes the version byte, the fields, and the v2 store if it is used.
    fn encode_fields(&self) -> Bytes {
        let v2 = &*self.cluster.v2.0;
        let mut out = Vec::new();
        if v2.is_used() {
            out.push(META_VERSION_WITH_V2);
            codec::append(&(self, v2), &mut out);
        } else {
            out.push(META_VERSION);
            codec::append(self, &mut out);
        }
        out.into()
    }

    /// Decodes what [`StoreMeta::to_bytes`] returned.
    ///
    /// # Errors
    /// When the bytes are damaged or of another version.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut meta = Self::decode_fields(bytes)?;
        marks::decode(&mut meta.cluster);
        Ok(meta)
    }

    /// Decodes the fields in the format that the first byte specifies.
    fn decode_fields(bytes: &[u8]) -> Result<Self, CodecError> {
        match bytes.split_first() {
            Some((&format1::META_VERSION, rest)) => format1::convert_meta(rest),
            Some((&META_VERSION, rest)) => codec::read(rest),
            Some((&META_VERSION_WITH_V2, rest)) => {
                let (mut meta, v2): (Self, V2Store) = codec::read(rest)?;
                meta.cluster.v2 = SeparatelyEncoded(Arc::new(v2));
                Ok(meta)
            }
            Some((version, _)) => {
                Err(CodecError::Invalid(format!("state format {version} is not known")))
            }
            None => Err(CodecError::Truncated),
        }
    }
}

impl Store {
    /// Adds the next block of a checkpoint or snapshot to the store. Blocks must come in revision
    /// order. `compact_revision` is the compact revision of the state that is being loaded.
    pub fn load(&mut self, entry: &LogBlock, compact_revision: i64) {
        self.load_block(entry, compact_revision);
    }

    /// Adds the next block of a checkpoint or snapshot to the store. Returns the copy of the block
    /// that is now in the log.
    pub(super) fn load_block(&mut self, entry: &LogBlock, compact_revision: i64) -> Arc<Block> {
        let mut superseded = Vec::new();
        for slot in entry.live_slots() {
            let record = entry.block.record_keys(slot);
            if let Some(previous) = self.load_record(&record, compact_revision) {
                superseded.push(previous);
            }
        }
        let block = entry.block.with_shared_keys(|key, previous| self.shared_key(key, previous));
        let block = Arc::new(block);
        self.log.push_sealed(LogBlock::with_dead(Arc::clone(&block), entry.dead.clone()));
        self.compaction.add_loaded(entry);
        for revision in superseded {
            self.compaction.mark_superseded(&mut self.log, revision);
        }
        block
    }

    /// Adds a record to the indexes. Records must come in revision order.
    ///
    /// If the record is at or before the compact revision, the previous record of its key can no
    /// longer be read. The revision of that previous record is then returned, so that the caller
    /// can mark it for removal.
    fn load_record(&mut self, record: &Record, compact_revision: i64) -> Option<Revision> {
        let (previous, _) = self.index.update(&record.key, |_| Entry {
            revision: record.revision,
            create_revision: record.create_revision,
            version: record.version,
            lease: record.lease,
        });
        self.revision = self.revision.max(record.revision.main);
        if record.revision.main > compact_revision {
            self.shortcuts.add(record);
            return None;
        }
        if record.is_tombstone() {
            self.index.remove(&record.key);
            self.compaction.add_tombstone(record.revision);
        }
        previous.map(|previous| previous.revision)
    }

    /// Finishes loading, after the last block.
    pub fn finish_load(&mut self, meta: &StoreMeta) {
        self.revision = self.revision.max(meta.revision);
        self.compact_revision = meta.compact_revision;
        self.intact_revision = meta.compact_revision;
        self.compaction.mark_tombstones(&mut self.log, meta.compact_revision);
        self.compaction.start_after(meta.compact_revision);
        for lease in &meta.leases {
            // `grant` fails only for a duplicate id, and the leases were saved from a map, so their
            // ids are unique.
            let _ = self.leases.grant(lease.id, lease.ttl_s);
            self.leases.checkpoint(lease.id, lease.remaining_s);
        }
        for (key, entry) in self.index.iter_from(b"") {
            // Moves the key from no lease (0) to its lease.
            self.leases.attach(key, 0, entry.lease);
        }
    }

    /// Returns all leases, in the form that [`StoreMeta::leases`] stores.
    pub fn lease_meta(&self) -> Vec<LeaseMeta> {
        self.leases
            .iter()
            .map(|(id, lease)| LeaseMeta { id, ttl_s: lease.ttl_s, remaining_s: lease.remaining_s })
            .collect()
    }

    /// Total size in bytes of the values that are not on disk yet.
    pub fn unsaved_bytes(&self) -> u64 {
        self.log.unsaved_bytes()
    }

    /// The file numbers of all block files that this store uses.
    pub(crate) fn file_numbers(&self) -> BTreeSet<u64> {
        let blocks = self.log.blocks_from(Revision::ZERO);
        let places = blocks.filter_map(|entry| entry.block.place());
        places.map(|place| place.file.number).collect()
    }

    /// Seals the newest blocks, so that they are no longer merged with other blocks. A checkpoint
    /// saves only sealed blocks, so call this before taking the view for a checkpoint.
    pub fn seal_blocks(&mut self) {
        self.log.seal_tail();
    }

    /// Lets [`Store::scrub`] merge tiny blocks, and returns whether scrubbing has work. Each
    /// checkpoint of a few writes leaves such a block, and a start reads all blocks one by one.
    pub fn merge_tiny_blocks(&mut self) -> bool {
        self.compaction.merge_tiny_blocks(&self.log);
        self.compaction.has_work(self.compact_revision)
    }

    /// Notes that the `saved` blocks are now on disk, so that the store no longer holds their
    /// values in memory. The values of a block move to the cache if they are still current.
    /// Overwritten values are not cached, because old revisions are rarely read.
    pub fn blocks_saved(&mut self, saved: &SavedBlocks) {
        for (block, place) in &saved.0 {
            self.log.saved(block, place);
            // Check only the middle record, as an estimate for the whole block.
            let slot = block.len() / 2;
            let newest = self.index.get(block.key(slot));
            if newest.is_some_and(|entry| entry.revision == block.revision(slot)) {
                block.cache_at(place);
            }
        }
    }
}

/// The blocks that a checkpoint has written, and where they are on disk.
#[derive(Clone, Debug, Default)]
pub struct SavedBlocks(pub(crate) Vec<(Arc<Block>, Place)>);

impl SavedBlocks {
    /// Whether any of the blocks was already on disk, and was moved from an older file to a new
    /// one.
    pub fn has_moved_blocks(&self) -> bool {
        self.0.iter().any(|(block, _)| block.place().is_some())
    }

    /// Writes `blocks` to new block files. Normally it pauses between writes, so that the WAL is
    /// not slowed down. If `is_urgent`, it writes at full speed; see [`BlockFileWriter::create`].
    pub(crate) fn write<'a>(
        files: &Arc<BlockFiles>,
        blocks: impl Iterator<Item = &'a LogBlock>,
        is_urgent: bool,
    ) -> Result<Self, BlockError> {
        let failed = |source| BlockError::Write { dir: files.dir().to_owned(), source };
        let mut saved = Vec::new();
        // The file that is not full yet, and the blocks written to it so far.
        let mut open: Option<(BlockFileWriter, Vec<Arc<Block>>)> = None;
        for LogBlock { block, .. } in blocks {
            let (mut writer, mut written) = match open.take() {
                Some(open) => open,
                None => (BlockFileWriter::create(files, is_urgent).map_err(failed)?, Vec::new()),
            };
            let values = block.values(MayWait::writer())?;
            written.push(Arc::clone(block));
            let is_file_full = writer.add(block.keys().file_bytes(), &values).map_err(failed)?;
            if is_file_full {
                saved.extend(finish_file(writer, written).map_err(failed)?);
            } else {
                open = Some((writer, written));
            }
        }
        if let Some((writer, written)) = open {
            saved.extend(finish_file(writer, written).map_err(failed)?);
        }
        Ok(Self(saved))
    }
}

/// Finishes a block file by writing the key part (the records without their values) of each of its
/// `blocks`. Returns each block with its place in the file.
pub(super) fn finish_file(
    writer: BlockFileWriter,
    blocks: Vec<Arc<Block>>,
) -> io::Result<impl Iterator<Item = (Arc<Block>, Place)>> {
    let places = writer.finish(blocks.iter().map(|block| block.keys().to_bytes()))?;
    Ok(blocks.into_iter().zip(places))
}

impl View {
    /// All blocks, in order.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &LogBlock> {
        self.log.blocks_from(Revision::ZERO)
    }

    /// Whether etcd would keep `record` after compacting to this view's compact revision. It keeps all
    /// later records, the records that are visible at that revision, and the deletions at that revision.
    pub(crate) fn survives_compaction(&self, record: &Record) -> bool {
        let compacted = self.compact_revision;
        record.revision.main > compacted
            || (record.is_tombstone() && record.revision.main == compacted)
            || self.is_found_at(record, compacted)
    }
}
