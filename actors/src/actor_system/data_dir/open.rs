//! Opens a member's data: loads the checkpoint and reads the log after it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::checkpoint::{CheckpointInfo, CheckpointStore, Reclaim, StoreError};
use castd_storage::cluster::ClusterState;
use castd_storage::damage::WAYS_OUT;
use castd_storage::disk::Disk;
use castd_storage::log_entry::decode_request;
use castd_storage::mvcc::{LeaseMeta, LogBlock, Origin, Store, StoreMeta};
use castd_storage::wal::{Identity, Recovered, SnapshotMarker, Wal};
use castd_storage::{EntryId, LogIndex, MemberId, Term, is_format1_meta};
use crossbeam_channel::Receiver;
use raft::eraftpb::{ConfState, Entry, EntryType};

use super::create::{create_log, write_checkpoint};
use super::directories::{DataDir, Log, OpenError, RealDataDir};
use super::force_new::force_new_cluster;
use crate::raft_node::LogStore;

/// Maximum number of checkpoint blocks that are read from disk but not yet loaded into the store.
const BLOCKS_AHEAD: usize = 64;

/// How a member starts if its data directory is empty.
#[derive(Clone, Debug)]
pub enum InitialState {
    /// The member is one of the founders of a new cluster. All founders start with this same list
    /// of members.
    Bootstrap(ClusterState),
    /// The member joins an existing cluster that has these members. It gets its data as a snapshot
    /// from the leader. A leader that runs etcd may instead send its whole log, from the first
    /// entry.
    Join(ClusterState),
}

impl InitialState {
    /// The initial members.
    pub fn cluster(&self) -> &ClusterState {
        match self {
            Self::Bootstrap(cluster) | Self::Join(cluster) => cluster,
        }
    }

    /// The log index and term that the initial state has. In a new cluster it counts as entry 1,
    /// although no log contains such an entry. So the leader cannot send a complete log to a member
    /// that joins later, and must send a snapshot.
    fn position(&self) -> EntryId {
        match self {
            Self::Bootstrap(_) => FOUNDING_ENTRY,
            Self::Join(_) => EntryId { index: LogIndex::ZERO, term: Term::ZERO },
        }
    }
}

/// The position of a founder's first checkpoint.
pub(super) const FOUNDING_ENTRY: EntryId = EntryId { index: LogIndex::new(1), term: Term::new(1) };

/// Everything that [`open`] has loaded from a member's data directory.
pub struct Opened {
    /// The member and cluster that the data belongs to.
    pub identity: Identity,
    /// The store at the checkpoint. Later changes are in the log.
    pub store: Store,
    /// Members, alarms and version at the checkpoint.
    pub cluster: ClusterState,
    /// The checkpoint's raft index.
    pub applied: LogIndex,
    /// The term of the entry at index `applied`.
    pub applied_term: Term,
    /// Raft's in-memory log, with the entries that follow the checkpoint, and some before it.
    pub log: LogStore,
    /// The log on disk, ready for appends.
    pub wal: Wal,
    /// The checkpoint store, ready for the next checkpoint.
    pub checkpoints: Box<dyn CheckpointStore>,
    /// The disk that has the member's directories.
    pub disk: Arc<dyn Disk>,
    /// The leases at the checkpoint.
    pub leases: Vec<LeaseMeta>,
    /// The client URLs that members have published in the log, by member id. These log entries are
    /// not necessarily committed.
    pub wal_client_urls: BTreeMap<MemberId, Vec<String>>,
}

/// Opens a member's data. If no data exists yet, creates it from `identity` and `initial_state`.
/// Existing data takes precedence over these two arguments. With
/// `force_new`, the member becomes the only member of its cluster.
///
/// # Errors
/// When the data is damaged or partly missing, was written by a newer version, or mixes the files
/// of different members. Also when `force_new` is set for a member that is not in a cluster.
pub fn open(
    dir: &RealDataDir,
    identity: Identity,
    initial_state: &InitialState,
    force_new: bool,
) -> Result<Opened, OpenError> {
    open_in(dir, identity, initial_state, force_new)
}

/// Whether [`open`] would find a checkpoint. The directory can have files but no checkpoint, if a
/// process was killed before its first checkpoint.
///
/// # Errors
/// When the files are damaged.
pub fn has_checkpoint(dir: &RealDataDir) -> Result<bool, OpenError> {
    Ok(dir.open_checkpoints()?.current().is_some())
}

