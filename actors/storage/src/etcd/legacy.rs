//! The parts of the files that etcd 3.4 and 3.5 write differently from later versions.
//!
//! etcd 3.4 and 3.5 keep the membership in the store of the v2 API, which they save in `.snap`
//! files. Their bbolt database has a copy of the membership, but that copy can be wrong. etcd 3.4
//! also updates members through v2 requests in the log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use castd_proto::etcdserverpb::ClusterVersionSetRequest;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use prost::Message;
use raft::eraftpb::{ConfChange, ConfState, Entry, EntryType, Snapshot, SnapshotMetadata};
use serde_json::{Value, json};

use super::database::checkpoint_for_etcd;
use super::error::EtcdError;
use crate::cluster::{ClusterState, MemberChange, MemberInfo, SeparatelyEncoded};
use crate::log_entry::v2_request::{ATTRIBUTES, MEMBERS_PATH, Request, VERSION_PATH};
use crate::log_entry::{
    MemberJson, decode_member_change, decode_request, encode_request, record_max_learners,
};
use crate::mixed::PeerRules;
use crate::mvcc::LeaseMeta;
use crate::v2::{self as keys, HISTORY_EVENTS, Node, format_time, parse_time};
use crate::{EntryId, EtcdVersion, LogIndex, MemberId, Term};

/// etcd's default for `--max-learners`. Versions without that flag have the same limit.
const MAX_LEARNERS: u32 = 1;

/// etcd's default of `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;

/// The content of a `.snap` file.
#[derive(Clone, PartialEq, Message)]
struct SnapshotFile {
    #[prost(uint32, optional, tag = "1")]
    crc: Option<u32>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    data: Option<Bytes>,
}

/// etcd's v2 store: loaded from a `.snap` file, and then updated by applying log entries.
#[derive(Debug, Default)]
pub(super) struct V2Store {
    /// The index and the term of the `.snap` file from which this store was loaded.
    pub(super) snapshot: EntryId,
    /// The content of the store: members, removed members, and the keys that v2 clients have
    /// written.
    pub(super) cluster: ClusterState,
}

impl V2Store {
    /// An empty store, to which no log entry has been applied yet.
    pub(super) fn initial() -> Self {
        let v2 = SeparatelyEncoded(Arc::new(keys::V2Store::new(0, 0, false)));
        Self {
            snapshot: EntryId::default(),
            cluster: ClusterState { v2, ..ClusterState::default() },
        }
    }

    /// Reads a `.snap` file.
    pub(super) fn read_file(path: &Path) -> Result<Self, EtcdError> {
        let file = fs::read(path).map_err(EtcdError::io("read", path))?;
        Self::decode(file.into()).map_err(|reason| EtcdError::invalid(path, reason))
    }

    /// Decodes the content of a `.snap` file, and verifies its checksum.
    pub(super) fn decode(file: Bytes) -> Result<Self, String> {
        let file = SnapshotFile::decode(file).map_err(|error| error.to_string())?;
        let data = file.data.clone().unwrap_or_default();
        if crc32c::crc32c(&data) != file.crc() {
            return Err("its checksum is wrong".to_owned());
        }
        let snapshot = Snapshot::decode(data).map_err(|error| error.to_string())?;
        Self::from_snapshot(&snapshot)
    }

    /// Overwrites the members and the v2 keys in `cluster` with the content of this store.
    /// `cluster` is the state that was read from etcd's database.
    pub(super) fn merge_into(self, cluster: &mut ClusterState) {
        let ClusterState { members, removed, unlisted_learners, v2, .. } = self.cluster;
        cluster.members = members;
        cluster.removed = removed;
        cluster.unlisted_learners = unlisted_learners;
        cluster.set_peer_rules(PeerRules::of_etcd(cluster.minor_version()));
        // From etcd 3.6 on, each member drops its v2 keys when it takes its next snapshot. Members
        // do that at different times, so remaining v2 keys differ between members, and must not be
        // imported.
        let is_dropped = cluster.is_at_least(EtcdVersion::V3_6);
        if is_dropped && v2.0.has_keys() {
            tracing::warn!("ignoring keys of the v2 API, as etcd does from 3.6 on");
        }
        cluster.v2 = if is_dropped { SeparatelyEncoded::default() } else { v2 };
    }

