//! The actor: applies batches to the store, publishes views, and tells the other actors.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::TxnRequest;
use tokio::sync::oneshot;

use super::backpressure::{Backpressure, Hold};
use super::checkpoint_schedule::CheckpointSchedule;
use super::reply::ReplyBatch;
use super::{
    Allowance, Applied, ApplyBatch, CheckpointPolicy, DeferredPairs, EventBatch, LeaseChange,
    MvccMessage, MvccMetrics, Operation, OperationKind, OperationName, Origin, Outcome, QueryReply,
    Record, Reply, ScrubProgress, Store, View,
};
use crate::apply_loop::Install;
use crate::auth::Access;
use crate::checkpointer::{CheckpointWritten, CheckpointerHandle};
use crate::compactor::CompactorMessage;
use crate::framework::{
    Actor, Context, Error, InjectedFault, Mailbox, Publisher, ThreadInbox, is_injected,
};
use crate::lease_manager::LeaseMessage;
use crate::quota::{LEASE_COST_BYTES, Quota, put_cost_bytes, txn_cost_bytes};
use crate::raft_node::RaftCompletion;
use crate::snapshot::Export;
use crate::summary::{Detail, Summary};
use crate::wal_writer::Identity;
use crate::watch_hub::HubMessage;

/// Most bytes of pairs that are read for one reply, and for all replies of a batch. The services read
/// other pairs from a view.
const REPLY_BYTES_MAX: usize = 16 << 10;
const BATCH_REPLY_BYTES_MAX: usize = 8 << 20;

/// The mailboxes that Mvcc sends to.
#[derive(Debug)]
pub struct MvccEdges {
    /// Receives the applied index, which makes room in RaftNode's window, and the index of each checkpoint.
    pub raft: Mailbox<RaftCompletion>,
    /// Receives changes to leases.
    pub leases: Mailbox<LeaseMessage>,
    /// The shards of the watch hub; each receives every change to a key.
    pub hub: Vec<Mailbox<HubMessage>>,
    /// Notified when a write exceeds the quota.
    pub compactor: Mailbox<CompactorMessage>,
    /// Receives the views of which to write checkpoints.
    pub checkpointer: CheckpointerHandle,
}

/// Settings of Mvcc.
#[derive(Clone, Copy, Debug)]
pub struct MvccSettings {
    /// When a checkpoint is due.
    pub checkpoint_policy: CheckpointPolicy,
    /// Values stay in memory until a checkpoint has saved them. Above this size, writes wait for it.
    pub unsaved_bytes_max: u64,
    /// An operation that takes longer is logged.
    pub slow_apply: Duration,
    /// The space quota.
    pub quota: Quota,
    /// See [`ActorSystemConfig`](crate::actor_system::ActorSystemConfig).
    pub hash_compactions: bool,
    /// The last index in the raft log at the start. The quota applies to later entries only.
    pub replay_end: u64,
}

/// The actor. Runs on a thread of its own.
#[derive(Debug)]
pub struct Mvcc {
    identity: Identity,
    store: Store,
    view: Publisher<View>,
    edges: MvccEdges,
    settings: MvccSettings,
    metrics: MvccMetrics,
    checkpoints: CheckpointSchedule,
    /// Start of the current defragmentation.
    defragmenting: Option<Instant>,
    /// Replies to physical compactions, by compact revision, that wait for the end of the work.
    physical: Vec<(i64, Reply, Applied)>,
    /// Start of each compaction whose work is not finished.
    compacting: Vec<Instant>,
    /// Time for which checkpoints have held writes back since the last batch.
    stalled: Duration,
    /// The time of the last step, if that step held writes back.
    stalled_since: Option<Instant>,
    backpressure: Backpressure,
    hold: Hold,
    /// Messages that have arrived during a hold. The windows of their senders limit their number.
    held: VecDeque<MvccMessage>,
    inbox: ThreadInbox<MvccMessage>,
}

