//! Reads etcd's database into a store.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use castd_bbolt::Database;
use castd_bbolt::etcd::{ALARMS, AUTH, AUTH_ENABLED, COMPACTIONS, KEYS, LEASES, Lease, META};
use castd_proto::authpb;
use castd_proto::etcdserverpb::AlarmMember;
use castd_proto::mvccpb::KeyValue;
use prost::Message;
use raft::eraftpb::{ConfState, Entry, HardState};

use super::error::EtcdError;
use super::v2_bucket;
use crate::auth::{AuthState, DatabaseUser};
use crate::block_file::BlockFiles;
use crate::cluster::{Alarm, ClusterState, SeparatelyEncoded};
use crate::log_entry::MemberJson;
use crate::mvcc::{
    KeyMemory, KeyMemoryEstimate, LeaseMeta, Origin, Record, Store, StoreBuilder, StoreMeta,
};
use crate::wal::Identity;
use crate::{ClusterId, EntryId, LogIndex, MemberId, Revision, Term};

/// Progress is reported each time this many bytes have been read.
const PROGRESS_STEP_BYTES: u64 = 1 << 20;

/// The state that was read from a database of etcd.
#[derive(Debug)]
pub struct ImportedStore {
    /// Keys, history and leases.
    pub store: Store,
    /// The store's metadata and the cluster state. The cluster id and the member id are 0, because
    /// etcd's database does not contain them.
    pub meta: StoreMeta,
    /// Index of the last raft entry that was applied to this state.
    pub index: LogIndex,
    /// The term of the entry at `index`; `None` for a database from before etcd 3.5.
    pub term: Option<Term>,
    /// The version of the database format, such as `3.7.0`; `None` before etcd 3.6.
    pub storage_version: Option<String>,
}

/// A member's state and raft log, as read from etcd's files.
#[derive(Debug)]
pub struct ImportedMember {
    /// Keys, history and leases.
    pub store: Store,
    /// The store's metadata and the cluster state.
    pub meta: StoreMeta,
    /// Index and term of the last raft entry that was applied to this state.
    pub applied: EntryId,
    /// Raft's hard state.
    pub hard_state: HardState,
    /// The entries after `applied`, including entries that may not be committed.
    pub entries: Vec<Entry>,
}

impl ImportedStore {
    /// Turns a restored backup into the initial state of a member of a new cluster. The members
    /// come from `cluster`. Users, alarms and the keys of the v2 API come from the backup.
    ///
    /// The raft index is set to the number of members, because a restore by etcdutl writes one
    /// entry per member. Matching etcdutl allows a cluster in which some members are restored by
    /// castutl and the others by etcdutl. Such a mix requires a backup without v2 keys.
    pub fn into_new_member(self, identity: Identity, cluster: ClusterState) -> ImportedMember {
        let Self { store, mut meta, .. } = self;
        let ClusterState { alarms, auth, v2, .. } = meta.cluster;
        meta.cluster = ClusterState { alarms, auth, v2, ..cluster };
        meta.cluster_id = identity.cluster_id;
        meta.member_id = identity.member_id;
        let commit = meta.cluster.members.len() as u64;
        let term = 1;
        let hard_state = HardState { term, vote: 0, commit };
        let applied = EntryId { index: LogIndex::new(commit), term: Term::new(term) };
        ImportedMember { store, meta, applied, hard_state, entries: Vec::new() }
    }

    /// Adds `by` to the revision and to the v2 API's index, and marks all earlier history as
    /// compacted. This is for restores: clients may have seen changes that the backup lacks, and
    /// the compaction forces these clients to read everything again.
    pub fn bump_revision(&mut self, by: i64) {
        self.store.bump_revision(by);
        let revision = self.store.revision();
        self.meta.revision = revision;
        self.meta.compact_revision = revision;
        if self.meta.cluster.v2.0.is_used() {
            let v2_store = Arc::make_mut(&mut self.meta.cluster.v2.0);
            v2_store.skip(by.unsigned_abs());
        }
    }
}

