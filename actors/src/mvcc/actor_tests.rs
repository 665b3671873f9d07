//! Tests of the messages that Mvcc sends for installed snapshots, checkpoints and compactions.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest};
use castd_storage::auth::Access;
use castd_storage::checkpoint::{
    CheckpointInfo, CheckpointJob, CheckpointStore, CheckpointWritten, LoadVisitor, StoreError,
};
use castd_storage::cluster::ClusterState;
use castd_storage::mvcc::{
    LeaseMeta, OperationKind, OperationName, Origin, Store, StoreMeta, View,
};
use castd_storage::quota::Quota;
use castd_storage::snapshot::{Export, ReceivedSnapshot, SnapshotReceiver};
use castd_storage::wal::Identity;
use castd_storage::{ClusterId, EntryId, LogIndex, MemberId, Term};
use crossbeam_channel::{Receiver, Sender, bounded};
use futures_util::{FutureExt, StreamExt};
use prometheus::Registry;
use tokio::sync::Semaphore;

use super::*;
use crate::framework::{
    Actor, Context, Inbox, MailboxRegistry, Published, Publisher, Runtime, ThreadInbox,
    ThreadMailbox,
};
use crate::messages::apply_loop::Install;
use crate::messages::budgets::Budgets;
use crate::messages::checkpointer::CheckpointMessage;
use crate::messages::compactor::CompactorMessage;
use crate::messages::exit::ExitSender;
use crate::messages::lease_manager::LeaseMessage;
use crate::messages::mvcc::{ApplyBatch, MvccHandle, MvccMessage, Operation};
use crate::messages::raft_node::RaftCompletion;
use crate::messages::reply::QueryReply;
use crate::messages::storage_monitor::DamageReporter;
use crate::messages::watch_hub::HubMessage;

const IDENTITY: Identity = Identity { cluster_id: ClusterId::new(9), member_id: MemberId::new(2) };
/// The term of all entries that the tests apply.
pub(super) const TERM: Term = Term::new(2);
/// Longest wait for another thread.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Capacity of Compactor's mailbox.
const COMPACTOR_MESSAGES: usize = 4;

/// A checkpoint store that reports each started checkpoint to the test, and blocks until the test
/// lets the checkpoint finish.
struct GatedCheckpoints {
    started: Sender<CheckpointJob>,
    finish: Receiver<()>,
}

impl CheckpointStore for GatedCheckpoints {
    fn current(&self) -> Option<CheckpointInfo> {
        None
    }

    fn load(&mut self, _: LoadVisitor<'_>) -> Result<(), StoreError> {
        Ok(())
    }

