//! Tests that castd can read the files that it writes for etcd. The tests in `tests/go` check the
//! files against a real etcd.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::authpb;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthUserAddRequest, ClusterMemberAttrSetRequest,
    ClusterVersionSetRequest, MemberAttributes, PutRequest, RequestHeader, V2Request,
};
use proptest::prelude::*;
use prost::Message;
use raft::eraftpb::{Entry, EntryType, HardState};

use super::*;
use crate::block_file::{BlockFiles, MayWait};
use crate::cluster::{Alarm, ClusterState, MemberChange, MemberInfo, SeparatelyEncoded};
use crate::disk::RealDisk;
use crate::log_entry::{conf_change, decode_member_change, decode_request, encode_request};
use crate::mvcc::{LeaseMeta, Origin, Store, StoreMeta};
use crate::rules::Rules;
use crate::snapshot::Export;
use crate::snapshot::tests::{Step, filled, step};
use crate::v2::V2Store;
use crate::wal::Identity;
use crate::{ClusterId, EntryId, EtcdVersion, LogIndex, MemberId, Term};

const IDENTITY: Identity = Identity { cluster_id: ClusterId::new(9), member_id: MemberId::new(1) };
const APPLIED: EntryId = EntryId { index: LogIndex::new(77), term: Term::new(4) };
const VERSIONS: [EtcdVersion; 3] = [EtcdVersion::V3_4, EtcdVersion::V3_5, EtcdVersion::V3_7];

fn cluster() -> ClusterState {
    let member = |number: u64, is_learner| {
        let id = MemberId::new(number);
        let urls = |port| vec![format!("http://host{number}:{port}")];
        let peer_urls = urls(2380);
        let client_urls = urls(2379);
        (id, MemberInfo { id, name: format!("m{number}"), peer_urls, client_urls, is_learner })
    };
    let mut cluster = ClusterState {
        members: [member(1, false), member(0xabc, false), member(3, true)].into(),
        removed: [7, 0x1234].map(MemberId::new).into(),
        alarms: [Alarm { kind: 1, member_id: MemberId::new(0xabc) }].into(),
        version: Some("3.7.0".to_owned()),
        ..ClusterState::default()
    };
    let auth = &mut cluster.auth;
    let user = |name: &str, no_password| AuthUserAddRequest {
        name: name.to_owned(),
        hashed_password: "aGFzaA==".to_owned(),
        options: Some(authpb::UserAddOptions { no_password }),
        ..AuthUserAddRequest::default()
    };
    auth.add_user(&user("root", false)).unwrap();
    auth.add_user(&user("cert", true)).unwrap();
    auth.grant_role("root", "root").unwrap();
    let name = "r".to_owned();
    auth.add_role(&name).unwrap();
    let perm = authpb::Permission { perm_type: 2, key: "a".into(), range_end: "b".into() };
    let grant = AuthRoleGrantPermissionRequest { name, perm: Some(perm) };
    auth.grant_permission(Rules::Castd, &grant).unwrap();
    auth.enable().unwrap();
    for (path, expiration) in [("/1/dir/key", 0), ("/1/ttl", 4_000_000_000_000_000_001)] {
        let method = "PUT".into();
        let path = path.into();
        let request =
            V2Request { method, path, value: "é".into(), expiration, ..V2Request::default() };
        cluster.apply_v2(&request).unwrap();
    }
    cluster
}

fn export(store: &Store) -> Export {
    let meta = StoreMeta {
        cluster_id: IDENTITY.cluster_id,
        member_id: IDENTITY.member_id,
        revision: store.revision(),
        compact_revision: store.compact_revision(),
        leases: store.lease_meta(),
        cluster: cluster(),
        origin: Origin::Log,
    };
    Export::new(meta, Arc::new(store.view(APPLIED.index, APPLIED.term, Arc::new(cluster()))))
}

