//! Tests of a member's data on a simulated disk that can lose power, fill up or fail. They check
//! after each restart that the log has all acknowledged entries, and that the store has the
//! expected content for its applied index.

use std::sync::Arc;

use castd_proto::etcdserverpb::{CompactionRequest, PutRequest};
use castd_storage::auth::Access;
use castd_storage::block_file::MayWait;
use castd_storage::checkpoint::{CheckpointJob, Reclaim};
use castd_storage::cluster::{ClusterState, MemberInfo};
use castd_storage::mvcc::{Origin, Store, StoreMeta};
use castd_storage::sim::SimDisk;
use castd_storage::wal::{Append, Identity, SnapshotMarker};
use castd_storage::{ClusterId, LogIndex, MemberId, Term};
use proptest::prelude::*;
use raft::eraftpb::{Entry, HardState};
use raft::{GetEntriesContext, Storage};

use crate::actor_system::data_dir::sim::open;
use crate::actor_system::data_dir::{InitialState, Opened};

const IDENTITY: Identity = Identity { cluster_id: ClusterId::new(9), member_id: MemberId::new(2) };
const SEGMENT_BYTES: u64 = 8 << 10;
const TERM: Term = Term::new(3);

fn cluster() -> ClusterState {
    let members = [1, 2, 3]
        .map(MemberId::new)
        .map(|id| (id, MemberInfo { id, ..MemberInfo::default() }))
        .into();
    ClusterState { members, ..ClusterState::default() }
}

/// The test entry for `index`. Its content depends only on the index, so the expected state of the
/// store at any index can be recomputed.
fn entry(index: u64) -> Entry {
    let data = vec![(index % 251) as u8; (index as usize * 379) % 1500];
    Entry { index, term: TERM.get(), data: data.into(), ..Entry::default() }
}

fn apply(store: &mut Store, entry: &Entry) {
    if entry.index.is_multiple_of(16) {
        let revision = store.revision() - 5;
        store.compact(&CompactionRequest { revision, physical: false }).unwrap();
        while !store.scrub(100).unwrap().done {}
    } else {
        let key = format!("key/{}", entry.index % 23).into();
        let value = bytes::Bytes::copy_from_slice(&entry.data);
        let put = PutRequest { key, value, ..PutRequest::default() };
        store.put(put, &Access::unrestricted()).unwrap();
    }
    store.finish_batch();
}

fn state_at(index: u64) -> Store {
    let mut store = Store::default();
    for index in 2..=index {
        apply(&mut store, &entry(index));
    }
    store
}

/// Each readable revision of `store`, with the store's hash at that revision.
#[expect(clippy::disallowed_methods, reason = "tests run no async tasks")]
fn hashes(store: &Store) -> Vec<(i64, u32)> {
    let view = store.view(LogIndex::new(7), Term::new(7), Arc::new(cluster()));
    let revisions = store.compact_revision().max(1)..=store.revision();
    let hash = |revision| view.hash_kv(revision, MayWait::on_this_thread()).unwrap().hash;
    revisions.map(|revision| (revision, hash(revision))).collect()
}

#[derive(Clone, Debug)]
enum Step {
    Append {
        count: u64,
        sync: bool,
    },
    Checkpoint {
        reclaim: Reclaim,
    },
    /// Installs a snapshot whose index is the log's last index plus `ahead`.
    Install {
        ahead: u64,
    },
    Kill,
    PowerFailure {
        seed: u64,
    },
    /// After `operations` more disk operations, all further operations fail until the process ends.
    FailLater {
        operations: u64,
    },
    /// Limits the free space until the process ends.
    Full {
        bytes: u64,
    },
    PowerFailureInOpen {
        operations: u64,
        seed: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let reclaim = prop_oneof![4 => Just(Reclaim::Paced), 1 => Just(Reclaim::All)];
    prop_oneof![
        8 => (1u64..12, prop::bool::weighted(0.8))
            .prop_map(|(count, sync)| Step::Append { count, sync }),
        4 => reclaim.prop_map(|reclaim| Step::Checkpoint { reclaim }),
        1 => (1u64..20).prop_map(|ahead| Step::Install { ahead }),
        1 => Just(Step::Kill),
        3 => any::<u64>().prop_map(|seed| Step::PowerFailure { seed }),
        2 => (0u64..40).prop_map(|operations| Step::FailLater { operations }),
        1 => (0u64..30_000).prop_map(|bytes| Step::Full { bytes }),
        2 => (0u64..40, any::<u64>())
            .prop_map(|(operations, seed)| Step::PowerFailureInOpen { operations, seed }),
    ]
}

struct World {
    disk: SimDisk,
    /// `None` while the process is down.
    member: Option<Opened>,
    /// Applied index of the member's store.
    applied: u64,
    /// Index of the last written entry.
    last: u64,
    /// Index of the last durable entry, in the log or in a checkpoint.
    durable: u64,
    /// Applied index of the last checkpoint that was written successfully.
    checkpoint: u64,
    /// Whether disk operations may fail.
    may_fail: bool,
}

impl World {
    fn new() -> Self {
        let disk = SimDisk::new();
        let mut world = Self {
            disk,
            member: None,
            applied: 1,
            last: 1,
            durable: 1,
            checkpoint: 1,
            may_fail: false,
        };
        world.open();
        world
    }

