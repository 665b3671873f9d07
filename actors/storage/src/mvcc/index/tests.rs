use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::node::LEAF_MAX;
use super::*;

fn entry(main: i64, live: bool) -> Entry {
    Entry {
        revision: Revision::new(main, 0),
        create_revision: i64::from(live),
        version: i64::from(live),
        lease: 0,
    }
}

#[derive(Clone, Debug)]
enum Step {
    Set(Vec<u8>, bool),
    Remove(Vec<u8>),
    /// Clones the index. Later steps must not affect the clone.
    Clone,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        (0u32..2000).prop_map(|n| format!("key/{n:06}").into_bytes()),
        (0usize..2000).prop_map(|n| format!("key/{n:06}{}", "-".repeat(117 + n % 4)).into_bytes()),
        prop::collection::vec(any::<u8>(), 0..4),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (key(), prop::bool::weighted(0.8)).prop_map(|(key, live)| Step::Set(key, live)),
        3 => key().prop_map(Step::Remove),
        1 => Just(Step::Clone),
    ];
    prop::collection::vec(step, 1..1500)
}

/// Number of keys in each leaf.
fn leaf_sizes(node: &Node) -> Vec<usize> {
    match node {
        Node::Leaf(leaf) => vec![leaf.entries.len()],
        Node::Inner(inner) => inner.children.iter().flat_map(|child| leaf_sizes(child)).collect(),
    }
}

fn check(index: &Index, model: &BTreeMap<Vec<u8>, Entry>) {
    let all: Vec<(Vec<u8>, Entry)> =
        index.iter_from(b"").map(|(key, entry)| (key.to_vec(), entry)).collect();
    let expected: Vec<(Vec<u8>, Entry)> =
        model.iter().map(|(key, entry)| (key.clone(), *entry)).collect();
    assert_eq!(all, expected);
    assert_eq!(index.live(), model.values().filter(|entry| entry.is_live()).count() as u64);
    let own_bytes = model.keys().map(|key| IndexMemory::of_key(key).own_bytes());
    assert_eq!(index.memory().own_bytes(), own_bytes.sum::<u64>());
    let range = KeyRange::Between("key/000300".into(), "key/001500".into());
    for from in model.values().step_by(model.len() / 8 + 1).map(|entry| entry.revision.main) {
        let changed =
            model.iter().filter(|(key, it)| range.contains(key) && it.revision.main >= from);
        assert_eq!(
            index.changed_since(&range, from, usize::MAX),
            Some(changed.map(|(_, it)| it.revision).collect())
        );
    }
    let sizes = leaf_sizes(&index.root);
    assert!(sizes.len() == 1 || !sizes.contains(&0), "empty leaf: {sizes:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn index_behaves_like_an_ordered_map(steps in steps(), from in key(), to in key()) {
        let mut index = Index::default();
        let mut model = BTreeMap::new();
        let mut clones = Vec::new();
        for (step, main) in steps.into_iter().zip(2..) {
            match step {
                Step::Set(key, live) => {
                    let entry = entry(main, live);
                    prop_assert_eq!(index.set(&key, entry), model.insert(key, entry));
                }
                Step::Remove(key) => prop_assert_eq!(index.remove(&key), model.remove(&key)),
                Step::Clone => clones.push((index.clone(), model.clone())),
            }
        }
        check(&index, &model);
        for (index, model) in &clones {
            check(index, model);
        }
        let range = KeyRange::Between(Bytes::from(from.clone()), Bytes::from(to.clone()));
        let inside: Vec<&Vec<u8>> =
            model.keys().filter(|key| **key >= from && **key < to).collect();
        let live: Vec<&Vec<u8>> =
            inside.iter().copied().filter(|key| model[*key].is_live()).collect();
        let found: Vec<Vec<u8>> = index.iter_range(&range).map(|(key, _)| key.to_vec()).collect();
        prop_assert_eq!(found.iter().collect::<Vec<_>>(), inside);
        let found: Vec<Vec<u8>> = index.iter_live(&range).map(|(key, _)| key.to_vec()).collect();
        prop_assert_eq!(index.count(&range), live.len() as u64);
        prop_assert_eq!(found.iter().collect::<Vec<_>>(), live);
        prop_assert_eq!(index.get(&from), model.get(&from).copied());
    }

    #[test]
    fn leaves_stay_filled_when_keys_are_deleted_in_order(
        queued in 1usize..3000,
        puts in 1u32..9000,
    ) {
        let mut index = Index::default();
        let mut model = BTreeMap::new();
        for n in 0..puts {
            let key = n.to_be_bytes().to_vec();
            let entry = entry(2, true);
            index.set(&key, entry);
            model.insert(key, entry);
            if model.len() > queued {
                let (oldest, _) = model.pop_first().unwrap();
                prop_assert_eq!(index.remove(&oldest), Some(entry));
            }
        }
        check(&index, &model);
        let mut sizes = leaf_sizes(&index.root);
        // The last leaf is still being filled.
        sizes.pop();
        prop_assert!(sizes.iter().all(|size| *size >= LEAF_MAX / 4), "{:?}", sizes);
    }
}

#[test]
fn live_iteration_skips_long_run_of_deleted_keys() {
    let mut index = Index::default();
    for n in 0..100_000u32 {
        index.set(&n.to_be_bytes(), entry(2, n >= 90_000));
    }
    let deleted = Iter::new(&index.root, b"", true).take_while(|(_, entry)| !entry.is_live());
    assert!(deleted.count() <= 2 * LEAF_MAX);
    let all = KeyRange::From(Bytes::new());
    assert_eq!(index.iter_live(&all).count(), 10_000);
}

#[test]
fn index_counts_keys_inserted_in_order() {
    let mut index = Index::default();
    for n in 0..100_000u32 {
        index.set(format!("{n:08}").as_bytes(), entry(2, true));
    }
    assert_eq!(index.live(), 100_000);
    assert_eq!(index.rank(b"00050000"), 50_000);
    let all = KeyRange::From(Bytes::from_static(b"00099990"));
    assert_eq!(index.count(&all), 10);
}

#[test]
fn index_is_empty_after_all_keys_are_removed() {
    let mut index = Index::default();
    for n in 0..10_000u32 {
        index.set(&n.to_be_bytes(), entry(2, n % 3 != 0));
    }
    for n in 0..10_000u32 {
        assert!(index.remove(&n.to_be_bytes()).is_some());
    }
    assert_eq!(index.iter_from(b"").count(), 0);
    assert_eq!(index.live(), 0);
}