/// Opens or creates a member's data in `dir`, which is on a real or a simulated disk. See [`open`]
/// for the other arguments.
pub(crate) fn open_in(
    dir: &dyn DataDir,
    identity: Identity,
    initial_state: &InitialState,
    force_new: bool,
) -> Result<Opened, OpenError> {
    let started = Instant::now();
    let snap_dir = dir.snap_dir();
    let mut checkpoints = dir.open_checkpoints()?;
    if checkpoints.current().is_none() {
        if dir.has_wal()? {
            return Err(OpenError::Mismatch(format!(
                "{} has a log, but there is no checkpoint in {}: check --data-dir and --wal-dir; {WAYS_OUT}",
                dir.wal_dir().display(),
                snap_dir.display()
            )));
        }
        write_first_checkpoint(checkpoints.as_mut(), identity, initial_state)?;
    }
    let (mut store, meta, checkpoint) = load_checkpoint(checkpoints.as_mut(), snap_dir)?;
    // The identity on disk takes precedence over the argument.
    let identity = Identity { cluster_id: meta.cluster_id, member_id: meta.member_id };
    let (mut wal, mut log) = open_wal(dir, &checkpoint, &meta, identity)?;
    if meta.origin == Origin::Initial {
        // The log now exists. Record that in the checkpoint, so that later starts treat a missing
        // log as an error instead of creating a new log.
        mark_log_created(checkpoints.as_mut(), &mut store, &meta, &checkpoint)?;
    } else if is_format1_meta(&checkpoint.meta) {
        // The checkpoint has the old on-disk format 1. Rewrite it in the current format.
        let position = last_entry(&checkpoint);
        write_checkpoint(checkpoints.as_mut(), &mut store, &meta, position, Reclaim::Paced)?;
        tracing::info!("converted data directory from format 1");
    }
    if force_new {
        force_new_cluster(&mut wal, &mut log, &checkpoint, &meta, initial_state.cluster())?;
    }
    tracing::info!(
        applied_index = checkpoint.applied_index.get(),
        revision = meta.revision,
        entries = log.entries.len(),
        took = ?started.elapsed(),
        "opened data directory: the checkpoint has this revision, and the log has all later changes"
    );
    let wal_client_urls = client_urls_in_log(&log.entries, &meta.cluster);
    Ok(Opened {
        identity,
        store,
        applied: checkpoint.applied_index,
        applied_term: checkpoint.applied_term,
        log: log_store(&checkpoint, &meta.cluster, log),
        cluster: meta.cluster,
        wal,
        checkpoints,
        disk: dir.disk(),
        leases: meta.leases,
        wal_client_urls,
    })
}

/// Collects the client URLs that members have published in `entries`, by member id. If `cluster`
/// already has client URLs for all members, skips the search and returns an empty map.
fn client_urls_in_log(
    entries: &[Entry],
    cluster: &ClusterState,
) -> BTreeMap<MemberId, Vec<String>> {
    if cluster.members.values().all(|member| !member.client_urls.is_empty()) {
        return BTreeMap::new();
    }
    let mut client_urls = BTreeMap::new();
    for entry in entries {
        if entry.get_entry_type() != EntryType::EntryNormal {
            continue;
        }
        let Ok((_, operation)) = decode_request(entry.data.clone()) else { continue };
        if let Op::ClusterMemberAttrSet(published) = operation
            && let Some(attributes) = published.member_attributes
        {
            client_urls.insert(MemberId::new(published.member_id), attributes.client_urls);
        }
    }
    client_urls
}

/// Writes a new member's first checkpoint, which has only the initial members.
pub(super) fn write_first_checkpoint(
    checkpoints: &mut dyn CheckpointStore,
    identity: Identity,
    initial_state: &InitialState,
) -> Result<(), StoreError> {
    let mut store = Store::default();
    let meta = StoreMeta {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        revision: store.revision(),
        compact_revision: store.compact_revision(),
        cluster: initial_state.cluster().clone(),
        leases: Vec::new(),
        origin: Origin::Initial,
    };
    write_checkpoint(checkpoints, &mut store, &meta, initial_state.position(), Reclaim::Paced)
}

/// Rewrites the first checkpoint with `Origin::Log`, to record that the member's log now exists.
fn mark_log_created(
    checkpoints: &mut dyn CheckpointStore,
    store: &mut Store,
    meta: &StoreMeta,
    checkpoint: &CheckpointInfo,
) -> Result<(), StoreError> {
    let meta = StoreMeta { origin: Origin::Log, ..meta.clone() };
    let position = last_entry(checkpoint);
    write_checkpoint(checkpoints, store, &meta, position, Reclaim::Paced)
}

/// The last entry that a checkpoint covers.
pub(super) fn last_entry(checkpoint: &CheckpointInfo) -> EntryId {
    EntryId { index: checkpoint.applied_index, term: checkpoint.applied_term }
}

/// Builds the store from the checkpoint blocks that arrive on `blocks`. Another thread reads them
/// from disk at the same time.
fn build_store(blocks: &Receiver<LogBlock>, compact_revision: i64) -> Store {
    let mut store = Store::default();
    for block in blocks {
        store.load(&block, compact_revision);
    }
    store
}