    fn try_open(&self) -> Result<Opened, crate::actor_system::data_dir::OpenError> {
        open(&self.disk, SEGMENT_BYTES, IDENTITY, &InitialState::Bootstrap(cluster()), false)
    }

    fn open(&mut self) {
        self.disk.lift_limit();
        self.may_fail = false;
        let mut member = self.try_open().unwrap();
        let expected = self.checkpoint;
        let found = member.applied.get();
        assert!(found >= expected, "the checkpoint was at {expected}, not at {found}");
        assert_eq!(hashes(&member.store), hashes(&state_at(member.applied.get())));
        let last = member.log.last_index().unwrap();
        assert!(last >= self.durable, "{} was durable, not {last}", self.durable);
        assert!(last <= self.last.max(member.applied.get()));
        let first = member.applied.get() + 1;
        assert!(member.log.first_index().unwrap() <= first);
        let context = GetEntriesContext::empty(false);
        let entries = if first > last {
            Vec::new()
        } else {
            member.log.entries(first, last + 1, None, context).unwrap()
        };
        for (found, index) in entries.iter().zip(first..) {
            assert_eq!(*found, entry(index));
            apply(&mut member.store, found);
        }
        self.applied = last;
        self.checkpoint = member.applied.get();
        self.last = last;
        self.durable = last;
        self.member = Some(member);
    }

    /// Converts `result` to an `Option`. On an error, the simulated process ends. The error also
    /// fails the test, unless the test has injected a disk fault.
    fn end_on_error<T, E: std::fmt::Debug>(&mut self, result: Result<T, E>) -> Option<T> {
        if let Err(error) = &result {
            assert!(self.may_fail, "{error:?}");
            self.member = None;
        }
        result.ok()
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Append { count, sync } => self.append(count, sync),
            Step::Checkpoint { reclaim } => self.write_checkpoint(reclaim),
            Step::Install { ahead } => self.install(ahead),
            Step::Kill => {
                self.member = None;
                self.disk.kill();
                self.open();
            }
            Step::PowerFailure { seed } => {
                self.member = None;
                self.disk.crash(seed);
                self.open();
            }
            Step::FailLater { operations } => {
                self.disk.fail_after(operations);
                self.may_fail = true;
            }
            Step::Full { bytes } => {
                self.disk.limit_bytes(bytes);
                self.may_fail = true;
            }
            Step::PowerFailureInOpen { operations, seed } => {
                self.member = None;
                self.disk.kill();
                self.disk.fail_after(operations);
                // The result does not matter, because the simulated power failure follows either
                // way.
                drop(self.try_open());
                self.disk.crash(seed);
                self.open();
            }
        }
    }

    fn append(&mut self, count: u64, sync: bool) {
        let Some(member) = &mut self.member else { return };
        let entries: Vec<Entry> = (self.last + 1..=self.last + count).map(entry).collect();
        let hard_state = HardState { term: TERM.get(), vote: 1, commit: self.last + count };
        self.last += count;
        let request = Append { entries, hard_state: Some(hard_state), ..Append::default() };
        let wal = &mut member.wal;
        let written = wal.append(&request).and_then(|()| wal.write());
        let done = written.and_then(|_| if sync { wal.sync() } else { Ok(()) });
        if self.end_on_error(done).is_some() && sync {
            self.durable = self.last;
        }
    }

