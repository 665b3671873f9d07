//! Tests the store against a model that keeps every revision of every key.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest,
};
use castd_proto::mvccpb::KeyValue;
use proptest::prelude::*;

use super::{Block, LogBlock, ReadError, Store, StoreMeta, View};
use crate::auth::Access;
use crate::block_file::{MayWait, NoWait, NotInMemory, WaitPolicy};
use crate::checkpoint::{CheckpointJob, CheckpointStore, Reclaim};
use crate::cluster::ClusterState;
use crate::sim::{SimDisk, open_checkpoints};
use crate::{Error, LogIndex, Revision, Term};

pub(super) const WAIT: MayWait = MayWait::writer();

#[derive(Clone, Copy, Debug)]
enum Step {
    Put {
        key: u8,
        value: u16,
        lease: u8,
    },
    Delete {
        from: u8,
        to: u8,
    },
    Grant(u8),
    Revoke(u8),
    /// Ends the current batch of writes, so that the store puts the batch's records into a block.
    Finish,
    /// Compacts the store at revision `newest * n / 255`, where `n` is this field.
    Compact(u8),
    Scrub,
    /// Writes a checkpoint, after which most values are on disk only.
    Save,
    /// Writes a checkpoint and loads it again.
    Restart,
    /// Replaces the store with a copy that is built from its encoded records, like a received
    /// snapshot.
    Copy,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (0u8..12, any::<u16>(), 0u8..4)
            .prop_map(|(key, value, lease)| Step::Put { key, value, lease }),
        4 => (0u8..12, 0u8..13).prop_map(|(from, to)| Step::Delete { from, to }),
        2 => (1u8..4).prop_map(Step::Grant),
        1 => (1u8..4).prop_map(Step::Revoke),
        6 => Just(Step::Finish),
        2 => any::<u8>().prop_map(Step::Compact),
        4 => Just(Step::Scrub),
        2 => Just(Step::Save),
        1 => Just(Step::Restart),
        1 => Just(Step::Copy),
    ]
}

/// The state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pair {
    value: Bytes,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
}

/// The expected state of the store at every revision.
#[derive(Clone, Debug)]
struct Model {
    states: BTreeMap<i64, BTreeMap<Bytes, Pair>>,
    leases: BTreeMap<i64, ()>,
    compacted: i64,
}

impl Model {
    fn new() -> Self {
        Self { states: BTreeMap::new(), leases: BTreeMap::new(), compacted: -1 }
    }

    fn newest(&self) -> (i64, BTreeMap<Bytes, Pair>) {
        self.states.last_key_value().map_or((1, BTreeMap::new()), |(r, s)| (*r, s.clone()))
    }

    fn remove(&mut self, is_removed: impl Fn(&Bytes, &Pair) -> bool) {
        let (revision, mut state) = self.newest();
        let before = state.len();
        state.retain(|key, pair| !is_removed(key, pair));
        if state.len() != before {
            self.states.insert(revision + 1, state);
        }
    }
}

fn key(number: u8) -> Bytes {
    Bytes::from(format!("key/{number:03}"))
}

fn apply(store: &mut Store, model: &mut Model, disk: &SimDisk, step: Step) {
    match step {
        Step::Put { key: number, value, lease } => put(store, model, &key(number), value, lease),
        Step::Delete { from, to } => {
            let from = key(from);
            let to = key(to);
            let request =
                DeleteRangeRequest { key: from.clone(), range_end: to.clone(), prev_kv: false };
            store.delete_range(&request, &Access::unrestricted()).unwrap();
            model.remove(|key, _| *key >= from && *key < to);
        }
        Step::Grant(id) => {
            let id = i64::from(id);
            let granted = store.lease_grant(&LeaseGrantRequest { id, ttl: 60 });
            assert_eq!(granted.is_ok(), model.leases.insert(id, ()).is_none());
        }
        Step::Revoke(id) => {
            let id = i64::from(id);
            let revoked = store.lease_revoke(&LeaseRevokeRequest { id }, &Access::unrestricted());
            assert_eq!(revoked.is_ok(), model.leases.remove(&id).is_some());
            if revoked.is_ok() {
                model.remove(|_, pair| pair.lease == id);
            }
        }
        Step::Finish => drop(store.finish_batch()),
        Step::Compact(share) => {
            store.finish_batch();
            let revision = store.revision() * i64::from(share) / 255;
            let done = store.compact(&CompactionRequest { revision, physical: false });
            assert_eq!(done.is_ok(), revision > model.compacted);
            model.compacted = model.compacted.max(revision);
        }
        Step::Scrub => {
            store.finish_batch();
            store.scrub(3).unwrap();
        }
        Step::Save => {
            store.finish_batch();
            save(store, disk);
        }
        Step::Restart => {
            store.finish_batch();
            *store = restart(store, disk);
        }
        Step::Copy => {
            store.finish_batch();
            *store = copy(store);
        }
    }
}