impl Mvcc {
    /// The actor for `store` as it was loaded from a checkpoint. `view` shows the same state.
    pub fn new(
        identity: Identity,
        store: Store,
        view: Publisher<View>,
        edges: MvccEdges,
        settings: MvccSettings,
        inbox: ThreadInbox<MvccMessage>,
        metrics: MvccMetrics,
    ) -> Self {
        let checkpoints = CheckpointSchedule::new(
            identity,
            settings.checkpoint_policy,
            edges.checkpointer.clone(),
            edges.raft.clone(),
            metrics.installing.clone(),
            view.get().applied_index(),
        );
        Self {
            identity,
            store,
            view,
            edges,
            settings,
            metrics,
            checkpoints,
            defragmenting: None,
            physical: Vec::new(),
            compacting: Vec::new(),
            stalled: Duration::ZERO,
            stalled_since: None,
            backpressure: Backpressure::new(settings.unsaved_bytes_max),
            hold: Hold::None,
            held: VecDeque::new(),
            inbox,
        }
    }

    /// The next message to handle. During a hold, only the report of a checkpoint and `Stop` are handled.
    fn next_message(&mut self, context: &mut Context<Self>) -> Option<MvccMessage> {
        if let Some(since) = self.stalled_since.take() {
            self.stalled += context.now() - since;
        }
        while self.hold != Hold::None
            && let Some(message) = context.take_one(&self.inbox)
        {
            // After `Stop`, the next start applies the held batches from the log.
            if matches!(message, MvccMessage::CheckpointWritten(_) | MvccMessage::Stop) {
                context.wake();
                return Some(message);
            }
            self.held.push_back(message);
        }
        match self.hold {
            Hold::Until(deadline) if context.now() < deadline => context.wake_at(deadline),
            Hold::UntilCheckpoint => {}
            Hold::None | Hold::Until(_) => {
                let held = self.held.pop_front().inspect(|_| context.wake());
                return held.or_else(|| context.take_one(&self.inbox));
            }
        }
        let holds_writes = self.held.iter().any(|message| matches!(message, MvccMessage::Apply(_)));
        self.stalled_since = holds_writes.then(|| context.now());
        None
    }

    /// Whether writes wait because a checkpoint is behind.
    #[cfg(feature = "sim")]
    pub fn is_throttling(&self) -> bool {
        self.stalled_since.is_some()
    }

    /// Whether all receivers have room for the messages of one step. Otherwise the step may block its
    /// thread, so the simulator postpones it.
    #[cfg(feature = "sim")]
    pub fn has_room(&self) -> bool {
        const MESSAGES: usize = 2;
        let MvccEdges { raft, leases, hub, .. } = &self.edges;
        let hub = hub.iter().all(|shard| shard.room() >= MESSAGES);
        hub && raft.room() >= MESSAGES && leases.room() >= MESSAGES
    }

    fn report_slow_apply(
        &self,
        name: OperationName,
        summary: &Summary,
        error: Option<&Error>,
        took: Duration,
    ) {
        self.metrics.counters.slow_applies.inc();
        let expected = self.settings.slow_apply;
        tracing::warn!(
            { ?took, "expected-duration" = ?expected, expected_duration = ?expected, prefix = "",
              request = format!("{name:?}:<{summary}>"), error = error.map(Error::to_string) },
            "apply request took too long"
        );
    }

