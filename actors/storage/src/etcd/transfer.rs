//! Sends and receives raft snapshots in etcd's format. The stream has two parts:
//!
//! 1. One frame with raft's snapshot message. The snapshot's `data` is etcd's v2 store, which has
//!    the members and the keys of the v2 API.
//! 2. A bbolt database.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use crate::damage::Damage;
use crate::disk::private_file;
use bytes::BytesMut;
use castd_bbolt::Database;
use raft::eraftpb::{Message, Snapshot};

use super::database::EtcdDatabase;
use super::error::EtcdError;
use super::frames::StreamKind;
use super::import::{DatabaseFile, ImportedStore};
use super::legacy::{V2Store, v2_store};
use crate::block_file::BlockFiles;
use crate::snapshot::{Export, ReceivedSnapshot};
use crate::{ClusterId, EntryId, EtcdVersion, LogIndex, Term};

/// Encodes a snapshot for etcd `version`, and passes the bytes to `write` in pieces. The first call
/// of `write` comes only after the whole store has been read once.
///
/// # Errors
/// When a value is damaged, or `write` fails.
pub fn write_snapshot<E: From<Damage>>(
    mut message: Message,
    export: Export,
    version: EtcdVersion,
    mut write: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let v2_store_json = v2_store(&export.meta().cluster, version).to_string();
    message.mut_snapshot().data = v2_store_json.into();
    let database = EtcdDatabase::member_writer(export, version)?;
    let mut frame = BytesMut::new();
    StreamKind::Message.encode(&message, &mut frame);
    write(&frame)?;
    database.write(write)
}

/// Receives the database of a snapshot. A database can be read only as a whole, so the bytes go to
/// a file first.
#[derive(Debug)]
pub struct DatabaseReceiver {
    file: File,
    path: PathBuf,
    block_files: Arc<BlockFiles>,
}

impl DatabaseReceiver {
    /// Creates a temporary file in the directory of the block files. The file is unlinked at once,
    /// so that a crash does not leave it behind.
    ///
    /// # Errors
    /// When the file cannot be created.
    pub fn new(block_files: Arc<BlockFiles>) -> Result<Self, EtcdError> {
        let path = block_files.dir().join("received-database");
        block_files.disk().check(&path).map_err(EtcdError::io("create", &path))?;
        let file = private_file().create(true).truncate(true).open(&path);
        let file = file.map_err(EtcdError::io("create", &path))?;
        fs::remove_file(&path).map_err(EtcdError::io("remove", &path))?;
        Ok(Self { file, path, block_files })
    }

    /// Appends the next bytes of the database.
    ///
    /// # Errors
    /// When the bytes cannot be written.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), EtcdError> {
        self.file.write_all(piece).map_err(EtcdError::io("write", &self.path))
    }

    /// Builds a member's state from the received database and from the v2 store in `snapshot`.
    ///
    /// # Errors
    /// When the database is damaged, or does not belong to `snapshot`.
    pub fn finish(
        self,
        snapshot: &Snapshot,
        cluster_id: ClusterId,
    ) -> Result<ReceivedSnapshot, EtcdError> {
        let Self { file, path, block_files } = self;
        let invalid = |reason: String| EtcdError::invalid(&path, reason);
        let database = Database::from_file(file, &path)?;
        let metadata = snapshot.get_metadata();
        let applied =
            EntryId { index: LogIndex::new(metadata.index), term: Term::new(metadata.term) };
        let database = DatabaseFile::new(database, &path)?;
        if database.index()? > applied.index {
            return Err(invalid(format!("it is newer than entry {}", applied.index)));
        }
        let mut cluster = database.cluster()?;
        if !snapshot.data.is_empty() {
            let received_v2_store = V2Store::from_snapshot(snapshot).map_err(invalid)?;
            received_v2_store.merge_into(&mut cluster);
        }
        // Check that the received members are the voters and learners in the snapshot's metadata.
        let mut expected = metadata.get_conf_state().clone();
        expected.voters.sort_unstable();
        expected.learners.sort_unstable();
        cluster.follow_raft(&expected);
        let found = cluster.conf_state();
        if found != expected {
            return Err(invalid(format!("it has the members {found:x?}, raft has {expected:x?}")));
        }
        let ImportedStore { store, mut meta, .. } =
            database.read_store(Some(Arc::clone(&block_files)), &|_| {})?;
        meta.cluster_id = cluster_id;
        meta.cluster = cluster;
        Ok(ReceivedSnapshot::new(applied, store, meta, block_files))
    }
}
