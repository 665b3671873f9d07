//! Tests of opening a member's data after a crash. They cover a crash at every step of the first
//! start, and at every step of installing a snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use castd_proto::etcdserverpb::PutRequest;
use castd_storage::auth::Access;
use castd_storage::block_file::ValueCache;
use castd_storage::checkpoint::{
    CheckpointJob, CheckpointStore, Reclaim, SledStore, SledStoreOptions,
};
use castd_storage::cluster::{ClusterState, MemberChange, MemberInfo};
use castd_storage::disk::RealDisk;
use castd_storage::log_entry::{conf_change, decode_member_change};
use castd_storage::mvcc::{LeaseMeta, Origin, Store, StoreMeta};
use castd_storage::wal::{Append, Identity, SnapshotMarker, Wal, WalError, WalOptions};
use castd_storage::{ClusterId, LogIndex, MemberId, Term};
use prost::Message;
use raft::eraftpb::{Entry, EntryType, HardState};
use raft::{GetEntriesContext, Storage};

use super::directories::{OpenError, RealDataDir};
use super::open::{InitialState, Opened, open};
use crate::wal_writer;

const OWN: MemberId = MemberId::new(2);
const IDENTITY: Identity = Identity { cluster_id: ClusterId::new(9), member_id: OWN };

const fn id(number: u64) -> MemberId {
    MemberId::new(number)
}

fn lease() -> LeaseMeta {
    LeaseMeta { id: 7, ttl_s: 60, remaining_s: 20 }
}

fn marker(index: u64, term: u64) -> SnapshotMarker {
    SnapshotMarker {
        index: LogIndex::new(index),
        term: Term::new(term),
        ..SnapshotMarker::default()
    }
}

fn cluster(learners: &[MemberId]) -> ClusterState {
    let member = |id: MemberId| {
        let peer_urls = vec![format!("http://127.0.0.1:{}", id.get())];
        let is_learner = learners.contains(&id);
        (id, MemberInfo { id, peer_urls, is_learner, ..MemberInfo::default() })
    };
    let members = [id(1), OWN, id(3)].map(member).into();
    ClusterState { members, ..ClusterState::default() }
}

/// A member's data directory.
struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// The directory of a member that has started in a new cluster.
    fn bootstrapped() -> Self {
        let dir = Self::new();
        drop(dir.open().unwrap());
        dir
    }

    fn snap(&self) -> PathBuf {
        self.0.path().join("snap")
    }

    fn wal(&self) -> WalOptions {
        WalOptions {
            segment_bytes: 1 << 16,
            covered_entries_max: 10,
            ..WalOptions::new(self.0.path().join("wal"))
        }
    }

    fn real(&self) -> RealDataDir {
        RealDataDir {
            disk: RealDisk::default(),
            wal: self.wal(),
            snap: self.snap(),
            values: values(),
        }
    }

    fn open_as(&self, initial_state: &InitialState, force_new: bool) -> Result<Opened, OpenError> {
        open(&self.real(), IDENTITY, initial_state, force_new)
    }

    fn open(&self) -> Result<Opened, OpenError> {
        self.open_as(&InitialState::Bootstrap(cluster(&[])), false)
    }

    fn force_new(&self) -> Result<Opened, OpenError> {
        self.open_as(&InitialState::Bootstrap(cluster(&[])), true)
    }

    /// Appends to the log.
    fn log(&self, entries: Vec<Entry>, hard_state: HardState) {
        append(&mut self.open().unwrap().wal, entries, hard_state);
    }

    /// Writes a checkpoint at `index` and term 5. Its store has `puts` keys.
    fn write_checkpoint(&self, index: u64, puts: i64, origin: Origin, cluster: &ClusterState) {
        let mut store = Store::default();
        for number in 0..puts {
            let key = format!("k{number}").into();
            let value = "v".into();
            let put = PutRequest { key, value, ..PutRequest::default() };
            store.put(put, &Access::unrestricted()).unwrap();
        }
        store.finish_batch();
        let meta = StoreMeta {
            cluster_id: IDENTITY.cluster_id,
            member_id: IDENTITY.member_id,
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            leases: vec![lease()],
            cluster: cluster.clone(),
            origin,
        };
        let index = LogIndex::new(index);
        let term = Term::new(5);
        let job = CheckpointJob {
            applied_index: index,
            applied_term: term,
            meta: meta.to_bytes(),
            reclaim: Reclaim::Paced,
            is_urgent: false,
            is_optional: false,
            view: Arc::new(store.view(index, term, Arc::new(cluster.clone()))),
        };
        self.checkpoints().write(&job).unwrap();
    }

    fn checkpoints(&self) -> SledStore {
        SledStore::open(&RealDisk::default(), &self.snap(), SledStoreOptions::default(), values())
            .unwrap()
    }

    /// The directory of a member that has just saved a snapshot at index 50 as its checkpoint. The
    /// log is still the old one: it has entries of term 4 up to index 30. The hard state has commit
    /// index 20 and a vote in term 5.
    fn installed(origin: Origin) -> Self {
        let dir = Self::bootstrapped();
        dir.log(puts(2..=30, 4), hard_state(5, 3, 20));
        dir.write_checkpoint(50, 10, origin, &cluster(&[id(3)]));
        dir
    }
}