    fn handle(&mut self, message: MvccMessage, context: &mut Context<Self>) {
        match message {
            MvccMessage::Apply(batch) => {
                let started = context.now();
                self.apply(batch);
                self.checkpoints.add_apply_time(context.now() - started);
                self.checkpoints.order_if_due(&mut self.store, &self.view.get());
            }
            MvccMessage::Scrub { records, progress } => self.scrub(records, progress),
            MvccMessage::LeaseKeys { id, reply } => reply.send(self.store.leases().keys_of(id)),
            MvccMessage::CheckLeases { access, reply } => {
                reply.send(self.store.leases().keys().check_read_access(&access));
            }
            MvccMessage::Defragment { begun } => {
                self.defragmenting.get_or_insert_with(Instant::now);
                self.metrics.defrag.inflight.set(1);
                self.store.defragment();
                // Wake Compactor, which finishes the defragmentation if the client disconnects.
                // A full mailbox wakes it, too.
                let _ = self.edges.compactor.try_send(CompactorMessage::Compacted);
                begun.send(());
            }
            MvccMessage::Install(install) => self.install(install),
            MvccMessage::Export { reply } => {
                let view = self.view.get();
                let meta = self.checkpoints.meta(&self.store, &view, Origin::Log);
                reply.send(Export::new(meta, view));
            }
            MvccMessage::CheckpointWritten(checkpoint) => {
                self.backpressure.checkpoint_written(context.now());
                self.checkpoint_written(&checkpoint);
            }
            MvccMessage::Stop => {
                self.checkpoints.stop(&mut self.store, &self.view.get());
                context.stop();
            }
        }
    }

    fn apply(&mut self, batch: ApplyBatch) {
        let mut replies = ReplyBatch::default();
        let mut lease_changes = Vec::new();
        let applied_before = self.view.get().applied_index();
        let begins_term = batch.term != self.view.get().applied_term();
        debug_assert!(batch.index > applied_before, "entry {} is applied again", batch.index);
        let revision_before = self.store.revision();
        let previous = self.store.compact_revision();
        // The quota does not apply to entries of an earlier run: space may have been freed since.
        let replays = applied_before < self.settings.replay_end;
        let mut over_quota = None;
        let mut reply_bytes_left = BATCH_REPLY_BYTES_MAX;
        // Replies with deferred pairs, which need the view after the batch.
        let mut incomplete = Vec::new();
        let mut started = Instant::now();
        for Operation { name, kind, access, reply } in batch.operations {
            let physical = matches!(&kind, OperationKind::Compaction(request) if request.physical);
            let (cost_bytes, summary) = cost_and_summary(&kind);
            let allowed_bytes = REPLY_BYTES_MAX.min(reply_bytes_left);
            let mut allowance = Allowance::new(allowed_bytes);
            let reply = reply.filter(Reply::is_awaited);
            let for_reply = reply.is_some().then_some(&mut allowance);
            let mut outcome = self.apply_operation(kind, &access, for_reply, &mut lease_changes);
            reply_bytes_left -= allowed_bytes - allowance.left_bytes();
            let ranges = allowance.into_deferred();
            // As in etcd, the write is done, and the client gets an error nevertheless.
            if outcome.is_ok()
                && !replays
                && !self.settings.quota.admits(self.store.db_sizes(), cost_bytes)
            {
                over_quota = Some(cost_bytes);
                outcome = Err(Error::NoSpace);
            }
            // The end of one operation is the start of the next: reading the clock costs as much
            // as everything else here.
            let ended = Instant::now();
            self.metrics.applies.observe(name, &outcome, ended - started);
            if ended - started > self.settings.slow_apply {
                self.report_slow_apply(name, &summary, outcome.as_ref().err(), ended - started);
            }
            started = ended;
            let revision = self.store.revision();
            let term = batch.term;
            let result = outcome.map(|outcome| Applied { revision, term, outcome, deferred: None });
            match (reply, result) {
                (None, _) => {}
                (Some(reply), Ok(applied)) if physical => {
                    self.physical.push((self.store.compact_revision(), reply, applied));
                }
                (Some(reply), Ok(applied)) if !ranges.is_empty() => {
                    incomplete.push((reply, applied, ranges))
                }
                (Some(reply), result) => replies.add(reply, result),
            }
        }
        self.metrics.applies.flush();
        let writes = self.store.take_writes();
        self.metrics.add_writes(writes);
        let records = self.store.finish_batch();
        let view = Arc::new(self.store.view(batch.index, batch.term, batch.cluster));
        self.view.set(Arc::clone(&view));
        let committing = started.elapsed() + std::mem::take(&mut self.stalled);
        self.metrics.commit_seconds.observe(committing.as_secs_f64());
        for (reply, applied, ranges) in incomplete {
            let deferred = Some(Box::new(DeferredPairs { ranges, view: Arc::clone(&view) }));
            replies.add(reply, Ok(Applied { deferred, ..applied }));
        }
        // Before the replies, so that a client finds a lease that was granted to it.
        if !lease_changes.is_empty() {
            self.edges.leases.send_blocking(LeaseMessage::Changed(lease_changes));
        }
        if begins_term {
            self.edges.leases.send_blocking(LeaseMessage::TermApplied(batch.term));
        }
        // After the view is published, so that clients read their own writes at any isolation
        // level.
        debug_assert_eq!(self.view.get().applied_index(), batch.index, "a reply precedes its view");
        replies.send();
        if let Some(cost_bytes) = over_quota {
            let raised = oneshot::channel().0;
            let message = CompactorMessage::QuotaExceeded { cost_bytes, raised };
            // If the mailbox is full, the next write above the quota notifies again.
            let _ = self.edges.compactor.try_send(message);
        }
        if self.settings.hash_compactions && view.compact_revision() > previous {
            // If the mailbox is full, this compaction is not compared with that of other members.
            let message = CompactorMessage::Hash { view: Arc::clone(&view), previous };
            let _ = self.edges.compactor.try_send(message);
        }
        self.publish_changes(&view, (view.revision() > revision_before).then_some(records));
        // With `ignore_value`, a start would write much more than it reads from the log.
        self.checkpoints.applied(batch.log_bytes.max(writes.bytes), &mut self.store, &view);
    }