/// Loads the current checkpoint. This thread reads its blocks, while a second thread builds the
/// store from them.
pub(super) fn load_checkpoint(
    checkpoints: &mut dyn CheckpointStore,
    dir: &Path,
) -> Result<(Store, StoreMeta, CheckpointInfo), OpenError> {
    let unreadable = |reason: String| OpenError::State { dir: dir.to_path_buf(), reason };
    let checkpoint = checkpoints.current().ok_or_else(|| unreadable("it is missing".to_owned()))?;
    let meta = StoreMeta::from_bytes(&checkpoint.meta).map_err(|e| unreadable(e.to_string()))?;
    let compact_revision = meta.compact_revision;
    let (block_sender, block_receiver) = crossbeam_channel::bounded(BLOCKS_AHEAD);
    let mut store = std::thread::scope(|scope| {
        let builder_thread = std::thread::Builder::new()
            .spawn_scoped(scope, move || build_store(&block_receiver, compact_revision))
            .map_err(|source| StoreError::Io {
                action: "start a thread for",
                path: dir.to_path_buf(),
                source,
            })?;
        let loaded = checkpoints.load(&mut |block| {
            // Fails only if the thread that builds the store has panicked.
            let _ = block_sender.send(block);
            Ok(())
        });
        // Closing the channel lets `build_store` return.
        drop(block_sender);
        let store = builder_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        loaded.map(|()| store).map_err(OpenError::from)
    })?;
    store.finish_load(&meta);
    Ok((store, meta, checkpoint))
}

/// Opens the log that continues after `checkpoint`. Creates the log if this is the member's first
/// start.
fn open_wal(
    dir: &dyn DataDir,
    checkpoint: &CheckpointInfo,
    meta: &StoreMeta,
    identity: Identity,
) -> Result<(Wal, Log), OpenError> {
    let index = checkpoint.applied_index;
    let term = checkpoint.applied_term;
    // A snapshot marker tells the WAL after which entry the log continues. The marker's list of
    // members stays empty, because the checkpoint has that list.
    let marker = SnapshotMarker { index, term, ..SnapshotMarker::default() };
    if !dir.has_wal()? {
        return match meta.origin {
            Origin::Initial => create_log(dir, &marker, identity),
            // The member had a log and has lost it. Creating a new log would be unsafe, because the
            // member would forget its votes and the entries that it has acknowledged.
            Origin::Log | Origin::Installed => Err(OpenError::Mismatch(format!(
                "the checkpoint covers the log up to index {index}, but there is no log in {}: check --wal-dir; {WAYS_OUT}",
                dir.wal_dir().display()
            ))),
        };
    }
    let (wal, recovered) = match meta.origin {
        Origin::Log => dir.open_wal(index)?,
        // The member may have crashed after it wrote this checkpoint, but before it reset the log
        // to the checkpoint's index.
        Origin::Initial | Origin::Installed => dir.open_wal_at_snapshot(&marker)?,
    };
    check_log(dir.wal_dir(), &recovered, &marker, identity)?;
    if let Some(torn_tail) = &recovered.cut {
        tracing::warn!(
            path = %torn_tail.path.display(), offset = torn_tail.offset, bytes = torn_tail.bytes,
            detail = torn_tail.detail,
            "truncated a torn write at the end of the log; unless the file is damaged, it was never acknowledged"
        );
    }
    let Recovered { hard_state, covered, entries, .. } = recovered;
    Ok((wal, Log { hard_state, covered, entries }))
}

/// Checks that the log and the checkpoint belong together: they must have the same member, the same
/// cluster, and the same term at the checkpoint's index.
pub(super) fn check_log(
    dir: &Path,
    recovered: &Recovered,
    checkpoint: &SnapshotMarker,
    identity: Identity,
) -> Result<(), OpenError> {
    if recovered.identity != identity {
        return Err(OpenError::Mismatch(format!(
            "the log in {} belongs to member {} of cluster {}, the checkpoint to member {} of cluster {}: check --wal-dir; {WAYS_OUT}",
            dir.display(),
            recovered.identity.member_id,
            recovered.identity.cluster_id,
            identity.member_id,
            identity.cluster_id,
        )));
    }
    // `after_term` is the term of the entry at the checkpoint's index, if the log still has that
    // entry.
    if let Some(term) = recovered.after_term
        && term != checkpoint.term
    {
        return Err(OpenError::Mismatch(format!(
            "entry {} is of term {term} in the log in {}, and of term {} in the checkpoint; {WAYS_OUT}",
            checkpoint.index,
            dir.display(),
            checkpoint.term,
        )));
    }
    Ok(())
}

/// Builds raft's in-memory log. It begins with the last entries that the checkpoint covers.
/// Otherwise a restarted leader would send its whole store to a follower that lacks one entry.
fn log_store(checkpoint: &CheckpointInfo, cluster: &ClusterState, log: Log) -> LogStore {
    // A joining member belongs to no raft configuration until it receives its first snapshot.
    let has_joined = checkpoint.applied_index > LogIndex::ZERO;
    let conf_state = if has_joined { cluster.conf_state() } else { ConfState::default() };
    // etcd begins its log with one entry for each founder, and castd does not. A founder that runs
    // etcd would take castd's entries at these indexes for its own.
    let founders_max = (cluster.members.len() + cluster.removed.len()) as u64;
    let mut covered = log.covered.into_iter().skip_while(|entry| entry.index <= founders_max);
    let base = match covered.next() {
        Some(first) => EntryId { index: LogIndex::new(first.index), term: Term::new(first.term) },
        None => last_entry(checkpoint),
    };
    let mut store = LogStore::new(base, log.hard_state, conf_state, covered.collect());
    store.append(log.entries);
    store.set_applied(checkpoint.applied_index, None);
    store
}