fn put(store: &mut Store, model: &mut Model, key: &Bytes, value: u16, lease: u8) {
    let value = Bytes::from(value.to_string());
    let lease = i64::from(lease);
    let request =
        PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
    if lease != 0 && !model.leases.contains_key(&lease) {
        let result = store.put(request, &Access::unrestricted());
        assert!(matches!(result, Err(super::ApplyError::Refused(Error::LeaseNotFound))));
        return;
    }
    store.put(request, &Access::unrestricted()).unwrap();
    let (revision, mut state) = model.newest();
    let revision = revision + 1;
    let create_revision = state.get(key).map_or(revision, |pair| pair.create_revision);
    let version = state.get(key).map_or(0, |pair| pair.version) + 1;
    state.insert(
        key.clone(),
        Pair { value, create_revision, mod_revision: revision, version, lease },
    );
    model.states.insert(revision, state);
}

/// Runs a complete defragmentation.
pub(super) fn defragment(store: &mut Store) {
    store.defragment();
    while !store.scrub(50).unwrap().done {}
}

pub(super) fn view(store: &Store) -> View {
    store.view(LogIndex::new(1), Term::new(1), Arc::new(ClusterState::default()))
}

fn meta(store: &Store) -> StoreMeta {
    StoreMeta {
        revision: store.revision(),
        compact_revision: store.compact_revision(),
        leases: store.lease_meta(),
        ..StoreMeta::default()
    }
}

fn open(disk: &SimDisk) -> Box<dyn CheckpointStore> {
    open_checkpoints(disk, Path::new("/snap")).unwrap()
}

/// Writes a checkpoint.
pub(super) fn save(store: &mut Store, disk: &SimDisk) {
    store.seal_blocks();
    let written = open(disk).write(&CheckpointJob {
        applied_index: LogIndex::new(1),
        applied_term: Term::new(1),
        meta: meta(store).to_bytes(),
        reclaim: Reclaim::Paced,
        is_urgent: false,
        is_optional: false,
        view: Arc::new(view(store)),
    });
    store.blocks_saved(&written.unwrap().saved);
}

/// Simulates a restart: writes a checkpoint of `store`, and loads it into a new store.
pub(super) fn restart(store: &mut Store, disk: &SimDisk) -> Store {
    save(store, disk);
    let mut checkpoints = open(disk);
    let meta = StoreMeta::from_bytes(&checkpoints.current().unwrap().meta).unwrap();
    let mut loaded = Store::default();
    let load = &mut |block| {
        loaded.load(&block, meta.compact_revision);
        Ok(())
    };
    checkpoints.load(load).unwrap();
    loaded.finish_load(&meta);
    loaded
}

/// Copies the store by encoding and decoding the live records of all its blocks.
fn copy(store: &Store) -> Store {
    let meta = meta(store);
    let mut copy = Store::default();
    for entry in view(store).blocks() {
        let live: Vec<usize> = entry.live_slots().collect();
        if !live.is_empty() {
            let block = Block::from_bytes(&entry.block.to_bytes(&live, WAIT).unwrap()).unwrap();
            copy.load(&LogBlock::new(block), meta.compact_revision);
        }
    }
    copy.finish_load(&meta);
    copy
}

fn check(store: &Store, model: &Model) {
    let view = view(store);
    let (newest, _) = model.newest();
    assert_eq!(view.revision(), newest);
    for revision in 1..=newest {
        let request = RangeRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            revision,
            ..RangeRequest::default()
        };
        let found = view.range(&request, &Access::unrestricted(), WAIT);
        if revision < model.compacted {
            assert_eq!(found, Err(Error::Compacted.into()), "at {revision}");
            continue;
        }
        let found = found.unwrap();
        let found: Vec<(Bytes, Pair)> = found
            .kvs
            .into_iter()
            .map(|KeyValue { key, value, create_revision, mod_revision, version, lease }| {
                (key, Pair { value, create_revision, mod_revision, version, lease })
            })
            .collect();
        let state = model.states.range(..=revision).next_back().map(|(_, state)| state.clone());
        let expected: Vec<(Bytes, Pair)> = state.unwrap_or_default().into_iter().collect();
        assert_eq!(found, expected, "at revision {revision}");
        let count = RangeRequest { count_only: true, ..request };
        let found = view.range(&count, &Access::unrestricted(), NoWait).unwrap();
        assert_eq!(found.count, expected.len() as i64);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn store_reads_every_revision_like_the_model(steps in prop::collection::vec(step(), 1..150)) {
        let mut store = Store::default();
        let mut model = Model::new();
        let disk = SimDisk::new();
        for step in steps {
            apply(&mut store, &mut model, &disk, step);
        }
        store.finish_batch();
        check(&store, &model);
        // The hash must stay the same after freeing compacted records, and after a restart.
        let hash = view(&store).hash_kv(0, WAIT).unwrap();
        while !store.scrub(100).unwrap().done {}
        defragment(&mut store);
        check(&store, &model);
        prop_assert_eq!(view(&store).hash_kv(0, WAIT).unwrap(), hash);
        let loaded = restart(&mut store, &disk);
        check(&loaded, &model);
        prop_assert_eq!(view(&loaded).hash_kv(0, WAIT).unwrap(), hash);
        for (id, lease) in store.leases().iter() {
            prop_assert_eq!(Some(lease), loaded.leases().get(id));
            prop_assert_eq!(store.leases().keys_of(id), loaded.leases().keys_of(id));
        }
    }
}

