//! Reads and writes the whole data directory of an etcd member: database, `.snap` files and WAL.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType, HardState};

use super::database::EtcdDatabase;
use super::error::EtcdError;
use super::import::{DatabaseFile, ImportedMember, ImportedStore};
use super::{history, legacy, wal};
use crate::block_file::BlockFiles;
use crate::cluster::ClusterState;
use crate::disk::{private_dir, private_file};
use crate::log_entry::{EntryError, decode_member_change, decode_request};
use crate::mvcc::Record;
use crate::snapshot::Export;
use crate::wal::Identity;
use crate::{EntryId, EtcdVersion, LogIndex, Term};

/// Whether etcd has never applied an entry to the database in this directory.
///
/// # Errors
/// When the database cannot be read.
pub fn has_unused_database(snap_dir: &Path) -> Result<bool, EtcdError> {
    let path = snap_dir.join("db");
    let is_empty = path.metadata().map_err(EtcdError::io("read", &path))?.len() == 0;
    Ok(is_empty || DatabaseFile::open(&path)?.is_unused()?)
}

/// The newest revision in the database. The log may have later writes.
///
/// # Errors
/// When the database cannot be read.
pub fn read_revision(snap_dir: &Path) -> Result<i64, EtcdError> {
    let database = DatabaseFile::open(&snap_dir.join("db"))?;
    let mut newest = database.compact_revision()?.max(1);
    database.visit_records(|key, _| {
        if let Some((revision, _)) = Record::parse_database_key(key) {
            newest = newest.max(revision.main);
        }
        Ok(())
    })?;
    Ok(newest)
}

/// Whether etcd created the database, but failed during its first start, before it wrote a log.
///
/// # Errors
/// When a file cannot be read, or the database has data although the log is missing.
pub fn has_never_started(snap_dir: &Path, wal_dir: &Path) -> Result<bool, EtcdError> {
    let has_wal_dir = wal_dir.try_exists().map_err(EtcdError::io("read", wal_dir))?;
    if has_wal_dir && !wal::files(wal_dir)?.is_empty() {
        return Ok(false);
    }
    let path = snap_dir.join("db");
    if has_unused_database(snap_dir)? && legacy::snapshot_files(snap_dir)?.is_empty() {
        return Ok(true);
    }
    let reason = "the log of this database is missing: if the member has a dedicated WAL directory, \
                  add --wal-dir; if a restore was interrupted, repeat it; otherwise restore \
                  the database with 'castutl snapshot restore --skip-hash-check'";
    Err(EtcdError::invalid(&path, reason))
}

/// Reads the cluster id and the member id from a member's WAL. This is safe while etcd is running.
///
/// # Errors
/// When the log is missing or damaged.
pub fn read_identity(wal_dir: &Path) -> Result<Identity, EtcdError> {
    let files = wal::files(wal_dir)?;
    for file in files.iter().rev() {
        if let Some(identity) = file.identity()? {
            return Ok(identity);
        }
    }
    Err(match files.last() {
        Some(file) => EtcdError::invalid(&file.path, "it is empty or cut short"),
        None => EtcdError::invalid(wal_dir, "it has no log of etcd"),
    })
}

/// Reads a stopped member's cluster id and member id from its log, and the members and alarms from
/// its database. Does not read the key-value store.
///
/// # Errors
/// When a file is damaged or missing.
pub fn read_cluster(
    snap_dir: &Path,
    wal_dir: &Path,
) -> Result<(Identity, ClusterState), EtcdError> {
    let cluster = DatabaseFile::open(&snap_dir.join("db"))?.cluster()?;
    Ok((read_identity(wal_dir)?, cluster))
}

/// The latest term in the log of a stopped member.
///
/// # Errors
/// When a file is damaged or missing.
pub fn read_term(snap_dir: &Path, wal_dir: &Path) -> Result<Term, EtcdError> {
    let index = DatabaseFile::open(&snap_dir.join("db"))?.index()?;
    let (_, log) = history::read(snap_dir, wal_dir, index)?;
    Ok(Term::new(log.hard_state.term))
}