    fn apply_operation(
        &mut self,
        kind: OperationKind,
        access: &Access,
        allowance: Option<&mut Allowance>,
        lease_changes: &mut Vec<LeaseChange>,
    ) -> Result<Outcome, Error> {
        let outcome = self.store.apply(kind, access, allowance, lease_changes);
        if matches!(outcome, Ok(Outcome::Compaction(_))) {
            self.compacting.push(Instant::now());
        }
        outcome
    }

    /// Sends a batch's changes to the watch hub and its index to RaftNode. This never blocks for
    /// long: the mailboxes are sized to their windows, or drained by actors that never wait for
    /// Mvcc.
    fn publish_changes(&self, view: &Arc<View>, changes: Option<Vec<Record>>) {
        if let Some(records) = changes {
            let batch = EventBatch::new(Arc::clone(view), records);
            self.send_to_hub(|| HubMessage::Events(batch.clone()));
        }
        self.edges.raft.send_blocking(RaftCompletion::Applied { index: view.applied_index() });
    }

    /// Sends a message to every shard of the watch hub.
    fn send_to_hub(&self, message: impl Fn() -> HubMessage) {
        for shard in &self.edges.hub {
            shard.send_blocking(message());
        }
    }

    /// Replaces the state with a snapshot's. Readers keep the old view until they drop it.
    fn install(&mut self, install: Install) {
        let Install { index, term, state } = install;
        self.metrics.installing.set(1);
        assert_eq!((state.index(), state.term()), (index, term), "raft accepted another state");
        let (store, meta) = state.into_state();
        assert_eq!(meta.cluster_id, self.identity.cluster_id, "a snapshot of another cluster");
        self.store.replace(store);
        let before = self.view.get().applied_index();
        debug_assert!(index >= before, "a snapshot at {index} replaces the state at {before}");
        let applied = if is_injected(InjectedFault::SnapshotWithoutIndex) { before } else { index };
        let view = Arc::new(self.store.view(applied, term, Arc::new(meta.cluster)));
        self.view.set(Arc::clone(&view));
        self.edges.leases.send_blocking(LeaseMessage::Reset(meta.leases));
        self.send_to_hub(|| HubMessage::Replaced(Arc::clone(&view)));
        self.checkpoints.installed(index, &mut self.store, &view);
    }