    /// Parses the v2 store from a raft snapshot. The snapshot's `data` holds the store as JSON.
    pub(super) fn from_snapshot(snapshot: &Snapshot) -> Result<Self, String> {
        let metadata = snapshot.metadata.as_ref().ok_or("it is empty")?;
        let last_entry =
            EntryId { index: LogIndex::new(metadata.index), term: Term::new(metadata.term) };
        let mut store = Self { snapshot: last_entry, ..Self::default() };
        let json: Value =
            serde_json::from_slice(&snapshot.data).map_err(|error| error.to_string())?;
        // The directory `/0` holds the members and the cluster version.
        let cluster_dir = &json["Root"]["Children"]["0"]["Children"];
        store.import_members(cluster_dir)?;
        store.import_keys(&json)?;
        store.cluster.follow_raft(metadata.get_conf_state());
        let version = cluster_dir["version"]["Value"].as_str();
        store.set_version(version.unwrap_or_default());
        Ok(store)
    }

    /// Imports the members and the removed members. `json` has the children of the directory `/0`.
    fn import_members(&mut self, json: &Value) -> Result<(), String> {
        // Iterates over the children of the subdirectory `name`, which may be missing.
        let children = |name: &str| json[name]["Children"].as_object().into_iter().flatten();
        let parse_id = |id: &str| {
            u64::from_str_radix(id, 16).map(MemberId::new).map_err(|error| error.to_string())
        };
        for (id, member) in children("members") {
            // Each member is a directory with two JSON files. Each file has some of its fields.
            let parse_file = |name: &str| match member["Children"][name]["Value"].as_str() {
                Some(json) => MemberJson::parse(json.as_bytes()).map_err(|error| error.to_string()),
                None => Ok(MemberInfo::default()),
            };
            let id = parse_id(id)?;
            let raft_attributes = parse_file("raftAttributes")?;
            let MemberInfo { name, client_urls, .. } = parse_file("attributes")?;
            let info = MemberInfo { id, name, client_urls, ..raft_attributes };
            self.cluster.members.insert(id, info);
        }
        for (id, _) in children("removed_members") {
            self.cluster.removed.insert(parse_id(id)?);
        }
        Ok(())
    }

    /// Imports the keys, users and index of the v2 API.
    fn import_keys(&mut self, json: &Value) -> Result<(), String> {
        let mut root = Node::default();
        // The directory `/1` holds the clients' keys, and must exist. `/2` holds users and roles.
        root.insert("1", Node::default());
        for name in ["1", "2"] {
            let directory = &json["Root"]["Children"][name];
            if directory.is_object() {
                root.insert(name, import_node(directory)?);
            }
        }
        let index = json["CurrentIndex"].as_u64().unwrap_or_default();
        let keys = keys::V2Store::imported(index, root);
        if index == 0 && keys.has_keys() {
            return Err("it has no index".to_owned());
        }
        self.cluster.v2 = SeparatelyEncoded(Arc::new(keys));
        Ok(())
    }

    /// Takes the cluster version of the `database` if this store has none. After a restore by
    /// etcdutl 3.7, neither the `.snap` file nor the log names the version.
    pub(super) fn adopt_missing_version(&mut self, database: &ClusterState) {
        if let Some(version) = &database.version
            && self.cluster.minor_version().is_none()
        {
            self.set_version(version);
        }
    }

    /// Sets the cluster version, and the matching [`PeerRules`]. These rules make castd apply the
    /// following entries in the same way as etcd of that version did.
    fn set_version(&mut self, version: &str) {
        self.cluster.version = Some(version.to_owned());
        self.cluster.set_peer_rules(PeerRules::of_etcd(self.cluster.minor_version()));
    }

    /// Adds `changes` to the v2 store's index (`X-Etcd-Index`). In etcd, changes of the members and
    /// of the cluster version are writes to the v2 store, so they advance that index.
    fn advance_index(&mut self, changes: u32) {
        for _ in 0..changes {
            let store = Arc::make_mut(&mut self.cluster.v2.0);
            store.record_cluster_change();
        }
    }