/// Reads a member's data directory. etcd must not be running. The values of all keys are written to
/// the block files in `files`, so they do not stay in memory.
///
/// # Errors
/// When a file is damaged or missing, or was written by an etcd version newer than `newest`.
pub fn read_member(
    snap_dir: &Path,
    wal_dir: &Path,
    newest: EtcdVersion,
    files: Arc<BlockFiles>,
) -> Result<ImportedMember, EtcdError> {
    let mut path = snap_dir.join("db");
    let mut database = DatabaseFile::open(&path)?;
    let (mut v2_store, mut log) = history::read(snap_dir, wal_dir, database.index()?)?;
    let snapshot = v2_store.snapshot;
    if database.index()? < snapshot.index {
        // etcd had received a snapshot from the leader, but stopped before it replaced its
        // database. Use the received database.
        path = snap_dir.join(format!("{:016x}.snap.db", snapshot.index.get()));
        database = DatabaseFile::open(&path)?;
    }
    let ImportedStore { store, mut meta, mut index, storage_version, .. } =
        database.read_store(Some(files), &|_| {})?;
    for version in [&storage_version, &meta.cluster.version].into_iter().flatten() {
        check_version(&path, version, newest)?;
    }
    // etcd 3.4 saves its consistent index only when keys change or it takes a snapshot, so `index`
    // may be too low. Raise it at least past the entries that add the initial members.
    let adds_initial_member =
        |entry: &&Entry| entry.term == 1 && entry.entry_type() == EntryType::EntryConfChange;
    for entry in log.entries.iter().take_while(adds_initial_member) {
        index = index.max(LogIndex::new(entry.index));
    }
    // Take the term from the snapshot or the log, because etcd 3.4 does not update the term in its
    // database.
    let term = if index == snapshot.index { Some(snapshot.term) } else { log.term(index) };
    let term = term.ok_or_else(|| {
        let database = path.display();
        EtcdError::invalid(wal_dir, format!("entry {index} is missing, which is in {database}"))
    })?;
    meta.cluster_id = log.cluster_id;
    meta.member_id = log.member_id;
    v2_store.adopt_missing_version(&meta.cluster);
    for entry in &mut log.entries {
        let at = LogIndex::new(entry.index);
        let is_applied = at <= index;
        let invalid = |reason: String| EtcdError::invalid(wal_dir, format!("entry {at}: {reason}"));
        legacy::limit_learners(entry, &meta.cluster.members);
        if is_applied {
            v2_store.apply(entry);
        } else {
            check_entry(entry).map_err(|error| invalid(error.to_string()))?;
            legacy::hash_password(entry).map_err(invalid)?;
        }
    }
    log.entries.retain(|entry| entry.index > index.get());
    let members = &v2_store.cluster.members;
    // The database and the v2 store must have the same members, except after two kinds of restore:
    // - any restore before etcd 3.6
    // - a restore of a newer backup by etcdctl 3.4, which writes a snapshot of term 1, as all
    //   restores do
    // Both kinds leave the members of the backup's cluster in the database.
    let is_since_3_6 = meta.cluster.is_at_least(EtcdVersion::V3_6);
    let may_be_restored = snapshot.term == Term::new(1);
    if is_since_3_6 && !may_be_restored && !members.keys().eq(meta.cluster.members.keys()) {
        let own = meta.cluster.members.keys();
        let logged = members.keys();
        return Err(EtcdError::invalid(
            &path,
            format!("it has the members {own:x?}, but the log and the .snap file have {logged:x?}"),
        ));
    }
    let database_members = meta.cluster.members.clone();
    v2_store.merge_into(&mut meta.cluster);
    // In older etcd releases, an update of a learner clears its `is_learner` flag. The log does not
    // show whether that happened, so take the flags and raft's configuration from the database.
    if let Some(raft) = database.conf_state()
        && meta.cluster.has_members_of(&raft)
        && meta.cluster.is_at_least(EtcdVersion::V3_5)
    {
        meta.cluster.follow_raft(&raft);
        for member in database_members.values().filter(|member| !member.is_learner) {
            meta.cluster.unlist_learner(member.id);
        }
    }
    let HardState { term: current_term, vote, commit } = log.hard_state;
    // The hard state must not be behind the last applied entry.
    let hard_state =
        HardState { term: current_term.max(term.get()), vote, commit: commit.max(index.get()) };
    let applied = EntryId { index, term };
    Ok(ImportedMember { store, meta, applied, hard_state, entries: log.entries })
}