fn entry(index: u64, op: Option<Op>) -> Entry {
    let header = RequestHeader { id: index, ..RequestHeader::default() };
    let data = op.map_or_else(Bytes::new, |op| encode_request(&header, op));
    Entry { index, term: 5, data, ..Entry::default() }
}

fn entries() -> Vec<Entry> {
    let attributes = MemberAttributes { name: "m3".into(), client_urls: vec!["http://c".into()] };
    let published =
        ClusterMemberAttrSetRequest { member_id: 3, member_attributes: Some(attributes) };
    let version = ClusterVersionSetRequest { ver: "3.7.0".into() };
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    vec![
        entry(78, None),
        entry(79, Some(Op::Put(put))),
        entry(80, Some(Op::ClusterMemberAttrSet(published))),
        entry(81, Some(Op::ClusterVersionSet(version))),
    ]
}

const HARD_STATE: HardState = HardState { term: 6, vote: 3, commit: 80 };

fn write(dir: &Path, store: &Store, version: EtcdVersion) {
    write_with_log(dir, store, entries(), version);
}

fn write_with_log(dir: &Path, store: &Store, entries: Vec<Entry>, version: EtcdVersion) {
    let snap = dir.join("member/snap");
    let wal = dir.join("member/wal");
    write_member((&snap, &wal), IDENTITY, export(store), &HARD_STATE, entries, version).unwrap();
}

fn back_up(store: &Store, path: &Path) {
    let mut file = fs::File::create(path).unwrap();
    EtcdDatabase::writer(export(store), EtcdVersion::V3_7)
        .unwrap()
        .write(|bytes| file.write_all(bytes).map_err(Box::<dyn std::error::Error>::from))
        .unwrap();
}

fn read(dir: &Path) -> Result<ImportedMember, EtcdError> {
    read_up_to(EtcdVersion::V3_7, dir)
}

fn read_up_to(newest: EtcdVersion, dir: &Path) -> Result<ImportedMember, EtcdError> {
    let member_dir = dir.join("member");
    let files = BlockFiles::for_import(&RealDisk::default(), &dir.join("import")).unwrap();
    read_member(&member_dir.join("snap"), &member_dir.join("wal"), newest, files)
}