fn values() -> Arc<ValueCache> {
    Arc::new(ValueCache::without_metrics(0))
}

fn append(wal: &mut Wal, entries: Vec<Entry>, hard_state: HardState) {
    let hard_state = Some(hard_state);
    wal.append(&Append { entries, hard_state, ..Append::default() }).unwrap();
    wal.write().unwrap();
    wal.sync().unwrap();
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit }
}

fn puts(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    let entry = |index| Entry { index, term, data: vec![1; 9].into(), ..Entry::default() };
    indexes.map(entry).collect()
}

fn change_entry(index: u64, term: u64, change: &MemberChange) -> Entry {
    Entry {
        entry_type: EntryType::EntryConfChange.into(),
        index,
        term,
        data: conf_change(0, change).encode_to_vec().into(),
        ..Entry::default()
    }
}

fn add(id: MemberId) -> MemberChange {
    let peer_urls = vec![format!("http://127.0.0.1:{}", id.get())];
    let member = MemberInfo { id, peer_urls, ..MemberInfo::default() };
    MemberChange::Add { member, max_learners: 0 }
}

#[derive(Debug, PartialEq)]
struct LogState {
    first: u64,
    last: u64,
    hard_state: HardState,
    voters: Vec<u64>,
    learners: Vec<u64>,
}

impl LogState {
    fn new(
        first: u64,
        last: u64,
        hard_state: HardState,
        voters: Vec<u64>,
        learners: Vec<u64>,
    ) -> Self {
        Self { first, last, hard_state, voters, learners }
    }
}

fn log_state(opened: &Opened) -> LogState {
    let state = opened.log.initial_state().unwrap();
    let first = opened.log.first_index().unwrap();
    let last = opened.log.last_index().unwrap();
    LogState::new(first, last, state.hard_state, state.conf_state.voters, state.conf_state.learners)
}

fn entries(opened: &Opened) -> Vec<Entry> {
    let LogState { first, last, .. } = log_state(opened);
    opened.log.entries(first, last + 1, None, GetEntriesContext::empty(false)).unwrap()
}

/// Each member's id and `is_learner` flag, after applying all membership changes in the log.
fn members_after_log(opened: &Opened) -> Vec<(MemberId, bool)> {
    let mut cluster = opened.cluster.clone();
    for entry in entries(opened).iter().filter(|e| e.entry_type() == EntryType::EntryConfChange) {
        let change = decode_member_change(&entry.data).unwrap();
        // Ignore the error: an invalid change has no effect, just as in a running member.
        let _ = cluster.change(&change);
    }
    cluster.members.values().map(|member| (member.id, member.is_learner)).collect()
}