    /// Handles a durable checkpoint: the values that it has saved leave the memory, as far as the
    /// memory budget requires it.
    fn checkpoint_written(&mut self, checkpoint: &CheckpointWritten) {
        // RaftNode releases the log up to this index.
        debug_assert!(
            checkpoint.applied_index <= self.view.get().applied_index(),
            "a checkpoint claims entries that are not applied"
        );
        self.store.blocks_saved(&checkpoint.saved);
        self.publish_same_state();
        self.checkpoints.written(checkpoint);
        // Much may have been applied meanwhile, and no later batch may come to order it.
        self.checkpoints.order_if_due(&mut self.store, &self.view.get());
    }

    /// Publishes a view of the same state with other blocks, so that the old ones are freed.
    fn publish_same_state(&self) {
        self.view.set(Arc::new(self.store.view_after_scrub(&self.view.get())));
        // The hub reads history from the view of its last batch.
        let batch = EventBatch::new(self.view.get(), Vec::new());
        self.send_to_hub(|| HubMessage::Events(batch.clone()));
    }

    /// Runs one scrub step, and answers the physical compactions that it finishes.
    fn scrub(&mut self, records: usize, reply: QueryReply<ScrubProgress>) {
        let progress = self.timed_scrub(records);
        if progress.done {
            self.publish_same_state()
        } else {
            self.view.set(Arc::new(self.store.view_after_scrub(&self.view.get())))
        }
        self.checkpoints.order_if_due(&mut self.store, &self.view.get());
        let (finished, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.physical)
            .into_iter()
            .partition(|(revision, _, _)| *revision <= progress.marked && progress.done);
        self.physical = waiting;
        for (_, reply, applied) in finished {
            reply.send(Ok(applied));
        }
        reply.send(progress);
    }

    fn timed_scrub(&mut self, records: usize) -> ScrubProgress {
        let started = Instant::now();
        let is_marking = self.store.is_marking();
        let dead = self.store.dead_records_total();
        let progress = self.store.scrub(records);
        let metrics = &self.metrics.compaction;
        metrics.add_dead_records(self.store.dead_records_total() - dead);
        if !self.compacting.is_empty() {
            metrics.observe_pause(is_marking, started.elapsed());
        }
        if progress.done {
            if let Some(started) = self.defragmenting.take() {
                // An early checkpoint also writes all unsaved values.
                if self.store.has_room_for_checkpoint() {
                    self.checkpoints.free_disk_space();
                }
                self.metrics.defrag.inflight.set(0);
                self.metrics.defrag.seconds.observe(started.elapsed().as_secs_f64());
            }
            self.compacting.drain(..).for_each(|started| metrics.observe_total(started.elapsed()));
        }
        progress
    }
}

/// The cost of an operation for the quota, and its summary for the log.
fn cost_and_summary(kind: &OperationKind) -> (u64, Summary) {
    let of_txn = |request: &TxnRequest| (txn_cost_bytes(request), request.into());
    match kind {
        OperationKind::Put(request) => (put_cost_bytes(request), request.into()),
        OperationKind::DeleteRange(request) => (0, request.into()),
        OperationKind::Txn(request) => of_txn(request),
        OperationKind::PackedTxn(packed) => of_txn(&packed.unpack()),
        OperationKind::Compaction(request) => {
            (0, Detail::Compaction { revision: request.revision }.into())
        }
        OperationKind::LeaseGrant(request) => {
            (LEASE_COST_BYTES, Detail::Lease { id: request.id }.into())
        }
        OperationKind::LeaseRevoke(request) => (0, Detail::Lease { id: request.id }.into()),
        OperationKind::LeaseCheckpoint(_) | OperationKind::Decided(_) => (0, Summary::default()),
    }
}
impl Actor for Mvcc {
    const NAME: &'static str = "mvcc";

    fn step(&mut self, context: &mut Context<Self>) {
        let Some(message) = self.next_message(context) else { return };
        let started = Instant::now();
        self.handle(message, context);
        self.inbox.stats().record_busy_time(started);
        let is_writing = self.checkpoints.is_writing();
        self.hold = self.backpressure.hold(self.store.unsaved_bytes(), is_writing, context.now());
    }
}