/// The store's `HashKV` hash at each revision that is not compacted.
fn hashes(store: &Store) -> Vec<u32> {
    let view = store.view(LogIndex::ZERO, Term::ZERO, Arc::default());
    let revisions = store.compact_revision().max(1)..=store.revision();
    revisions.map(|revision| view.hash_kv(revision, MayWait::writer()).unwrap().hash).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn member_is_read_as_it_was_written(
        steps in prop::collection::vec(step(), 0..120),
        version in 0..VERSIONS.len(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let version = VERSIONS[version];
        let store = filled(&steps);
        write(dir.path(), &store, version);
        let member = read(dir.path()).unwrap();
        let expected = export(&store).meta().clone();
        // The event history of the v2 API is not imported.
        let v2 = &expected.cluster.v2.0;
        let v2 = SeparatelyEncoded(Arc::new(V2Store::imported(v2.index(), v2.root().clone())));
        let v2 = if version < EtcdVersion::V3_6 { v2 } else { SeparatelyEncoded::default() };
        let mut cluster = ClusterState { version: Some(version.to_string()), v2, ..expected.cluster };
        cluster.set_peer_rules(crate::mixed::PeerRules::of_etcd(Some(version)));
        // For a lease with a lease checkpoint, the export writes the full TTL as the remaining TTL.
        let whole = |lease: &LeaseMeta| {
            let remaining_s = if lease.remaining_s > 0 { lease.ttl_s } else { 0 };
            LeaseMeta { remaining_s, ..*lease }
        };
        let leases = expected.leases.iter().map(whole).collect();
        prop_assert_eq!(member.meta, StoreMeta { cluster, leases, ..expected });
        prop_assert_eq!(hashes(&member.store), hashes(&store));
        prop_assert_eq!(member.store.leases().keys_of(5), store.leases().keys_of(5));
        prop_assert_eq!((member.applied, member.hard_state), (APPLIED, HARD_STATE));
        let mut entries = entries();
        let lowered = ClusterVersionSetRequest { ver: version.to_string() };
        entries[3] = entry(81, Some(Op::ClusterVersionSet(lowered)));
        // Compare the entries after decoding them. Their bytes may differ, because the export
        // re-encodes some entries for etcd, and the import does not undo that.
        let decoded = |entries: Vec<Entry>| -> Vec<_> {
            entries.into_iter().map(|it| (it.index, it.term, decode_request(it.data).ok())).collect()
        };
        prop_assert_eq!(decoded(member.entries), decoded(entries));
    }

    /// Reading damaged files may succeed or fail, but must not panic or hang.
    #[test]
    fn damaged_files_never_cause_a_panic(
        file in 0_usize..4,
        changes in prop::collection::vec((any::<usize>(), any::<u8>()), 1..10),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let store = filled(&[Step::Put(1, 100, true)]);
        write(dir.path(), &store, EtcdVersion::V3_4);
        let member = dir.path().join("member");
        let files = [
            "snap/db",
            "snap/0000000000000004-000000000000004d.snap",
            "wal/0000000000000000-0000000000000000.wal",
            "backup",
        ];
        back_up(&store, &member.join("backup"));
        let path = member.join(files[file]);
        let mut bytes = fs::read(&path).unwrap();
        for (at, byte) in changes {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        fs::write(&path, bytes).unwrap();
        let _ = read(dir.path());
        let _ = read_store(&member.join("backup"), None, &|_| {});
    }
}

#[test]
fn backup_contains_the_keys_of_the_v2_api() {
    let file = tempfile::NamedTempFile::new().unwrap();
    back_up(&Store::default(), file.path());
    let imported = read_store(file.path(), None, &|_| {}).unwrap().meta.cluster.v2.0;
    let written = cluster().v2.0;
    assert_eq!((imported.index(), imported.root()), (written.index(), written.root()));
}

#[test]
fn torn_write_is_dropped_and_damage_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), &Store::default(), EtcdVersion::V3_7);
    let path = dir.path().join("member/wal/0000000000000000-0000000000000000.wal");
    let whole = fs::read(&path).unwrap();
    let read_log = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        read(dir.path())
    };
    // Cut off the end of the last record, which is the hard state. Without a hard state, no entry
    // is known to be committed.
    let torn = read_log(&whole[..whole.len() - 8]).unwrap();
    assert_eq!((torn.hard_state.commit, torn.entries.len()), (77, 4));
    // etcd preallocates its WAL files, so zeros follow the records.
    let reserved = [&whole[..], &[0; 5000]].concat();
    assert_eq!(read_log(&reserved).unwrap().hard_state, HARD_STATE);
    let mut damaged = whole;
    damaged[100] ^= 1;
    let error = read_log(&damaged).unwrap_err().to_string();
    assert!(error.contains("0000000000000000.wal: it is damaged at offset"), "{error}");
}

#[test]
fn log_without_committed_entries_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let entries = entries()[..2].to_vec();
    let store = Store::default();
    write_with_log(dir.path(), &store, entries, EtcdVersion::V3_7);
    let error = read(dir.path()).unwrap_err().to_string();
    assert!(error.contains("entries from 78 to 80, but has 78 to 79"), "{error}");
}

#[test]
fn newer_version_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), &Store::default(), EtcdVersion::V3_7);
    let error = read_up_to(EtcdVersion::V3_6, dir.path()).unwrap_err().to_string();
    assert!(error.contains("written by etcd 3.7.0, and this version of castd reads"), "{error}");
}