fn error_text(opened: Result<Opened, OpenError>) -> String {
    match opened {
        Ok(opened) => panic!("opened at {}", opened.applied),
        Err(error) => error.to_string(),
    }
}

#[test]
fn log_starts_after_entry_1_in_new_cluster_and_empty_when_joining() {
    let dir = Dir::new();
    for _ in 0..2 {
        let opened = dir.open().unwrap();
        assert_eq!((opened.applied.get(), opened.applied_term.get()), (1, 1));
        assert_eq!(
            log_state(&opened),
            LogState::new(2, 1, hard_state(1, 0, 1), vec![1, 2, 3], vec![])
        );
    }
    let joining = Dir::new();
    for _ in 0..2 {
        let opened = joining.open_as(&InitialState::Join(cluster(&[OWN])), false).unwrap();
        assert_eq!((opened.applied.get(), opened.applied_term.get()), (0, 0));
        assert_eq!(opened.cluster.members.len(), 3, "the members to connect to");
        assert_eq!(log_state(&opened), LogState::new(1, 0, HardState::default(), vec![], vec![]));
    }
}

#[test]
fn interrupted_first_start_is_completed() {
    let complete = Dir::bootstrapped();
    let expected = log_state(&complete.open().unwrap());
    // Only the first checkpoint was written.
    let dir = Dir::new();
    dir.write_first_checkpoint();
    assert_eq!(log_state(&dir.open().unwrap()), expected);
    // The first checkpoint and the log were created, but the log has no snapshot marker yet.
    let dir = Dir::new();
    dir.write_first_checkpoint();
    drop(wal_writer::create(&RealDisk::default(), dir.wal(), IDENTITY).unwrap());
    assert_eq!(log_state(&dir.open().unwrap()), expected);
    // The log is completely created, but the checkpoint does not yet record that a log exists.
    let dir = Dir::new();
    dir.write_first_checkpoint();
    let mut wal = wal_writer::create(&RealDisk::default(), dir.wal(), IDENTITY).unwrap();
    wal.restart_at_snapshot(&marker(1, 1)).unwrap();
    drop(wal);
    assert_eq!(log_state(&dir.open().unwrap()), expected);
}

impl Dir {
    fn write_first_checkpoint(&self) {
        let initial_state = InitialState::Bootstrap(cluster(&[]));
        std::fs::create_dir_all(self.snap()).unwrap();
        let checkpoints = &mut self.checkpoints();
        super::open::write_first_checkpoint(checkpoints, IDENTITY, &initial_state).unwrap();
    }
}

#[test]
fn missing_log_is_an_error() {
    for dir in [Dir::bootstrapped(), Dir::installed(Origin::Installed)] {
        std::fs::remove_dir_all(dir.wal().dir).unwrap();
        let error = error_text(dir.open());
        assert!(error.contains("there is no log in"), "{error}");
    }
}

#[test]
fn installed_snapshot_restarts_log_after_it() {
    let dir = Dir::installed(Origin::Installed);
    for _ in 0..2 {
        let opened = dir.open().unwrap();
        assert_eq!((opened.applied.get(), opened.applied_term.get()), (50, 5));
        assert_eq!(
            log_state(&opened),
            LogState::new(51, 50, hard_state(5, 3, 50), vec![1, 2], vec![3])
        );
        assert_eq!((opened.store.revision(), opened.leases), (11, vec![lease()]));
    }
    dir.log(puts(51..=60, 6), hard_state(6, 0, 55));
    let opened = dir.open().unwrap();
    assert_eq!((opened.applied.get(), opened.log.last_index()), (50, Ok(60)));
    drop(opened);
    // The next checkpoint does not come from a snapshot, but from applying the log entries that
    // follow the snapshot.
    dir.write_checkpoint(57, 12, Origin::Log, &cluster(&[]));
    let error = error_text(dir.open());
    assert!(error.contains("entry 57 is of term 6"), "{error}");
}