    /// Writes a checkpoint of the member's store, which has applied the log up to `index`.
    fn write_checkpoint_at(&mut self, index: u64, reclaim: Reclaim, origin: Origin) -> Option<()> {
        let member = self.member.as_mut()?;
        let store = &mut member.store;
        store.seal_blocks();
        let meta = StoreMeta {
            cluster_id: IDENTITY.cluster_id,
            member_id: IDENTITY.member_id,
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            cluster: cluster(),
            leases: Vec::new(),
            origin,
        };
        let job = CheckpointJob {
            applied_index: LogIndex::new(index),
            applied_term: if index == 1 { Term::new(1) } else { TERM },
            meta: meta.to_bytes(),
            reclaim,
            is_urgent: false,
            is_optional: false,
            view: Arc::new(store.view(LogIndex::new(index), TERM, Arc::new(cluster()))),
        };
        let written = member.checkpoints.write(&job);
        let written = self.end_on_error(written)?;
        if let Some(member) = &mut self.member {
            member.store.blocks_saved(&written.saved);
        }
        self.checkpoint = index;
        Some(())
    }

    /// Applies all durable entries and writes a checkpoint. Then releases the log entries that the
    /// checkpoint covers.
    fn write_checkpoint(&mut self, reclaim: Reclaim) {
        let Some(member) = &mut self.member else { return };
        for index in self.applied + 1..=self.durable {
            apply(&mut member.store, &entry(index));
        }
        self.applied = self.applied.max(self.durable);
        if self.write_checkpoint_at(self.applied, reclaim, Origin::Log).is_none() {
            return;
        }
        let Some(member) = &mut self.member else { return };
        let released = member.wal.release(LogIndex::new(self.checkpoint));
        self.end_on_error(released);
    }

    fn install(&mut self, ahead: u64) {
        let index = self.last + ahead;
        let Some(member) = &mut self.member else { return };
        member.store = state_at(index);
        self.applied = index;
        if self.write_checkpoint_at(index, Reclaim::Paced, Origin::Installed).is_none() {
            return;
        }
        self.last = index;
        self.durable = index;
        let Some(member) = &mut self.member else { return };
        let marker =
            SnapshotMarker { index: LogIndex::new(index), term: TERM, ..SnapshotMarker::default() };
        let restarted = member.wal.restart_at_snapshot(&marker);
        self.end_on_error(restarted);
    }