    /// Applies a log entry to the v2 store. Ignores entries that do not affect this store.
    pub(super) fn apply(&mut self, entry: &Entry) {
        if entry.entry_type() != EntryType::EntryNormal {
            // A change that etcd refused is refused here too, and has no effect.
            if let Ok(change) = decode_member_change(&entry.data)
                && self.cluster.change(&change).is_ok()
            {
                self.advance_index(change.v2_changes());
                // In etcd 3.4, updating a learner clears its `is_learner` flag, so do the same.
                // Some later releases clear the flag too. For these releases, `read_member` takes
                // the flag from the database instead.
                if let MemberChange::Update { id, .. } = change
                    && !self.cluster.is_at_least(EtcdVersion::V3_5)
                {
                    self.cluster.unlist_learner(id);
                }
            }
            return;
        }
        match decode_request(entry.data.clone()) {
            Ok((_, Op::ClusterMemberAttrSet(published))) => {
                let id = MemberId::new(published.member_id);
                if let Some(member) = self.cluster.members.get_mut(&id) {
                    let attributes = published.member_attributes.unwrap_or_default();
                    member.name = attributes.name;
                    member.client_urls = attributes.client_urls;
                }
                self.advance_index(1);
            }
            Ok((_, Op::ClusterVersionSet(set))) => {
                self.set_version(&set.ver);
                self.advance_index(1);
            }
            Ok((_, Op::V2(request))) => drop(self.cluster.apply_v2(&request)),
            _ => {}
        }
    }
}

/// Converts a node of etcd's v2 store from JSON, with all its descendants.
fn import_node(json: &Value) -> Result<Node, String> {
    let number = |name: &str| json[name].as_u64().ok_or(format!("a node has no {name}"));
    let time = json["ExpireTime"].as_str().unwrap_or_default();
    let expiration = parse_time(time).ok_or(format!("a node has the invalid time {time:?}"))?;
    let mut node = match json["Children"].as_object() {
        Some(children) => {
            let mut directory = Node::default();
            for (name, child) in children {
                if name.contains('/') {
                    return Err(format!("a node has the invalid name {name:?}"));
                }
                directory.insert(name, import_node(child)?);
            }
            directory
        }
        None => {
            let value = json["Value"].as_str().unwrap_or_default();
            Node::file(value.as_bytes())
        }
    };
    node.created = number("CreatedIndex")?;
    node.modified = number("ModifiedIndex")?;
    // For a node that does not expire, etcd writes a time in the year 1, which parses as a negative
    // number. castd uses 0 for such a node.
    node.expiration = expiration.max(0);
    Ok(node)
}

pub(super) fn snapshot_path(dir: &Path, snapshot: EntryId) -> PathBuf {
    dir.join(format!("{:016x}-{:016x}.snap", snapshot.term.get(), snapshot.index.get()))
}

/// The paths of the `.snap` files, the newest first.
pub(super) fn snapshot_files(dir: &Path) -> Result<Vec<PathBuf>, EtcdError> {
    let mut files = Vec::new();
    for file in fs::read_dir(dir).map_err(EtcdError::io("read", dir))? {
        let path = file.map_err(EtcdError::io("read", dir))?.path();
        if path.extension().is_some_and(|extension| extension == "snap") {
            files.push(path);
        }
    }
    // A file name is the term and the index as fixed-width hexadecimal numbers, so sorting by name
    // sorts by age.
    files.sort_unstable_by(|a, b| b.cmp(a));
    Ok(files)
}

/// If `entry` adds a learner, writes etcd's default for `--max-learners` into the entry. castd then
/// refuses the addition in the same cases as etcd.
///
/// The entry stays unchanged if the learner is already in `members`. In that case etcd has accepted
/// the addition, perhaps because it ran with a higher limit.
pub(super) fn limit_learners(entry: &mut Entry, members: &BTreeMap<MemberId, MemberInfo>) {
    let Ok(change) = ConfChange::decode(entry.data.clone()) else { return };
    let is_member = members.contains_key(&MemberId::new(change.node_id));
    if !is_member {
        record_max_learners(entry, MAX_LEARNERS);
    }
}