#[test]
fn snapshot_marker_restarts_log_with_and_without_later_entries() {
    // The snapshot marker reached the disk, but the hard state that follows it did not.
    let dir = Dir::installed(Origin::Installed);
    let (mut wal, _) =
        wal_writer::open(&RealDisk::default(), dir.wal(), LogIndex::new(20)).unwrap();
    wal.append_snapshot_marker(&marker(50, 5)).unwrap();
    wal.write().unwrap();
    wal.sync().unwrap();
    drop(wal);
    let opened = dir.open().unwrap();
    assert_eq!(
        log_state(&opened),
        LogState::new(51, 50, hard_state(5, 3, 50), vec![1, 2], vec![3])
    );
    drop(opened);
    // The log has entries after the snapshot marker, and a later checkpoint exists.
    dir.log(puts(51..=60, 5), hard_state(5, 3, 58));
    dir.write_checkpoint(55, 12, Origin::Log, &cluster(&[]));
    let opened = dir.open().unwrap();
    assert_eq!(
        log_state(&opened),
        LogState::new(52, 60, hard_state(5, 3, 58), vec![1, 2, 3], vec![])
    );
    drop(opened);
    // The log records a snapshot that is newer than the newest checkpoint. So the checkpoint with
    // that snapshot's state is lost.
    let (mut wal, _) =
        wal_writer::open(&RealDisk::default(), dir.wal(), LogIndex::new(55)).unwrap();
    wal.append_snapshot_marker(&marker(90, 5)).unwrap();
    wal.write().unwrap();
    drop(wal);
    assert!(matches!(dir.open(), Err(OpenError::Wal(WalError::StartsTooLate { .. }))));
}

#[test]
fn checkpoint_ahead_of_log_without_snapshot_is_an_error() {
    let dir = Dir::installed(Origin::Log);
    assert!(matches!(dir.open(), Err(OpenError::Wal(WalError::EndsTooEarly { .. }))));
}

#[test]
fn installed_snapshot_replaces_uncommitted_entries() {
    let dir = Dir::bootstrapped();
    dir.log(puts(2..=80, 4), hard_state(4, 3, 20));
    dir.write_checkpoint(50, 10, Origin::Installed, &cluster(&[]));
    let opened = dir.open().unwrap();
    assert_eq!((log_state(&opened).first, log_state(&opened).last), (51, 50));
    assert_eq!(
        log_state(&opened).hard_state,
        hard_state(5, 0, 50),
        "the vote was cast in an older term"
    );
}

#[test]
fn force_new_cluster_removes_other_members() {
    let dir = Dir::bootstrapped();
    let mut log = puts(2..=5, 2);
    log.push(change_entry(6, 2, &add(id(4))));
    log.push(change_entry(7, 3, &MemberChange::Remove { id: id(3) }));
    // The following entries are beyond the commit index on disk, so they may or may not be
    // committed.
    log.extend(puts(8..=8, 3));
    log.push(change_entry(9, 3, &MemberChange::Remove { id: OWN }));
    log.extend(puts(10..=12, 3));
    dir.log(log, hard_state(4, 1, 7));
    let opened = dir.force_new().unwrap();
    assert_eq!(members_after_log(&opened), [(OWN, false)]);
    let found = entries(&opened);
    let added: Vec<(u64, u64)> = found[6..].iter().map(|e| (e.index, e.term)).collect();
    assert_eq!(added, [(8, 3), (9, 4), (10, 4)], "the write is kept, members 1 and 4 are removed");
    assert_eq!(log_state(&opened).hard_state, hard_state(4, 1, 10));
    drop(opened);
    for again in [dir.force_new().unwrap(), dir.open().unwrap()] {
        assert_eq!(entries(&again), found, "durable, and not appended twice");
        assert_eq!(log_state(&again).hard_state, hard_state(4, 1, 10));
    }
}