#[test]
fn requests_of_the_v2_api_are_applied() {
    let request = |method: &str, path: &str| {
        let field = |tag, text: &str| [&[tag, text.len() as u8], text.as_bytes()].concat();
        let data = [vec![0x08, 1], field(0x12, method), field(0x1a, path), vec![0x60, 1]].concat();
        Entry { data: data.into(), ..Entry::default() }
    };
    let mut store = legacy::V2Store::default();
    let mut apply = |method, path| {
        store.apply(&request(method, path));
        store.cluster.v2_store().get(b"/1/dir").map_or(0, |node| node.children().count())
    };
    let keys =
        [("PUT", "/1/dir/a"), ("POST", "/1/dir"), ("QGET", "/1/dir/c"), ("DELETE", "/1/dir")];
    assert_eq!(keys.map(|(method, path)| apply(method, path)), [1, 2, 2, 0]);
    let mut entry = entry(1, Some(Op::Put(PutRequest::default())));
    legacy::limit_learners(&mut entry, &BTreeMap::new());
    assert!(decode_request(entry.data).is_ok(), "v3 requests stay as they are");
}

#[test]
fn learners_beyond_the_default_limit_are_accepted_if_the_database_has_them() {
    let member = MemberInfo { id: MemberId::new(3), is_learner: true, ..MemberInfo::default() };
    let change = conf_change(1, &MemberChange::Add { member: member.clone(), max_learners: 0 });
    let limit = |members: BTreeMap<MemberId, MemberInfo>| {
        let data = change.encode_to_vec().into();
        let mut entry = Entry { data, ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChange);
        legacy::limit_learners(&mut entry, &members);
        match decode_member_change(&entry.data).unwrap() {
            MemberChange::Add { max_learners, .. } => max_learners,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(limit(BTreeMap::new()), 1);
    assert_eq!(limit([(member.id, member)].into()), 0);
}

#[test]
fn plain_passwords_of_etcd_3_4_are_hashed() {
    let request = AuthUserAddRequest {
        name: "ann".into(),
        password: "secret".into(),
        ..AuthUserAddRequest::default()
    };
    let mut entry = entry(1, Some(Op::AuthUserAdd(request)));
    legacy::hash_password(&mut entry).unwrap();
    let (_, Op::AuthUserAdd(request)) = decode_request(entry.data).unwrap() else { panic!() };
    assert_eq!(request.password, "");
    let mut auth = crate::auth::AuthState::default();
    auth.add_user(&request).unwrap();
    let hash = String::from_utf8(auth.user("ann").unwrap().password_hash.clone()).unwrap();
    assert!(bcrypt::verify("secret", &hash).unwrap());
}

#[test]
fn lease_checkpoint_is_exported_with_the_whole_ttl() {
    use castd_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest};
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::default();
    store.lease_grant(&LeaseGrantRequest { id: 5, ttl: 330 }).unwrap();
    store.lease_grant(&LeaseGrantRequest { id: 6, ttl: 60 }).unwrap();
    store.lease_checkpoint(5, 30);
    write(dir.path(), &store, EtcdVersion::V3_7);
    back_up(&store, &dir.path().join("backup"));
    for file in ["member/snap/db", "backup"] {
        assert_eq!(
            read_store(&dir.path().join(file), None, &|_| {}).unwrap().meta.leases,
            [
                LeaseMeta { id: 5, ttl_s: 330, remaining_s: 330 },
                LeaseMeta { id: 6, ttl_s: 60, remaining_s: 0 }
            ]
        );
    }
    let checkpoint = |remaining_ttl| {
        let checkpoints = vec![LeaseCheckpoint { id: 5, remaining_ttl }];
        entry(78, Some(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })))
    };
    for (logged, exported) in [(20, 330), (0, 0)] {
        let mut pending = checkpoint(logged);
        legacy::downgrade(&mut pending, EtcdVersion::V3_7, &store.lease_meta()).unwrap();
        assert_eq!(pending, checkpoint(exported));
    }
}