/// Checks that castd can decode an entry. Otherwise the migration would succeed, and the member
/// would then fail on that entry at each start.
fn check_entry(entry: &Entry) -> Result<(), EntryError> {
    if entry.data.is_empty() {
        return Ok(());
    }
    match entry.entry_type() {
        EntryType::EntryNormal => decode_request(entry.data.clone()).map(drop),
        _ => decode_member_change(&entry.data).map(drop),
    }
}

/// Checks that `version` is between 3.4 and `newest`. The version was read from the database at
/// `path`, which the error message names.
fn check_version(path: &Path, version: &str, newest: EtcdVersion) -> Result<(), EtcdError> {
    // Also accept 3.0, which is the cluster version until all members have started. It does not
    // parse as an `EtcdVersion`.
    let is_initial = version.starts_with("3.0.");
    match version.parse::<EtcdVersion>() {
        Ok(version) if version <= newest => Ok(()),
        Err(_) if is_initial => Ok(()),
        _ => Err(EtcdError::invalid(
            path,
            format!(
                "it was written by etcd {version}, and this version of castd reads 3.4 to {newest}"
            ),
        )),
    }
}

/// Writes a data directory with which etcd `version` can continue as the same member. The cluster
/// version is set to `version`. `entries` are the log entries after the exported state. All files
/// and directories are synced.
///
/// # Errors
/// When a file already exists or cannot be written, or when etcd `version` cannot apply an entry.
pub fn write_member(
    (snap_dir, wal_dir): (&Path, &Path),
    identity: Identity,
    export: Export,
    hard_state: &HardState,
    mut entries: Vec<Entry>,
    version: EtcdVersion,
) -> Result<(), EtcdError> {
    for dir in [snap_dir, wal_dir] {
        private_dir().recursive(true).create(dir).map_err(EtcdError::io("create", dir))?;
    }
    let applied = EntryId { index: export.index(), term: export.term() };
    let cluster = export.meta().cluster.clone();
    for entry in &mut entries {
        legacy::downgrade(entry, version, &export.meta().leases)
            .map_err(|reason| EtcdError::invalid(wal_dir, reason))?;
    }
    write_database(&snap_dir.join("db"), export, version)?;
    legacy::write_snapshot(snap_dir, applied, cluster.conf_state(), &cluster, version)?;
    wal::write_log(wal_dir, identity, applied, cluster.conf_state(), hard_state, &entries)?;
    for created in [snap_dir, wal_dir] {
        // Sync the directory itself and its parent.
        for dir in created.ancestors().take(2) {
            File::open(dir).and_then(|dir| dir.sync_all()).map_err(EtcdError::io("sync", dir))?;
        }
    }
    Ok(())
}

fn write_database(path: &Path, export: Export, version: EtcdVersion) -> Result<(), EtcdError> {
    const BUFFER_BYTES: usize = 1 << 20;
    let file = private_file().create_new(true).open(path).map_err(EtcdError::io("create", path))?;
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
    let write_error = EtcdError::io("write", path);
    let database = EtcdDatabase::member_writer(export, version)?;
    database.write(|bytes| file.write_all(bytes).map_err(&write_error))?;
    file.flush().map_err(&write_error)?;
    file.get_ref().sync_all().map_err(write_error)
}