    fn write(&mut self, job: &CheckpointJob) -> Result<CheckpointWritten, StoreError> {
        self.started.send(job.clone()).expect("the test is running");
        self.finish.recv().expect("the test is running");
        Ok(CheckpointWritten {
            applied_index: job.applied_index,
            applied_term: job.applied_term,
            bytes_written: 0,
            took: Duration::ZERO,
            files: 1,
            files_written: 1,
            is_abandoned: false,
            disk_bytes: 0,
            saved: Default::default(),
        })
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

/// Stands in for Checkpointer.
struct Saver {
    checkpoints: Box<dyn CheckpointStore>,
    inbox: ThreadInbox<CheckpointMessage>,
    mvcc: ThreadMailbox<MvccMessage>,
}

impl Actor for Saver {
    const NAME: &'static str = "saver";

    fn step(&mut self, context: &mut Context<Self>) {
        match context.take_one(&self.inbox) {
            Some(CheckpointMessage::Write(job)) => {
                let written = self.checkpoints.write(&job).unwrap();
                self.mvcc.send_blocking(MvccMessage::CheckpointWritten(written));
            }
            Some(CheckpointMessage::Stop) => context.stop(),
            None => {}
        }
    }
}

struct SaverThread {
    mailbox: ThreadMailbox<CheckpointMessage>,
    thread: JoinHandle<()>,
}

impl SaverThread {
    fn stop(self) {
        self.mailbox.send_blocking(CheckpointMessage::Stop);
        self.thread.join().unwrap();
    }
}

fn settings() -> MvccSettings {
    MvccSettings {
        checkpoint_policy: CheckpointPolicy {
            log_bytes: u64::MAX,
            entries: 3,
            save_interval: None,
        },
        slow_apply: Duration::MAX,
        quota: Quota::default(),
        hash_compactions: false,
        replay_end: LogIndex::ZERO,
    }
}

/// Mvcc on its thread, with the inboxes of all actors that it sends to.
pub(super) struct TestActor {
    pub(super) mvcc: ThreadMailbox<MvccMessage>,
    thread: JoinHandle<()>,
    checkpointer: SaverThread,
    pub(super) view: Published<View>,
    pub(super) raft: Inbox<RaftCompletion>,
    leases: Inbox<LeaseMessage>,
    hub: Inbox<HubMessage>,
    compactor: Inbox<CompactorMessage>,
    registry: Registry,
}

impl TestActor {
    /// Starts with a store that has applied the log up to `index`.
    pub(super) fn start(checkpoints: Box<dyn CheckpointStore>, store: Store, index: u64) -> Self {
        Self::start_with(checkpoints, store, index, settings())
    }

    fn start_with(
        checkpoints: Box<dyn CheckpointStore>,
        store: Store,
        index: u64,
        settings: MvccSettings,
    ) -> Self {
        let mailboxes = MailboxRegistry::default();
        let (mvcc, inbox) = mailboxes.thread_mailbox("mvcc", 16);
        let (raft_mailbox, raft) = mailboxes.mailbox("raft", 16);
        let (leases_mailbox, leases) = mailboxes.mailbox("leases", 1024);
        let (hub_mailbox, hub) = mailboxes.mailbox("hub", 1024);
        let (compactor_mailbox, compactor) = mailboxes.mailbox("compactor", COMPACTOR_MESSAGES);
        let registry = Registry::new();
        let (link, saver_inbox) = mailboxes.thread_mailbox("checkpointer", 1);
        let saver = Saver { checkpoints, inbox: saver_inbox, mvcc: mvcc.clone() };
        let thread = Runtime::default().spawn_on_thread("saver", saver).unwrap();
        let checkpointer = SaverThread { mailbox: link.clone(), thread };
        let publisher = Publisher::new(store.view(
            LogIndex::new(index),
            TERM,
            Arc::new(ClusterState::default()),
        ));
        let view = publisher.reader();
        let edges = MvccEdges {
            raft: raft_mailbox,
            leases: leases_mailbox,
            hub: vec![hub_mailbox],
            compactor: compactor_mailbox,
            checkpointer: link,
            exit: ExitSender::new().0,
            damages: DamageReporter::unconnected(),
            audit_log: None,
            budgets: Published::new(Budgets { unsaved_bytes: u64::MAX, ..Budgets::default() }),
        };
        let metrics = MvccMetrics::new(&registry).unwrap();
        let actor = Mvcc::new(IDENTITY, store, publisher, edges, settings, inbox, metrics);
        let thread = Runtime::default().spawn_on_thread("mvcc", actor).unwrap();
        Self { mvcc, thread, checkpointer, view, raft, leases, hub, compactor, registry }
    }

    pub(super) fn apply(&self, index: u64, kinds: Vec<OperationKind>) {
        let name = OperationName::Put;
        let access = Access::unrestricted();
        let operation =
            |kind| Operation { name, kind, access: access.clone(), reply: None, description: None };
        let operations = kinds.into_iter().map(operation).collect();
        let cluster = Arc::new(ClusterState::default());
        let batch = ApplyBatch {
            index: LogIndex::new(index),
            term: TERM,
            log_bytes: 1,
            cluster,
            operations,
        };
        self.mvcc.send_blocking(MvccMessage::Apply(batch));
    }

    pub(super) fn install(&self, state: ReceivedSnapshot) {
        let install = Install { index: state.index(), term: state.term(), state };
        self.mvcc.send_blocking(MvccMessage::Install(install));
    }

    /// Stops the threads of Mvcc and Checkpointer, after all requested checkpoints are written.
    pub(super) fn stop(self) {
        self.mvcc.send_blocking(MvccMessage::Stop);
        self.thread.join().unwrap();
        self.checkpointer.stop();
    }
}

/// A running Mvcc actor, with a checkpoint store in which the test decides when each checkpoint
/// becomes durable.
struct World {
    mvcc: TestActor,
    started: Receiver<CheckpointJob>,
    finish: Sender<()>,
}

impl World {
    fn new() -> Self {
        Self::with(settings())
    }

    fn with(settings: MvccSettings) -> Self {
        let (start, started) = bounded(1);
        let (finish, finished) = bounded(1);
        let checkpoints = Box::new(GatedCheckpoints { started: start, finish: finished });
        let mvcc = TestActor::start_with(checkpoints, Store::default(), 1, settings);
        Self { mvcc, started, finish }
    }

    fn put(&self, index: u64) {
        let put = PutRequest { key: "mine".into(), ..put() };
        self.mvcc.apply(index, vec![OperationKind::Put(put)]);
    }

    /// Applies the entry `index`, and waits until Mvcc is done with it. The entry holds a put, and
    /// a compaction up to the revision `index`. That is the put's revision only if each earlier
    /// entry has raised the revision by one.
    fn put_and_compact(&mut self, index: u64) {
        let put = PutRequest { key: "mine".into(), ..put() };
        let compaction = CompactionRequest { revision: index as i64, physical: false };
        self.mvcc
            .apply(index, vec![OperationKind::Put(put), OperationKind::Compaction(compaction)]);
        assert_eq!(
            next(&mut self.mvcc.raft, &mut Vec::new()),
            RaftCompletion::Applied { index: LogIndex::new(index) }
        );
    }

    fn dropped_hashes(&self) -> u64 {
        let name = "castd_compaction_hashes_dropped_total";
        let families = self.mvcc.registry.gather();
        let family = families.iter().find(|family| family.name() == name).unwrap();
        family.get_metric()[0].get_counter().get_value() as u64
    }

    fn next_checkpoint(&self) -> CheckpointJob {
        self.started.recv_timeout(TIMEOUT).expect("a checkpoint was ordered")
    }

    fn finish_checkpoint(&self) {
        self.finish.send(()).unwrap();
    }
}

/// Waits for the next message. The inbox delivers several messages at once, so `batch` stores the
/// remaining messages for later calls.
pub(super) fn next<M>(inbox: &mut Inbox<M>, batch: &mut Vec<M>) -> M {
    if batch.is_empty() {
        batch.extend(futures_executor::block_on(inbox.next()).expect("Mvcc runs"));
    }
    batch.remove(0)
}

fn put() -> PutRequest {
    PutRequest { value: Bytes::from_static(b"v"), ..PutRequest::default() }
}

/// Builds a snapshot from another member. Its raft index is 50, and its revision is `revisions`.
fn snapshot(revisions: i64) -> ReceivedSnapshot {
    let mut store = Store::default();
    store.lease_grant(&LeaseGrantRequest { id: 7, ttl: 60 }).unwrap();
    store.lease_checkpoint(7, 20);
    for number in 2..=revisions {
        let key = format!("theirs/{number}").into();
        store.put(PutRequest { key, lease: 7, ..put() }, &Access::unrestricted()).unwrap();
    }
    store.finish_batch();
    let cluster = ClusterState { version: Some("3.7.0".to_owned()), ..Default::default() };
    snapshot_of(&store, EntryId { index: LogIndex::new(50), term: Term::new(4) }, &cluster)
}

/// Encodes `store` as another member would send it, and returns the decoded snapshot.
pub(super) fn snapshot_of(
    store: &Store,
    last: EntryId,
    cluster: &ClusterState,
) -> ReceivedSnapshot {
    let meta = StoreMeta {
        cluster_id: IDENTITY.cluster_id,
        member_id: MemberId::new(1),
        revision: store.revision(),
        compact_revision: store.compact_revision(),
        leases: store.lease_meta(),
        cluster: cluster.clone(),
        origin: Origin::Log,
    };
    let export =
        Export::new(meta, Arc::new(store.view(last.index, last.term, Arc::new(cluster.clone()))));
    let mut receiver = SnapshotReceiver::default();
    for piece in export.into_pieces(1000) {
        receiver.take(&piece.unwrap()).unwrap();
    }
    receiver.finish().unwrap()
}

fn meta_of(job: &CheckpointJob) -> StoreMeta {
    StoreMeta::from_bytes(&job.meta).unwrap()
}

#[test]
fn snapshot_checkpoint_waits_for_the_current_checkpoint() {
    let mut world = World::new();
    let raft = &mut Vec::new();
    for index in 2..=4 {
        world.put(index);
    }
    let ordinary = world.next_checkpoint();
    assert_eq!((ordinary.applied_index.get(), meta_of(&ordinary).origin), (4, Origin::Log));
    world.mvcc.install(snapshot(30));
    for index in 2..=4 {
        assert_eq!(
            next(&mut world.mvcc.raft, raft),
            RaftCompletion::Applied { index: LogIndex::new(index) }
        );
    }

    // Readers and watchers get the snapshot while the old checkpoint is still being written.
    let hub = &mut Vec::new();
    for _ in 2..=4 {
        assert!(matches!(next(&mut world.mvcc.hub, hub), HubMessage::Events(_)));
    }
    let HubMessage::Replaced(view) = next(&mut world.mvcc.hub, hub) else { panic!("not replaced") };
    assert_eq!(
        (view.applied_index().get(), view.applied_term().get(), view.revision()),
        (50, 4, 30)
    );
    assert!(Arc::ptr_eq(&view, &world.mvcc.view.get()));
    assert_eq!(view.cluster().version.as_deref(), Some("3.7.0"));
    let LeaseMessage::Reset(leases) = next(&mut world.mvcc.leases, &mut Vec::new()) else {
        panic!("leases were not reset")
    };
    assert_eq!(leases, [LeaseMeta { id: 7, ttl_s: 60, remaining_s: 20 }]);
    assert!(world.started.is_empty(), "one checkpoint is written at a time");
    world.finish_checkpoint();
    assert_eq!(
        next(&mut world.mvcc.raft, raft),
        RaftCompletion::CheckpointWritten { index: LogIndex::new(4) }
    );
    let installed = world.next_checkpoint();
    assert_eq!((installed.applied_index.get(), installed.applied_term.get()), (50, 4));
    assert!(installed.is_urgent);
    let meta = meta_of(&installed);
    assert_eq!((meta.origin, meta.member_id.get(), meta.revision), (Origin::Installed, 2, 30));
    assert_eq!(meta.leases, leases);
    let early = world.mvcc.raft.next().now_or_never();
    assert!(raft.is_empty() && early.is_none(), "the snapshot is not durable yet");
    world.finish_checkpoint();
    assert_eq!(
        next(&mut world.mvcc.raft, raft),
        RaftCompletion::Installed { index: LogIndex::new(50) }
    );

    // The log continues after the snapshot, and the next checkpoint is an ordinary one.
    for index in 51..=53 {
        world.put(index);
    }
    for index in 51..=53 {
        assert_eq!(
            next(&mut world.mvcc.raft, raft),
            RaftCompletion::Applied { index: LogIndex::new(index) }
        );
    }
    let ordinary = world.next_checkpoint();
    assert_eq!(ordinary.applied_index.get(), 53);
    assert_eq!(meta_of(&ordinary).origin, Origin::Log);
    assert_eq!(meta_of(&ordinary).revision, 33);
    world.finish_checkpoint();
    assert_eq!(
        next(&mut world.mvcc.raft, raft),
        RaftCompletion::CheckpointWritten { index: LogIndex::new(53) }
    );
    world.mvcc.stop();
}

#[test]
fn snapshot_checkpoint_is_written_at_once_when_checkpointer_is_idle() {
    let mut world = World::new();
    world.mvcc.install(snapshot(5));
    let installed = world.next_checkpoint();
    assert_eq!(installed.applied_index.get(), 50);
    world.finish_checkpoint();
    let completion = next(&mut world.mvcc.raft, &mut Vec::new());
    assert_eq!(completion, RaftCompletion::Installed { index: LogIndex::new(50) });

    // The installed state can be exported again.
    let exporter = MvccHandle::new(world.mvcc.mvcc.clone(), Arc::new(Semaphore::new(1)));
    let export = futures_executor::block_on(exporter.export()).unwrap();
    assert_eq!((export.index().get(), export.term().get()), (50, 4));
    world.mvcc.stop();
}

#[test]
fn next_checkpoint_is_ordered_at_once_when_log_grew_during_the_last_one() {
    let world = World::new();
    for index in 2..=4 {
        world.put(index);
    }
    assert_eq!(world.next_checkpoint().applied_index.get(), 4);
    for index in 5..=8 {
        world.put(index);
    }
    world.finish_checkpoint();
    assert_eq!(world.next_checkpoint().applied_index.get(), 8);
    world.finish_checkpoint();
    world.mvcc.stop();
}

#[test]
fn stop_orders_due_checkpoint_while_another_is_written() {
    let world = World::new();
    for index in 2..=4 {
        world.put(index);
    }
    assert_eq!(world.next_checkpoint().applied_index.get(), 4);
    for index in 5..=8 {
        world.put(index);
    }
    let World { mvcc, started, finish } = world;
    mvcc.mvcc.send_blocking(MvccMessage::Stop);
    mvcc.thread.join().unwrap();
    finish.send(()).unwrap();
    assert_eq!(started.recv_timeout(TIMEOUT).unwrap().applied_index.get(), 8);
    finish.send(()).unwrap();
    mvcc.checkpointer.stop();
}

#[test]
fn hash_is_counted_as_dropped_when_compactor_mailbox_is_full() {
    let checkpoint_policy =
        CheckpointPolicy { log_bytes: u64::MAX, entries: u64::MAX, save_interval: None };
    let mut world =
        World::with(MvccSettings { hash_compactions: true, checkpoint_policy, ..settings() });
    for index in 2..=5 {
        world.put_and_compact(index);
    }
    assert_eq!((world.mvcc.compactor.waiting(), world.dropped_hashes()), (COMPACTOR_MESSAGES, 0));
    world.put_and_compact(6);
    world.put_and_compact(7);
    assert_eq!(world.dropped_hashes(), 2);

    // Once the mailbox has room again, the next compaction is hashed. The dropped hash requests are
    // not repeated.
    world.mvcc.compactor.try_take().unwrap();
    world.put_and_compact(8);
    let messages = world.mvcc.compactor.try_take().unwrap();
    let [CompactorMessage::Hash(request)] = &messages[..] else { panic!("not one hash request") };
    assert_eq!((request.previous, request.view.compact_revision()), (7, 8));
    assert_eq!(world.dropped_hashes(), 2);
    world.mvcc.stop();
}

fn saving_world(save_interval: Option<Duration>) -> World {
    let checkpoint_policy = CheckpointPolicy { log_bytes: u64::MAX, entries: 100, save_interval };
    World::with(MvccSettings { checkpoint_policy, ..settings() })
}

/// Stops the actors cleanly. Returns the last checkpoint, and whether it was due.
fn stop_cleanly(world: World) -> (Option<CheckpointJob>, bool) {
    let World { mvcc, started, finish } = world;
    let (is_due, mut answer) = QueryReply::new(None);
    mvcc.mvcc.send_blocking(MvccMessage::StopCleanly { is_due });
    mvcc.thread.join().unwrap();
    finish.send(()).unwrap();
    mvcc.checkpointer.stop();
    (started.try_recv().ok(), answer.try_recv().unwrap())
}

#[test]
fn clean_stop_saves_new_writes_in_an_optional_checkpoint() {
    let world = saving_world(Some(Duration::from_secs(3600)));
    world.put(2);
    let (job, is_due) = stop_cleanly(world);
    let job = job.expect("a checkpoint was ordered");
    assert_eq!((job.applied_index.get(), job.is_optional, is_due), (2, true, false));
}

#[test]
fn clean_stop_of_an_idle_or_temporary_member_saves_nothing() {
    let idle = saving_world(Some(Duration::from_secs(3600)));
    idle.mvcc.apply(2, Vec::new());
    assert!(stop_cleanly(idle).0.is_none());

    let temporary = saving_world(None);
    temporary.put(2);
    assert!(stop_cleanly(temporary).0.is_none());
}

#[test]
fn interval_saves_each_write_once() {
    let world = saving_world(Some(Duration::from_millis(9)));
    for index in [2, 4] {
        world.put(index);
        assert_eq!(world.next_checkpoint().applied_index.get(), index);
        world.mvcc.apply(index + 1, Vec::new());
        world.finish_checkpoint();
    }
    assert!(stop_cleanly(world).0.is_none());
}
