//! A property test: a member that installed a snapshot must have the same data at every revision as
//! a member that applied the whole log. This must still hold after any compactions, checkpoints and
//! restarts.

use std::path::Path;
use std::sync::Arc;

use castd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use castd_storage::auth::Access;
use castd_storage::block_file::{MayWait, ValueCache};
use castd_storage::checkpoint::{CheckpointStore, SledStore, SledStoreOptions};
use castd_storage::cluster::ClusterState;
use castd_storage::disk::RealDisk;
use castd_storage::mvcc::{OperationKind, Store, StoreMeta, View};
use castd_storage::{EntryId, LogIndex};
use proptest::prelude::*;

use super::actor_tests::{TERM, TestActor, next, snapshot_of};
use crate::messages::mvcc::MvccMessage;
use crate::messages::raft_node::RaftCompletion;
use crate::messages::reply::QueryReply;

#[derive(Clone, Copy, Debug)]
enum Op {
    Put(u8, u16),
    Delete(u8),
    /// `Compact(n)` compacts up to the current revision times `n / 255`.
    Compact(u8),
}

/// One log entry, and what the follower does after applying it.
#[derive(Clone, Debug)]
struct Step {
    ops: Vec<Op>,
    scrub: bool,
    restart: bool,
}

fn step() -> impl Strategy<Value = Step> {
    let op = prop_oneof![
        8 => (0u8..10, 0u16..600).prop_map(|(key, bytes)| Op::Put(key, bytes)),
        5 => (0u8..10).prop_map(Op::Delete),
        2 => (128u8..).prop_map(Op::Compact),
    ];
    let ops = prop::collection::vec(op, 0..6);
    (ops, any::<bool>(), prop::bool::weighted(0.1)).prop_map(|(ops, scrub, restart)| Step {
        ops,
        scrub,
        restart,
    })
}

/// The operations of a step. `revision` is the store's revision before the step.
fn kinds(step: &Step, revision: i64) -> Vec<OperationKind> {
    let key = |number: u8| format!("key/{number}").into();
    let kind = |op: &Op| match *op {
        Op::Put(number, bytes) => {
            let value = vec![number; bytes.into()].into();
            OperationKind::Put(PutRequest { key: key(number), value, ..Default::default() })
        }
        Op::Delete(number) => OperationKind::DeleteRange(DeleteRangeRequest {
            key: key(number),
            ..Default::default()
        }),
        Op::Compact(share) => OperationKind::Compaction(CompactionRequest {
            revision: revision * i64::from(share) / 255,
            physical: false,
        }),
    };
    step.ops.iter().map(kind).collect()
}

fn apply(store: &mut Store, kinds: Vec<OperationKind>) {
    for kind in kinds {
        match kind {
            OperationKind::Put(request) => drop(store.put(request, &Access::unrestricted())),
            OperationKind::DeleteRange(request) => {
                drop(store.delete_range(&request, &Access::unrestricted()))
            }
            OperationKind::Compaction(request) => drop(store.compact(&request)),
            other => panic!("unexpected operation: {other:?}"),
        }
    }
    store.finish_batch();
}

fn checkpoints(dir: &Path) -> SledStore {
    let options = SledStoreOptions { file_bytes: 3000, ..SledStoreOptions::default() };
    SledStore::open(&RealDisk::default(), dir, options, Arc::new(ValueCache::without_metrics(1000)))
        .unwrap()
}

/// Loads the checkpoint. Returns its store, and the index of the last entry applied to that store.
fn load(checkpoints: &mut SledStore) -> (Store, u64) {
    let mut store = Store::default();
    let Some(checkpoint) = checkpoints.current() else { return (store, 0) };
    let meta = StoreMeta::from_bytes(&checkpoint.meta).unwrap();
    let compacted = meta.compact_revision;
    let visit = &mut |block| {
        store.load(&block, compacted);
        Ok(())
    };
    checkpoints.load(visit).unwrap();
    store.finish_load(&meta);
    (store, checkpoint.applied_index.get())
}

struct Follower<'a> {
    dir: &'a Path,
    mvcc: TestActor,
    completions: Vec<RaftCompletion>,
    /// The operations of each log entry. The first element is the entry with index 1.
    log: Vec<Vec<OperationKind>>,
}