/// Reads a database of etcd, which is either a member's `snap/db` or a backup. If `files` is given,
/// the values are written to these block files instead of staying in memory. Calls `progress`
/// periodically with the number of bytes read since the previous call.
///
/// # Errors
/// When the file is damaged or not a database of etcd, or when values cannot be written.
pub fn read_store(
    path: &Path,
    files: Option<Arc<BlockFiles>>,
    progress: &dyn Fn(u64),
) -> Result<ImportedStore, EtcdError> {
    DatabaseFile::open(path)?.read_store(files, progress)
}

/// Estimates how much memory the keys and the history of a database would take in castd. The
/// estimation itself needs 16 bytes of memory for each key.
///
/// # Errors
/// When the file is damaged or not a database of etcd.
pub fn estimate_key_memory(path: &Path) -> Result<KeyMemory, EtcdError> {
    let file = DatabaseFile::open(path)?;
    let mut estimate = KeyMemoryEstimate::default();
    file.database.visit(KEYS.as_bytes(), |key, value| {
        estimate.add(&file.decode::<KeyValue>("record", key, value)?);
        Ok::<_, EtcdError>(())
    })?;
    Ok(estimate.finish())
}

/// An etcd database file that is open for reading.
pub(super) struct DatabaseFile {
    database: Database,
    path: PathBuf,
    /// The content of the bucket `meta`.
    meta: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl DatabaseFile {
    pub(super) fn open(path: &Path) -> Result<Self, EtcdError> {
        Self::new(Database::open(path)?, path)
    }

    pub(super) fn new(database: Database, path: &Path) -> Result<Self, EtcdError> {
        let mut file = Self { database, path: path.to_path_buf(), meta: BTreeMap::new() };
        file.meta = file.bucket(META)?;
        Ok(file)
    }

    /// Whether etcd has never applied an entry to the database.
    pub(super) fn is_unused(&self) -> Result<bool, EtcdError> {
        let mut has_keys = false;
        self.database.visit(KEYS.as_bytes(), |_, _| {
            has_keys = true;
            Ok::<_, castd_bbolt::Error>(())
        })?;
        Ok(!has_keys && self.index()? == LogIndex::ZERO)
    }

    /// Index of the last raft entry that etcd applied to the database (its consistent index).
    pub(super) fn index(&self) -> Result<LogIndex, EtcdError> {
        let index = self.number(&self.meta, "consistent_index")?;
        Ok(index.map_or(LogIndex::ZERO, LogIndex::new))
    }

    /// Raft's voters and learners as of the last applied entry. `None` for etcd 3.4, which does not
    /// store them in the database.
    pub(super) fn conf_state(&self) -> Option<ConfState> {
        let encoded = self.meta.get(&b"confState"[..])?;
        let json: serde_json::Value = serde_json::from_slice(encoded).ok()?;
        let ids = |name: &str| -> Vec<u64> {
            let Some(array) = json[name].as_array() else { return Vec::new() };
            array.iter().filter_map(|id| id.as_u64()).collect()
        };
        Some((ids("voters"), ids("learners")).into())
    }

    /// Reads the whole database. If `files` is given, the values are written to these block files.
    /// Calls `progress` periodically with the number of bytes read since the previous call.
    pub(super) fn read_store(
        &self,
        files: Option<Arc<BlockFiles>>,
        progress: &dyn Fn(u64),
    ) -> Result<ImportedStore, EtcdError> {
        let compact_revision = self.compact_revision()?;
        let mut builder = StoreBuilder::new(compact_revision, files);
        let mut unreported_bytes = 0;
        let has_key_bucket = self.database.visit(KEYS.as_bytes(), |key, value| {
            unreported_bytes += (key.len() + value.len()) as u64;
            if unreported_bytes > PROGRESS_STEP_BYTES {
                progress(std::mem::take(&mut unreported_bytes));
            }
            self.read_record(key, value, &mut builder)
        })?;
        if !has_key_bucket {
            return Err(self.invalid("it is not a database of etcd"));
        }
        progress(unreported_bytes);
        let meta = StoreMeta {
            cluster_id: ClusterId::default(),
            member_id: MemberId::NONE,
            revision: builder.revision().max(compact_revision),
            compact_revision,
            leases: self.leases()?,
            cluster: self.cluster()?,
            origin: Origin::Log,
        };
        let storage_version = self.meta.get(&b"storageVersion"[..]);
        let store =
            builder.finish(&meta).map_err(EtcdError::io("write the values of", &self.path))?;
        Ok(ImportedStore {
            store,
            meta,
            index: self.index()?,
            term: self.number(&self.meta, "term")?.map(Term::new),
            storage_version: storage_version.map(|text| String::from_utf8_lossy(text).into_owned()),
        })
    }

    /// Validates one record of etcd's key-value history, and adds it to `builder`. `key` is the
    /// record's encoded revision, and `value` is its encoded key-value pair.
    fn read_record(
        &self,
        key: &[u8],
        value: &[u8],
        builder: &mut StoreBuilder,
    ) -> Result<(), EtcdError> {
        let (revision, is_tombstone, pair) = self.parse_record(key, value)?;
        let is_valid_put = pair.mod_revision == revision.main
            && pair.version > 0
            && (1..=pair.mod_revision).contains(&pair.create_revision);
        let pair = if pair.key.is_empty() {
            // Only a restore with `--bump-revision` writes a record with an empty key.
            Record::bump_pair(revision.main)
        } else if is_tombstone {
            KeyValue { key: pair.key, ..KeyValue::default() }
        } else if is_valid_put {
            pair
        } else {
            return Err(self.invalid_record(key, "revisions and version do not fit together"));
        };
        builder.push(revision, pair).map_err(EtcdError::io("write the values of", &self.path))
    }

    /// Calls `visit` with the key and the value of each record, in the order of their revisions.
    pub(super) fn visit_records(
        &self,
        visit: impl FnMut(&[u8], &[u8]) -> Result<(), EtcdError>,
    ) -> Result<(), EtcdError> {
        self.database.visit(KEYS.as_bytes(), visit).map(drop)
    }

    /// Returns the revision of a record, whether the record is a tombstone, and its key-value pair.
    pub(super) fn parse_record(
        &self,
        key: &[u8],
        value: &[u8],
    ) -> Result<(Revision, bool, KeyValue), EtcdError> {
        let (revision, is_tombstone) = Record::parse_database_key(key)
            .ok_or_else(|| self.invalid_record(key, "its revision is invalid"))?;
        let pair = KeyValue::decode(value).map_err(|error| self.invalid_record(key, error))?;
        Ok((revision, is_tombstone, pair))
    }

    fn invalid_record(&self, key: &[u8], reason: impl Display) -> EtcdError {
        self.invalid(format!("record {key:x?}: {reason}"))
    }

    /// The compact revision; -1 if there was no compaction. A compaction that etcd has scheduled
    /// but not finished counts too, because the import drops the records that this compaction would
    /// have removed.
    pub(super) fn compact_revision(&self) -> Result<i64, EtcdError> {
        let mut newest = -1;
        for name in COMPACTIONS {
            if let Some(bytes) = self.meta.get(name.as_bytes()) {
                let (revision, _) = Record::parse_database_key(bytes)
                    .ok_or_else(|| self.invalid(format!("{name} is invalid")))?;
                newest = newest.max(revision.main);
            }
        }
        Ok(newest)
    }

    fn leases(&self) -> Result<Vec<LeaseMeta>, EtcdError> {
        let mut leases = Vec::new();
        for (id, bytes) in self.bucket(LEASES)? {
            let lease = self.decode::<Lease>("lease", &id, &bytes)?;
            leases.push(LeaseMeta {
                id: lease.id,
                ttl_s: lease.ttl,
                remaining_s: lease.remaining_ttl,
            });
        }
        leases.sort_unstable_by_key(|lease| (lease.id, lease.ttl_s, lease.remaining_s));
        Ok(leases)
    }

    /// Reads the members, alarms, cluster version, users, and the keys of the v2 API.
    pub(super) fn cluster(&self) -> Result<ClusterState, EtcdError> {
        let mut cluster = ClusterState::default();
        for (id, json) in self.bucket("members")? {
            let member = MemberJson::parse(&json).map_err(|error| {
                self.invalid(format!("member {}: {error}", String::from_utf8_lossy(&id)))
            })?;
            cluster.members.insert(member.id, member);
        }
        for id in self.bucket("members_removed")?.into_keys() {
            let id = String::from_utf8_lossy(&id).into_owned();
            let number = u64::from_str_radix(&id, 16)
                .map_err(|_| self.invalid(format!("removed member {id:?} is not a number")))?;
            cluster.removed.insert(MemberId::new(number));
        }
        // etcd encodes each alarm in the key, and leaves the value empty.
        for (key, _) in self.bucket(ALARMS)? {
            let alarm = self.decode::<AlarmMember>("alarm", &key, &key)?;
            let member_id = MemberId::new(alarm.member_id);
            cluster.alarms.insert(Alarm { kind: alarm.alarm, member_id });
        }
        let mut cluster_bucket = self.bucket("cluster")?;
        if let Some(json) = cluster_bucket.get(&b"downgrade"[..]) {
            let json: serde_json::Value = serde_json::from_slice(json)
                .map_err(|error| self.invalid(format!("downgrade: {error}")))?;
            if json["enabled"] == true
                && let Some(target) = json["target-version"].as_str()
            {
                cluster.downgrade.0 = target.parse().ok();
            }
        }
        let version = cluster_bucket.remove(&b"clusterVersion"[..]);
        cluster.version = version.map(|text| String::from_utf8_lossy(&text).into_owned());
        cluster.auth = self.auth()?;
        let v2_records = self.bucket(v2_bucket::BUCKET)?;
        let v2 = v2_bucket::read(v2_records, self.index()?);
        if let Some(store) = v2.map_err(|reason| self.invalid(reason))? {
            cluster.v2 = SeparatelyEncoded(Arc::new(store));
        }
        Ok(cluster)
    }

    fn auth(&self) -> Result<AuthState, EtcdError> {
        let auth = self.bucket(AUTH)?;
        let is_enabled = auth.get(AUTH_ENABLED).is_some_and(|value| value[..] == [1]);
        let mut users = Vec::new();
        let mut roles = Vec::new();
        for (name, bytes) in self.bucket("authUsers")? {
            users.push(self.decode::<DatabaseUser>("user", &name, &bytes)?);
        }
        for (name, bytes) in self.bucket("authRoles")? {
            roles.push(self.decode::<authpb::Role>("role", &name, &bytes)?);
        }
        let revision = self.number(&auth, "authRevision")?.unwrap_or_default();
        AuthState::from_database(is_enabled, revision, users, roles)
            .map_err(|reason| self.invalid(reason))
    }

    /// Reads a whole bucket into memory. Returns an empty map if the bucket does not exist.
    fn bucket(&self, name: &str) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, EtcdError> {
        let mut pairs = BTreeMap::new();
        self.database.visit(name.as_bytes(), |key, value| {
            pairs.insert(key.to_vec(), value.to_vec());
            Ok::<_, castd_bbolt::Error>(())
        })?;
        Ok(pairs)
    }

    /// Decodes the value of the key `name` as a big-endian number; `None` if `bucket` lacks the
    /// key.
    fn number(
        &self,
        bucket: &BTreeMap<Vec<u8>, Vec<u8>>,
        name: &str,
    ) -> Result<Option<u64>, EtcdError> {
        let Some(bytes) = bucket.get(name.as_bytes()) else { return Ok(None) };
        let bytes = bytes[..].try_into().map_err(|_| self.invalid(format!("{name} is invalid")))?;
        Ok(Some(u64::from_be_bytes(bytes)))
    }

    /// Decodes `bytes` as a protobuf message. `kind` and `name` identify it in the error message.
    fn decode<M: Message + Default>(
        &self,
        kind: &str,
        name: &[u8],
        bytes: &[u8],
    ) -> Result<M, EtcdError> {
        M::decode(bytes).map_err(|error| self.invalid(format!("{kind} {name:x?}: {error}")))
    }

    fn invalid(&self, reason: impl Into<String>) -> EtcdError {
        EtcdError::invalid(&self.path, reason)
    }
}
