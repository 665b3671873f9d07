//! Tests that unusual data, such as long keys or long histories, needs little work and memory. The
//! tests count records and bytes instead of measuring time.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
};
use castd_proto::mvccpb::KeyValue;

use super::block::Block;
use super::log::LogBlock;
use super::*;
use crate::auth::Access;
use crate::block_file::{MayWait, NoWait};
use crate::{KeyRange, LogIndex, Revision, Term};

fn put(store: &mut Store, key: impl Into<Bytes>) {
    let request = PutRequest { key: key.into(), ..PutRequest::default() };
    store.put(request, &Access::unrestricted()).unwrap();
    store.finish_batch();
}

fn delete(store: &mut Store, key: &'static str, range_end: &'static str) {
    let key = key.into();
    let range_end = range_end.into();
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    store.delete_range(&request, &Access::unrestricted()).unwrap();
    store.finish_batch();
}

fn view(store: &Store) -> View {
    store.view(LogIndex::new(1), Term::new(1), Arc::default())
}

/// A copy of `store`, as a member that receives it as a snapshot would load it.
fn reloaded(store: &Store) -> Store {
    let mut loaded = Store::default();
    for entry in view(store).blocks() {
        let bytes =
            entry.block.to_bytes(&Vec::from_iter(entry.live_slots()), MayWait::writer()).unwrap();
        loaded.load(&LogBlock::new(Block::from_bytes(&bytes).unwrap()), store.compact_revision());
    }
    let compact_revision = store.compact_revision();
    loaded.finish_load(&StoreMeta { compact_revision, ..StoreMeta::default() });
    loaded
}

#[test]
fn long_key_is_held_once_for_all_its_revisions() {
    let mut store = Store::default();
    for _ in 0..1000 {
        put(&mut store, vec![b'k'; 10_000]);
    }
    for view in [view(&store), view(&reloaded(&store))] {
        let shared = view.index.shared_key(&[b'k'; 10_000]).unwrap();
        assert!(view.keys_from(Revision::ZERO).all(|it| it.key.as_ptr() == shared.as_ptr()));
        assert!(view.key_memory().used_bytes < 100_000, "{:?}", view.key_memory());
        assert!(view.db_size() > 10_000_000, "the quota counts each revision's key");
    }
}

#[test]
fn revision_takes_at_most_48_bytes_and_shares_its_key() {
    for key_len in [4, 100, 128, 129, 1000] {
        let mut store = Store::default();
        store.lease_grant(&LeaseGrantRequest { id: i64::MAX, ttl: 9 }).unwrap();
        let mut estimate = KeyMemoryEstimate::default();
        for n in 0..20_000 {
            let key = Bytes::from(format!("{:0key_len$}", n % 20));
            estimate.add(&KeyValue { key: key.clone(), lease: i64::MAX, ..KeyValue::default() });
            let request = PutRequest { key, lease: i64::MAX, ..PutRequest::default() };
            store.put(request, &Access::unrestricted()).unwrap();
            if n % 30 == 0 {
                store.finish_batch();
            }
        }
        store.finish_batch();
        let estimate = estimate.finish().used_bytes;
        for view in [view(&store), view(&reloaded(&store))] {
            let used = view.key_memory().used_bytes;
            assert!(used < 48 * 20_000, "{used} bytes with keys of {key_len}");
            assert!((used..used * 5 / 4).contains(&estimate), "{estimate} for {used}");
            let copies: BTreeSet<_> = view.record_sizes().map(|it| it.key.as_ptr()).collect();
            assert_eq!(copies.len(), 20);
        }
    }
}

#[test]
fn put_into_shared_leaf_does_not_copy_long_keys() {
    let mut store = Store::default();
    for n in 0..10 {
        put(&mut store, vec![n; 100_000]);
    }
    let before = view(&store);
    put(&mut store, vec![5]);
    let address = |view: &View| view.index.iter_from(b"").next().unwrap().0.as_ptr();
    assert_eq!(address(&before), address(&view(&store)));
}

#[test]
fn read_of_any_old_revision_visits_few_records() {
    let mut store = Store::default();
    for _ in 0..5000 {
        put(&mut store, "hot");
        put(&mut store, "other");
        delete(&mut store, "hot", "");
    }
    for view in [view(&store), view(&reloaded(&store))] {
        let newest = view.index.get(b"hot").unwrap();
        let reader = view.reader();
        let mut visited = 0;
        for revision in 2..=view.revision() {
            visited += reader.walk_back(newest.revision, Revision::end_of(revision)).count();
            let put = [Some(revision - 1), None, Some(revision)][revision as usize % 3];
            assert_eq!(reader.find_at(newest, revision), put.map(Revision::start_of));
        }
        assert!(visited < 50 * 15_000, "{visited} records for 15,000 reads");
    }
}

#[test]
fn compaction_frees_the_memory_of_deleted_keys() {
    let mut store = Store::default();
    for n in 0..5000 {
        put(&mut store, format!("k{:0200}", n % 50));
    }
    delete(&mut store, "k", "l");
    put(&mut store, "last");
    store.compact(&CompactionRequest { revision: store.revision(), physical: true }).unwrap();
    while !store.scrub(1000).unwrap().done {}
    assert!(view(&store).key_memory().used_bytes < 600, "{:?}", view(&store).key_memory());
}

#[test]
fn watcher_of_few_keys_scans_few_blocks_of_a_large_deletion() {
    let mut store = Store::default();
    for n in 0..30_000 {
        put(&mut store, format!("k{n:05}"));
    }
    delete(&mut store, "k", "l");
    let view = view(&store);
    let range = KeyRange::Between("k20000".into(), "k20100".into());
    let blocks = view.log.blocks_from(Revision::start_of(view.revision()));
    let scanned = blocks.filter(|entry| entry.block.may_have_keys_in(&range));
    assert!(scanned.map(|entry| entry.block.len()).sum::<usize>() < 10_000);
    let limits = PieceLimits { records: 4096, bytes: 1 << 20, revision_bytes: usize::MAX };
    assert_eq!(view.changes(&range, view.revision(), limits, NoWait).unwrap().records.len(), 100);
}