impl<'a> Follower<'a> {
    fn start(dir: &'a Path, log: Vec<Vec<OperationKind>>) -> Self {
        let mut checkpoints = checkpoints(dir);
        let (store, index) = load(&mut checkpoints);
        let mvcc = TestActor::start(Box::new(checkpoints), store, index);
        let mut follower = Self { dir, mvcc, completions: Vec::new(), log };
        for index in index + 1..=follower.log.len() as u64 {
            follower.apply(index);
        }
        follower
    }

    fn restart(self) -> Self {
        self.mvcc.stop();
        Self::start(self.dir, self.log)
    }

    fn apply(&mut self, index: u64) {
        let kinds = self.log[index as usize - 1].iter().map(copy).collect();
        self.mvcc.apply(index, kinds);
        self.wait_for(&RaftCompletion::Applied { index: LogIndex::new(index) });
    }

    fn wait_for(&mut self, expected: &RaftCompletion) {
        while next(&mut self.mvcc.raft, &mut self.completions) != *expected {}
    }

    /// Frees all compacted records that can be freed now.
    fn scrub(&self) {
        for _ in 0..3 {
            let (begun, _) = QueryReply::new(None);
            self.mvcc.mvcc.send_blocking(MvccMessage::Defragment { begun });
            let (progress, answer) = QueryReply::new(None);
            self.mvcc.mvcc.send_blocking(MvccMessage::Scrub { records: 1000, progress });
            answer.blocking_recv().unwrap();
        }
    }
}

fn copy(kind: &OperationKind) -> OperationKind {
    match kind {
        OperationKind::Put(request) => OperationKind::Put(request.clone()),
        OperationKind::DeleteRange(request) => OperationKind::DeleteRange(request.clone()),
        OperationKind::Compaction(request) => OperationKind::Compaction(*request),
        other => panic!("unexpected operation: {other:?}"),
    }
}

#[expect(clippy::disallowed_methods, reason = "tests run no async tasks")]
fn check(view: &View, store: &Store) -> Result<(), TestCaseError> {
    let index = view.applied_index();
    let other = store.view(index, TERM, ClusterState::default().into());
    prop_assert_eq!(view.revision(), other.revision());
    prop_assert_eq!(view.keys(), other.keys());
    for revision in store.compact_revision().max(1)..=store.revision() {
        let hash = |view: &View| view.hash_kv(revision, MayWait::on_this_thread()).unwrap();
        let one = hash(view);
        let other = hash(&other);
        prop_assert_eq!(one, other, "at revision {} after index {}", revision, index);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, max_shrink_iters: 100, ..Default::default() })]
    #[test]
    fn member_with_installed_snapshot_equals_leader(
        steps in prop::collection::vec(step(), 4..60),
        range in (any::<prop::sample::Index>(), any::<prop::sample::Index>()),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let one = range.0.index(steps.len());
        let other = range.1.index(steps.len());
        // The follower does not apply the steps `missed..=installed`. Instead, it gets a snapshot
        // of the state after step `installed`.
        let missed = one.min(other);
        let installed = one.max(other);
        let mut leader = Store::default();
        let mut follower = Follower::start(dir.path(), Vec::new());
        for (number, step) in steps.iter().enumerate() {
            let index = number as u64 + 1;
            let kinds = kinds(step, leader.revision());
            follower.log.push(kinds.iter().map(copy).collect());
            apply(&mut leader, kinds);
            if number < missed || number > installed {
                follower.apply(index);
            } else if number == installed {
                let cluster = ClusterState::default();
                let index = LogIndex::new(index);
                follower.mvcc.install(snapshot_of(&leader, EntryId { index, term: TERM }, &cluster));
                follower.wait_for(&RaftCompletion::Installed { index });
            } else {
                continue;
            }
            if step.scrub {
                follower.scrub();
            }
            if step.restart {
                follower = follower.restart();
            }
            check(&follower.mvcc.view.get(), &leader)?;
        }
        let follower = follower.restart();
        check(&follower.mvcc.view.get(), &leader)?;
        follower.mvcc.stop();
    }
}