    fn files(&self) -> Vec<(std::path::PathBuf, Option<Vec<u8>>)> {
        let files = self.disk.files("");
        files.into_iter().map(|path| (path.clone(), self.disk.content(&path))).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn acknowledged_entries_survive_any_history(
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let mut world = World::new();
        let mut other = World::new();
        for step in &steps {
            world.run(step);
            other.run(step);
            prop_assert!(world.files() == other.files(), "the steps determine the files");
        }
        world.run(&Step::PowerFailure { seed: 1 });
    }
}

#[test]
fn interrupted_bootstrap_is_completed_at_the_next_start() {
    let mut failed = 0;
    for operations in 0..60 {
        for seed in 0..5 {
            let disk = SimDisk::new();
            let initial_state = InitialState::Bootstrap(cluster());
            disk.fail_after(operations);
            let first = open(&disk, SEGMENT_BYTES, IDENTITY, &initial_state, false);
            failed += u32::from(first.is_err());
            drop(first);
            disk.crash(seed);
            let opened = open(&disk, SEGMENT_BYTES, IDENTITY, &initial_state, false).unwrap();
            let log = (opened.log.first_index().unwrap(), opened.log.last_index().unwrap());
            assert_eq!((opened.applied.get(), opened.applied_term.get(), log), (1, 1, (2, 1)));
        }
    }
    assert!((50..290).contains(&failed), "{failed}");
}

/// If a process is killed while it writes a checkpoint, the checkpoint's manifest may be in the
/// page cache but not on disk. The restarted member can still open that checkpoint. After it has
/// done so, a power failure must not bring back the previous checkpoint.
#[test]
fn checkpoint_that_was_opened_survives_a_power_failure() {
    let mut newer = 0;
    for operations in 0..40 {
        for seed in 0..12 {
            let mut world = World::new();
            world.run(&Step::Append { count: 20, sync: true });
            world.run(&Step::Checkpoint { reclaim: Reclaim::Paced });
            world.run(&Step::Append { count: 9, sync: true });
            world.run(&Step::FailLater { operations });
            match seed % 2 {
                0 => world.run(&Step::Install { ahead: 9 }),
                _ => world.run(&Step::Checkpoint { reclaim: Reclaim::All }),
            }
            let reported = world.checkpoint;
            world.run(&Step::Kill);
            newer += u32::from(world.checkpoint > reported);
            world.run(&Step::PowerFailure { seed });
        }
    }
    assert!(newer > 0, "no checkpoint failed after its rename");
}

/// A member after some rounds of writes, checkpoints and power failures.
fn world_after(rounds: u64) -> World {
    let mut world = World::new();
    for round in 0..rounds {
        world.run(&Step::Append { count: 8, sync: true });
        world.run(&Step::Checkpoint { reclaim: Reclaim::Paced });
        world.run(&Step::Append { count: 4, sync: true });
        if round.is_multiple_of(3) {
            world.run(&Step::PowerFailure { seed: round });
        }
    }
    world
}

#[test]
fn disk_usage_stays_bounded() {
    let mut world = world_after(20);
    let early = world.disk.bytes();
    for _ in 0..4 {
        for round in 0..20 {
            world.run(&Step::Append { count: 8, sync: true });
            world.run(&Step::Checkpoint { reclaim: Reclaim::Paced });
            world.run(&Step::PowerFailure { seed: round });
        }
    }
    assert!(world.disk.bytes() < 2 * early, "{} after {early}", world.disk.bytes());
}

#[test]
fn flipped_bit_is_detected_in_a_checkpoint_and_adds_no_entries_to_the_log() {
    let mut world = world_after(5);
    world.run(&Step::Append { count: 30, sync: true });
    world.run(&Step::Kill);
    let checkpoint = world.checkpoint;
    let last = world.last;
    world.member = None;
    let mut in_snap = 0;
    let mut in_wal = 0;
    let mut errors = 0;
    for seed in 0..400 {
        let disk = world.disk.fork();
        let position = disk.flip_bit(seed).unwrap();
        let opened =
            open(&disk, SEGMENT_BYTES, IDENTITY, &InitialState::Bootstrap(cluster()), false);
        if position.starts_with("/member/snap/") {
            in_snap += 1;
            // Opening the store does not read the values. So read them here.
            let is_intact = |opened: Opened| {
                let view = opened.store.view(opened.applied, opened.applied_term, Arc::default());
                view.find_damaged_values().files.is_empty()
            };
            assert!(!opened.is_ok_and(is_intact), "{position}");
            continue;
        }
        in_wal += 1;
        let Ok(opened) = opened else {
            errors += 1;
            continue;
        };
        assert_eq!(opened.applied.get(), checkpoint);
        assert_eq!(hashes(&opened.store), hashes(&state_at(checkpoint)));
        let found = opened.log.last_index().unwrap();
        assert!(found <= last, "{position}");
        let context = GetEntriesContext::empty(false);
        let entries = if found > checkpoint {
            opened.log.entries(checkpoint + 1, found + 1, None, context).unwrap()
        } else {
            Vec::new()
        };
        assert!(entries.iter().zip(checkpoint + 1..).all(|(found, index)| *found == entry(index)));
    }
    assert!(in_snap > 50 && in_wal > 50 && errors > 20, "{in_snap} {in_wal} {errors}");
}

/// A disk error at startup must be reported, and not be mistaken for a missing log.
#[test]
fn start_reports_disk_failure() {
    let disk = SimDisk::new();
    let initial_state = InitialState::Bootstrap(cluster());
    drop(open(&disk, SEGMENT_BYTES, IDENTITY, &initial_state, false).unwrap());
    let mut errors = 0;
    for operations in 0.. {
        disk.fail_after(operations);
        let opened = open(&disk, SEGMENT_BYTES, IDENTITY, &initial_state, false).map(drop);
        disk.kill();
        let Err(error) = opened else { break };
        assert!(error.to_string().contains("simulated failure"), "{operations}: {error}");
        errors += 1;
    }
    assert!(errors > 5, "the disk has failed {errors} times");
}