/// If `entry` has a plaintext password, replaces the password by its hash. etcd 3.4 wrote plaintext
/// passwords to its WAL, and hashed them only when it applied the entry.
///
/// # Errors
/// When the password cannot be hashed.
pub(super) fn hash_password(entry: &mut Entry) -> Result<(), String> {
    let Ok((header, mut op)) = decode_request(entry.data.clone()) else { return Ok(()) };
    let (password, hashed) = match &mut op {
        Op::AuthUserAdd(request) => (&mut request.password, &mut request.hashed_password),
        Op::AuthUserChangePassword(request) => {
            (&mut request.password, &mut request.hashed_password)
        }
        _ => return Ok(()),
    };
    if !password.is_empty() && hashed.is_empty() {
        let hash = bcrypt::hash(&*password, BCRYPT_COST).map_err(|error| error.to_string())?;
        *hashed = BASE64_STANDARD.encode(hash);
        password.clear();
        entry.data = encode_request(&header, op);
    }
    Ok(())
}

/// Rewrites an entry so that etcd `version` can apply it. `leases` are the leases of the exported
/// state, sorted by id.
///
/// # Errors
/// When that version of etcd cannot apply the entry.
pub(super) fn downgrade(
    entry: &mut Entry,
    version: EtcdVersion,
    leases: &[LeaseMeta],
) -> Result<(), String> {
    if entry.entry_type() != EntryType::EntryNormal {
        return Ok(());
    }
    let Ok((header, op)) = decode_request(entry.data.clone()) else { return Ok(()) };
    let is_3_4 = version < EtcdVersion::V3_5;
    // etcd 3.4 expects a v2 request for setting the cluster version or a member's attributes. The
    // first two arms compute the path and the value for that request. The other arms return early.
    let (path, value) = match op {
        // Lower the cluster version to `version`, because etcd exits if the cluster version is
        // newer than its own.
        Op::ClusterVersionSet(request) => {
            let ver = version.limit(&request.ver).to_string();
            if ver != request.ver {
                let op = Op::ClusterVersionSet(ClusterVersionSetRequest { ver: ver.clone() });
                entry.data = encode_request(&header, op);
            }
            (VERSION_PATH.to_owned(), ver)
        }
        Op::ClusterMemberAttrSet(request) => {
            let attributes = request.member_attributes.unwrap_or_default();
            let json = attributes_json(&attributes.name, &attributes.client_urls);
            (format!("{MEMBERS_PATH}{:x}{ATTRIBUTES}", request.member_id), json)
        }
        Op::LeaseCheckpoint(mut request) => {
            for checkpoint in &mut request.checkpoints {
                let position = leases.binary_search_by_key(&checkpoint.id, |lease| lease.id);
                let ttl_s = position.map_or(0, |position| leases[position].ttl_s);
                checkpoint.remaining_ttl = checkpoint_for_etcd(ttl_s, checkpoint.remaining_ttl);
            }
            entry.data = encode_request(&header, Op::LeaseCheckpoint(request));
            return Ok(());
        }
        Op::AuthUserAdd(_) | Op::AuthUserChangePassword(_) if is_3_4 => {
            return Err(format!(
                "etcd {version} cannot read the hashed password in entry {} of the log; start \
                 castd, let it stop by itself (SIGTERM), and try again",
                entry.index
            ));
        }
        _ => return Ok(()),
    };
    if is_3_4 {
        let request = Request {
            id: Some(header.id),
            method: Some("PUT".to_owned()),
            path: Some(path.into()),
            value: Some(value.into()),
        };
        entry.data = request.encode_to_vec().into();
    }
    Ok(())
}

fn attributes_json(name: &str, client_urls: &[String]) -> String {
    json!({ "name": name, "clientURLs": client_urls }).to_string()
}