#[test]
fn force_new_cluster_promotes_learner_before_removing_others() {
    let dir = Dir::new();
    let initial_state = InitialState::Bootstrap(cluster(&[OWN]));
    let opened = dir.open_as(&initial_state, true).unwrap();
    assert_eq!(members_after_log(&opened), [(OWN, false)]);
    let first = &entries(&opened)[0];
    let change = decode_member_change(&first.data).unwrap();
    assert_eq!((change, first.index), (MemberChange::Promote { id: OWN }, 2));
}

#[test]
fn force_new_cluster_with_single_member_drops_only_uncommitted_change() {
    let dir = Dir::new();
    let mut alone = cluster(&[]);
    alone.members.retain(|id, _| *id == OWN);
    let initial_state = InitialState::Bootstrap(alone);
    let mut opened = dir.open_as(&initial_state, false).unwrap();
    append(&mut opened.wal, puts(2..=6, 2), hard_state(2, 2, 4));
    drop(opened);
    let mut opened = dir.open_as(&initial_state, true).unwrap();
    assert_eq!(
        (log_state(&opened).last, log_state(&opened).hard_state),
        (6, hard_state(2, 2, 4)),
        "raft commits it"
    );
    let addition = change_entry(7, 2, &add(id(4)));
    append(&mut opened.wal, vec![addition], hard_state(2, 2, 5));
    drop(opened);
    for _ in 0..2 {
        let opened = dir.open_as(&initial_state, true).unwrap();
        let last = entries(&opened).pop().unwrap();
        assert_eq!((last.index, last.term, last.data.len()), (7, 2, 0));
        assert_eq!(members_after_log(&opened), [(OWN, false)]);
        assert_eq!(log_state(&opened).hard_state, hard_state(2, 2, 7));
    }
}

#[test]
fn force_new_cluster_fails_for_removed_or_unjoined_member() {
    let dir = Dir::bootstrapped();
    dir.log(vec![change_entry(2, 2, &MemberChange::Remove { id: OWN })], hard_state(2, 1, 2));
    let error = error_text(dir.force_new());
    assert!(error.contains("was removed from its cluster"), "{error}");
    let joining = Dir::new();
    let error = error_text(joining.open_as(&InitialState::Join(cluster(&[OWN])), true));
    assert!(error.contains("has not joined"), "{error}");
}

#[test]
fn raft_log_keeps_the_last_entries_that_the_checkpoint_covers() {
    // The first kept entry only gives its term. No entry is kept at the index of a founder.
    for (checkpoint, first) in [(25, 17), (30, 22), (8, 6), (4, 5)] {
        let dir = Dir::bootstrapped();
        dir.log(puts(2..=30, 5), hard_state(5, 3, 2));
        let mut cluster = cluster(&[id(3)]);
        cluster.removed.extend((10..).map(id).take(4 - cluster.members.len()));
        dir.write_checkpoint(checkpoint, 1, Origin::Log, &cluster);
        let log = dir.open().unwrap().log;
        assert_eq!((log.first().get(), log.last().get()), (first, 30), "at {checkpoint}");
        assert_eq!(log.snapshot(0, 0).unwrap().get_metadata().index, checkpoint);
    }
}

#[test]
fn log_of_another_member_is_an_error() {
    let one = Dir::bootstrapped();
    let other = Dir::new();
    let other_identity = Identity { member_id: id(3), ..IDENTITY };
    let initial_state = InitialState::Bootstrap(cluster(&[]));
    drop(open(&other.real(), other_identity, &initial_state, false).unwrap());
    swap(&one.wal().dir, &other.wal().dir);
    let error = error_text(one.open());
    assert!(error.contains("belongs to member 3"), "{error}");
}

fn swap(one: &Path, other: &Path) {
    std::fs::remove_dir_all(one).unwrap();
    std::fs::rename(other, one).unwrap();
}