#[test]
fn compaction_frees_superseded_records() {
    let mut store = Store::default();
    let value = Bytes::from(vec![b'v'; 1000]);
    for round in 0..20 {
        for number in 0..100u8 {
            let key = key(number);
            let value = value.clone();
            let put = PutRequest { key, value, ..PutRequest::default() };
            store.put(put, &Access::unrestricted()).unwrap();
        }
        store.finish_batch();
        assert_eq!(store.revision(), 1 + (round + 1) * 100);
    }
    let before = view(&store).db_size();
    let revision = store.revision();
    store.compact(&CompactionRequest { revision, physical: true }).unwrap();
    while !store.scrub(1000).unwrap().done {}
    let after = view(&store);
    assert!(after.db_size() * 10 < before, "{} of {before} bytes remain", after.db_size());
    assert!(after.db_size_in_use() * 15 < before);
    assert_eq!(after.keys(), 100);
    defragment(&mut store);
    let packed = view(&store);
    assert_eq!(packed.db_size(), packed.db_size_in_use());
}

#[test]
fn deletion_at_the_compact_revision_stays_until_the_next_compaction() {
    let mut store = Store::default();
    let disk = SimDisk::new();
    let put = |store: &mut Store, number| {
        let request = PutRequest { key: key(number), value: "v".into(), ..PutRequest::default() };
        store.put(request, &Access::unrestricted()).unwrap();
        store.finish_batch();
    };
    let compact = |store: &mut Store, revision| {
        store.compact(&CompactionRequest { revision, physical: true }).unwrap();
        while !store.scrub(10).unwrap().done {}
        defragment(store);
    };
    put(&mut store, 1);
    let request = DeleteRangeRequest { key: key(1), ..DeleteRangeRequest::default() };
    store.delete_range(&request, &Access::unrestricted()).unwrap();
    store.finish_batch();
    compact(&mut store, 3);
    assert_eq!(
        view(&store).records_from(Revision::ZERO, WAIT).count(),
        1,
        "a watch may start there"
    );
    let mut store = restart(&mut store, &disk);
    put(&mut store, 2);
    compact(&mut store, 4);
    let left: Vec<Bytes> =
        view(&store).records_from(Revision::ZERO, WAIT).map(|record| record.unwrap().key).collect();
    assert_eq!(left, [key(2)]);
}

/// Runs the range request, and returns the value of the first key in the response.
fn read_value<W: WaitPolicy>(
    store: &Store,
    request: &RangeRequest,
    wait: W,
) -> Result<Bytes, ReadError<W::Error>> {
    let found = view(store).range(request, &Access::unrestricted(), wait)?;
    Ok(found.kvs[0].value.clone())
}

#[test]
fn value_on_disk_is_read_only_with_permission_to_wait() {
    let mut store = Store::default();
    let disk = SimDisk::new();
    let value = Bytes::from(vec![b'v'; 100_000]);
    let put = PutRequest { key: key(1), value: value.clone(), ..PutRequest::default() };
    store.put(put, &Access::unrestricted()).unwrap();
    store.finish_batch();
    let request = RangeRequest { key: key(1), ..RangeRequest::default() };
    assert_eq!(read_value(&store, &request, NoWait), Ok(value.clone()));
    save(&mut store, &disk);
    assert_eq!(read_value(&store, &request, NoWait), Err(ReadError::Value(NotInMemory)));
    assert_eq!(read_value(&store, &request, WAIT), Ok(value));
    let keys_only = RangeRequest { keys_only: true, ..request };
    assert!(view(&store).range(&keys_only, &Access::unrestricted(), NoWait).is_ok());
}

#[test]
fn deletion_without_a_client_reads_no_pairs() {
    let mut store = Store::default();
    let access = Access::unrestricted();
    store.put(PutRequest { key: "k".into(), ..Default::default() }, &access).unwrap();
    let request = DeleteRangeRequest { key: "k".into(), prev_kv: true, ..Default::default() };
    let response = store.apply_delete(&request, &access, None).unwrap();
    assert_eq!((response.deleted, response.prev_kvs.len()), (1, 0));
}