/// Writes and syncs a `.snap` file, which has the members and the keys of the v2 API.
pub(super) fn write_snapshot(
    dir: &Path,
    applied: EntryId,
    conf_state: ConfState,
    cluster: &ClusterState,
    version: EtcdVersion,
) -> Result<(), EtcdError> {
    let path = snapshot_path(dir, applied);
    let metadata = SnapshotMetadata {
        conf_state: Some(conf_state),
        index: applied.index.get(),
        term: applied.term.get(),
    };
    let store_json = v2_store(cluster, version).to_string();
    let content = encode_snapshot(store_json.into(), metadata);
    let mut file = File::create_new(&path).map_err(EtcdError::io("create", &path))?;
    file.write_all(&content).map_err(EtcdError::io("write", &path))?;
    file.sync_all().map_err(EtcdError::io("sync", &path))
}

/// Encodes a `.snap` file: a raft snapshot with `data` and `metadata`, and its checksum.
pub(super) fn encode_snapshot(data: Bytes, metadata: SnapshotMetadata) -> Vec<u8> {
    let data = Bytes::from(Snapshot { data, metadata: Some(metadata) }.encode_to_vec());
    SnapshotFile { crc: Some(crc32c::crc32c(&data)), data: Some(data) }.encode_to_vec()
}

/// Builds etcd's v2 store as JSON, with the members, the cluster version, and the keys of v2
/// clients.
pub(super) fn v2_store(cluster: &ClusterState, version: EtcdVersion) -> Value {
    let mut members = Node::default();
    let mut removed = Node::default();
    for member in cluster.members.values() {
        let raft = json!({ "peerURLs": member.peer_urls, "isLearner": member.is_learner });
        let attributes = attributes_json(&member.name, &member.client_urls);
        let mut directory = Node::default();
        directory.insert("attributes", Node::file(attributes.as_bytes()));
        directory.insert("raftAttributes", Node::file(raft.to_string().as_bytes()));
        members.insert(&member.id.to_string(), directory);
    }
    for id in &cluster.removed {
        removed.insert(&id.to_string(), Node::file(b"removed"));
    }
    let mut cluster_dir = Node::default();
    cluster_dir.insert("members", members);
    cluster_dir.insert("removed_members", removed);
    cluster_dir.insert("version", Node::file(version.to_string().as_bytes()));

    let keys = cluster.v2_store();
    let mut root = Node::default();
    // etcd keeps the members and the cluster version in the directory `/0`.
    root.insert("0", cluster_dir);
    for (name, directory) in keys.root().children() {
        root.insert(&String::from_utf8_lossy(name), directory.clone());
    }
    // An empty history tells watchers that earlier events are gone.
    let events = vec![Value::Null; HISTORY_EVENTS];
    let queue =
        json!({ "Events": events, "Size": 0, "Front": 0, "Back": 0, "Capacity": HISTORY_EVENTS });
    let index = keys.index();
    json!({
        "Root": export_node("/", &root),
        "WatcherHub": {
            "EventHistory": { "Queue": queue, "StartIndex": index + 1, "LastIndex": index },
        },
        "CurrentIndex": index,
        "CurrentVersion": 2,
    })
}

/// Converts the node at `path` to the JSON of etcd's v2 store, with all its descendants.
fn export_node(path: &str, node: &Node) -> Value {
    let children = if node.is_directory() { export_children(path, node) } else { Value::Null };
    let expiration = match node.expiration {
        // etcd writes Go's zero time for a node that does not expire.
        0 => "0001-01-01T00:00:00Z".to_owned(),
        expiration => format_time(expiration),
    };
    json!({
        "Path": path,
        "CreatedIndex": node.created,
        "ModifiedIndex": node.modified,
        "ExpireTime": expiration,
        "Value": String::from_utf8_lossy(node.value().unwrap_or_default()),
        "Children": children,
    })
}

/// Converts the children of the directory at `path` to a JSON object, keyed by their names.
fn export_children(path: &str, directory: &Node) -> Value {
    let mut children = serde_json::Map::new();
    for (name, child) in directory.children() {
        let name = String::from_utf8_lossy(name).into_owned();
        let path = format!("{}/{name}", path.trim_end_matches('/'));
        children.insert(name, export_node(&path, child));
    }
    Value::Object(children)
}
