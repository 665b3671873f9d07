//! The actor: applies batches to the store, publishes views, and notifies the other actors.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::TxnRequest;
use tokio::sync::oneshot;

use super::backpressure::{Backpressure, Hold};
use super::checkpoint_schedule::CheckpointSchedule;
use super::reply::ReplyBatch;
use super::{
    Allowance, Applied, ApplyBatch, CheckpointPolicy, DeferredPairs, DeferredRanges, EventBatch,
    LeaseChange, MvccMessage, MvccMetrics, Operation, OperationKind, OperationName, Origin,
    Outcome, QueryReply, Record, Reply, ScrubProgress, Store, View,
};
use crate::apply_loop::Install;
use crate::auth::Access;
use crate::checkpointer::{CheckpointWritten, CheckpointerHandle};
use crate::compactor::{CompactorMessage, HashRequest};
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
use crate::{LogIndex, Term};

/// Maximum size of the key-value pairs that Mvcc reads for one reply. Further pairs are deferred:
/// the network services read them from a view.
const REPLY_BYTES_MAX: usize = 16 << 10;
/// The same limit for all replies of a batch together.
const BATCH_REPLY_BYTES_MAX: usize = 8 << 20;

/// The mailboxes that Mvcc sends to.
#[derive(Debug)]
pub struct MvccEdges {
    /// Receives the applied index, which makes room in RaftNode's window, and the index of each
    /// checkpoint.
    pub raft: Mailbox<RaftCompletion>,
    /// Receives changes to leases.
    pub leases: Mailbox<LeaseMessage>,
    /// The shards of the watch hub; each receives every change to a key.
    pub hub: Vec<Mailbox<HubMessage>>,
    /// Receives the compactions to hash, and is notified when a write exceeds the quota.
    pub compactor: Mailbox<CompactorMessage>,
    /// Receives the views to be saved as checkpoints.
    pub checkpointer: CheckpointerHandle,
}

/// Settings of Mvcc.
#[derive(Clone, Copy, Debug)]
pub struct MvccSettings {
    /// When a checkpoint is due.
    pub checkpoint_policy: CheckpointPolicy,
    /// Values stay in memory until a checkpoint has saved them. When the unsaved values reach this
    /// size, writes wait for the checkpoint.
    pub unsaved_bytes_max: u64,
    /// An operation that takes longer is logged.
    pub slow_apply: Duration,
    /// The space quota.
    pub quota: Quota,
    /// Whether Compactor hashes each compaction; see
    /// [`ActorSystemConfig`](crate::actor_system::ActorSystemConfig).
    pub hash_compactions: bool,
    /// The last index in the raft log when the process started. The quota applies to later entries
    /// only.
    pub replay_end: LogIndex,
}

/// A compaction with `physical`. Its reply waits until the compacted records are freed.
#[derive(Debug)]
struct PhysicalCompaction {
    compact_revision: i64,
    reply: Reply,
    applied: Applied,
}

/// What remains to be sent after the operations of a batch, once its view is published.
struct BatchEffects {
    replies: ReplyBatch,
    /// Replies with deferred key-value pairs, which need the view after the batch.
    deferred_replies: Vec<(Reply, Applied, DeferredRanges)>,
    lease_changes: Vec<LeaseChange>,
    /// The cost of the last write that exceeded the quota.
    over_quota_bytes: Option<u64>,
    /// When the last operation ended.
    ended: Instant,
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
    /// Start time of the current defragmentation.
    defragmenting: Option<Instant>,
    /// Physical compactions that wait for the end of scrubbing.
    physical: Vec<PhysicalCompaction>,
    /// Start time of each compaction whose records are not all freed yet.
    compacting: Vec<Instant>,
    /// How long writes have waited for a checkpoint since the last batch.
    stalled: Duration,
    /// The time of the last step, if writes were waiting for a checkpoint then.
    stalled_since: Option<Instant>,
    backpressure: Backpressure,
    /// The pause that `backpressure` has imposed after the last message.
    hold: Hold,
    /// Messages that have arrived during a hold. The windows of their senders limit their number.
    held: VecDeque<MvccMessage>,
    inbox: ThreadInbox<MvccMessage>,
}

impl Mvcc {
    /// Creates the actor for a `store` that was loaded from a checkpoint. `view` must show the same
    /// state.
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

    /// The next message to handle. During a hold, only `CheckpointWritten` and `Stop` are handled.
    fn next_message(&mut self, context: &mut Context<Self>) -> Option<MvccMessage> {
        if let Some(since) = self.stalled_since.take() {
            self.stalled += context.now() - since;
        }
        while self.hold != Hold::None
            && let Some(message) = context.take_one(&self.inbox)
        {
            // After `Stop`, a restart replays the held batches from the raft log.
            if matches!(message, MvccMessage::CheckpointWritten(_) | MvccMessage::Stop) {
                context.wake();
                return Some(message);
            }
            self.held.push_back(message);
        }
        match self.hold {
            Hold::Until(deadline) if context.now() < deadline => context.wake_at(deadline),
            Hold::UntilCheckpoint => {}
            Hold::None | Hold::Until(_) => return self.oldest_message(context),
        }
        if self.held.iter().any(|message| matches!(message, MvccMessage::Apply(_))) {
            self.stalled_since = Some(context.now());
        }
        None
    }

    /// Takes the oldest held message, or else the next message in the inbox.
    fn oldest_message(&mut self, context: &Context<Self>) -> Option<MvccMessage> {
        if let Some(message) = self.held.pop_front() {
            // This step does not read the inbox, so it must request the next turn itself.
            context.wake();
            return Some(message);
        }
        context.take_one(&self.inbox)
    }

    /// Whether writes wait because a checkpoint is behind.
    #[cfg(feature = "sim")]
    pub fn is_throttling(&self) -> bool {
        self.stalled_since.is_some()
    }

    /// Whether all receivers have room for the messages of one step. Otherwise the step may block
    /// its thread, so the simulator postpones it.
    #[cfg(feature = "sim")]
    pub fn has_room(&self) -> bool {
        const MESSAGES: usize = 2;
        let MvccEdges { raft, leases, hub, .. } = &self.edges;
        let hub_has_room = hub.iter().all(|shard| shard.room() >= MESSAGES);
        hub_has_room && raft.room() >= MESSAGES && leases.room() >= MESSAGES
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
                // Wake Compactor, which finishes the defragmentation if the client disconnects. If
                // its mailbox is full, Compactor wakes up anyway.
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
        let ApplyBatch { index, term, log_bytes, cluster, operations } = batch;
        let applied_before = self.view.get().applied_index();
        let begins_term = term != self.view.get().applied_term();
        debug_assert!(index > applied_before, "entry {index} is applied again");
        let revision_before = self.store.revision();
        let compact_revision_before = self.store.compact_revision();
        // Entries that are replayed after a restart are exempt: space may have been freed since.
        let checks_quota = applied_before >= self.settings.replay_end;
        let BatchEffects { mut replies, deferred_replies, lease_changes, over_quota_bytes, ended } =
            self.apply_operations(operations, term, checks_quota);

        self.metrics.applies.flush();
        let writes = self.store.take_writes();
        self.metrics.add_writes(writes);
        let records = self.store.finish_batch();
        let view = Arc::new(self.store.view(index, term, cluster));
        self.view.set(Arc::clone(&view));
        let commit_time = ended.elapsed() + std::mem::take(&mut self.stalled);
        self.metrics.commit_seconds.observe(commit_time.as_secs_f64());

        for (reply, applied, ranges) in deferred_replies {
            let deferred = Some(Box::new(DeferredPairs { ranges, view: Arc::clone(&view) }));
            replies.add(reply, Ok(Applied { deferred, ..applied }));
        }
        // Lease changes precede the replies, so that a client finds the lease that it was granted.
        if !lease_changes.is_empty() {
            self.edges.leases.send_blocking(LeaseMessage::Changed(lease_changes));
        }
        if begins_term {
            self.edges.leases.send_blocking(LeaseMessage::TermApplied(term));
        }
        // The view precedes the replies, so that even serializable reads see the client's writes.
        debug_assert_eq!(self.view.get().applied_index(), index, "a reply precedes its view");
        replies.send();

        if let Some(cost_bytes) = over_quota_bytes {
            self.report_quota_exceeded(cost_bytes);
        }
        if self.settings.hash_compactions && view.compact_revision() > compact_revision_before {
            self.request_hash(&view, compact_revision_before);
        }
        if view.revision() > revision_before {
            self.send_events(Arc::clone(&view), records);
        }
        // This never blocks: RaftNode's mailbox is larger than its windows.
        self.edges.raft.send_blocking(RaftCompletion::Applied { index: view.applied_index() });
        // A put with `ignore_value` is small in the raft log, but replaying it writes a whole
        // value.
        let replay_bytes = log_bytes.max(writes.bytes);
        self.checkpoints.applied(replay_bytes, &mut self.store, &view);
    }

    /// Applies the operations of a batch to the store. Sends and publishes nothing yet.
    fn apply_operations(
        &mut self,
        operations: Vec<Operation>,
        term: Term,
        checks_quota: bool,
    ) -> BatchEffects {
        let mut replies = ReplyBatch::default();
        let mut deferred_replies = Vec::new();
        let mut lease_changes = Vec::new();
        let mut over_quota_bytes = None;
        let mut reply_bytes_left = BATCH_REPLY_BYTES_MAX;
        let mut started = Instant::now();
        for Operation { name, kind, access, reply } in operations {
            let is_physical =
                matches!(&kind, OperationKind::Compaction(request) if request.physical);
            let (cost_bytes, summary) = cost_and_summary(&kind);
            let allowed_bytes = REPLY_BYTES_MAX.min(reply_bytes_left);
            let mut allowance = Allowance::new(allowed_bytes);
            let reply = reply.filter(Reply::is_awaited);
            let for_reply = if reply.is_some() { Some(&mut allowance) } else { None };
            let mut outcome = self.apply_operation(kind, &access, for_reply, &mut lease_changes);
            reply_bytes_left -= allowed_bytes - allowance.left_bytes();
            let deferred_ranges = allowance.into_deferred();
            // As in etcd, a write above the quota is applied, although its client gets an error.
            if outcome.is_ok()
                && checks_quota
                && !self.settings.quota.admits(self.store.db_sizes(), cost_bytes)
            {
                over_quota_bytes = Some(cost_bytes);
                outcome = Err(Error::NoSpace);
            }

            // The end of one operation is the start of the next: reading the clock costs as much
            // as everything else here.
            let ended = Instant::now();
            let took = ended - started;
            started = ended;
            self.metrics.applies.observe(name, &outcome, took);
            if took > self.settings.slow_apply {
                self.report_slow_apply(name, &summary, outcome.as_ref().err(), took);
            }

            let Some(reply) = reply else { continue };
            let revision = self.store.revision();
            let result = outcome.map(|outcome| Applied { revision, term, outcome, deferred: None });
            match result {
                Ok(applied) if is_physical => {
                    let compact_revision = self.store.compact_revision();
                    self.physical.push(PhysicalCompaction { compact_revision, reply, applied });
                }
                Ok(applied) if !deferred_ranges.is_empty() => {
                    deferred_replies.push((reply, applied, deferred_ranges));
                }
                result => replies.add(reply, result),
            }
        }
        BatchEffects { replies, deferred_replies, lease_changes, over_quota_bytes, ended: started }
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

    /// Asks Compactor to raise the NOSPACE alarm, without waiting for the alarm.
    fn report_quota_exceeded(&self, cost_bytes: u64) {
        let (raised, _) = oneshot::channel();
        // If the mailbox is full, the next write above the quota notifies Compactor again.
        let _ =
            self.edges.compactor.try_send(CompactorMessage::QuotaExceeded { cost_bytes, raised });
    }

    /// Asks Compactor to hash the compaction that led to `view`. `previous` is the compact revision
    /// before that compaction.
    fn request_hash(&self, view: &Arc<View>, previous: i64) {
        let dropped_hashes = &self.metrics.compaction.dropped_hashes;
        let request = HashRequest {
            view: Arc::clone(view),
            previous,
            dropped_hashes: dropped_hashes.clone(),
        };
        if self.edges.compactor.try_send(CompactorMessage::Hash(request)).is_err() {
            // Nothing repeats the request: this compaction is never compared with the other
            // members.
            dropped_hashes.inc();
        }
    }

    /// Sends a view, and the changes that led to it, to the watch hub.
    fn send_events(&self, view: Arc<View>, records: Vec<Record>) {
        let batch = EventBatch::new(view, records);
        self.send_to_hub(|| HubMessage::Events(batch.clone()));
    }

    /// Sends a message to every shard of the watch hub. This never blocks for long, because the
    /// shards never wait for Mvcc.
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

    /// Handles a durable checkpoint. The values that it has saved are evicted from memory, as far
    /// as the memory budget requires.
    fn checkpoint_written(&mut self, checkpoint: &CheckpointWritten) {
        // RaftNode releases the log up to this index.
        debug_assert!(
            checkpoint.applied_index <= self.view.get().applied_index(),
            "a checkpoint claims entries that are not applied"
        );
        self.store.blocks_saved(&checkpoint.saved);
        self.publish_same_state();
        self.checkpoints.written(checkpoint);
        // The next checkpoint may be due already. On an idle member, no later batch would request
        // it.
        self.checkpoints.order_if_due(&mut self.store, &self.view.get());
    }

    /// Publishes a view of the same state with the store's current blocks, to readers and to the
    /// watch hub, so that the replaced blocks are freed.
    fn publish_same_state(&self) {
        self.refresh_view();
        // The hub keeps the view of its last batch, to read history from it.
        self.send_events(self.view.get(), Vec::new());
    }

    /// Like [`Self::publish_same_state`], but for readers only.
    fn refresh_view(&self) {
        self.view.set(Arc::new(self.store.view_after_scrub(&self.view.get())));
    }

    /// Runs one scrub step, which frees compacted records, and answers the physical compactions
    /// that the step finishes.
    fn scrub(&mut self, records: usize, reply: QueryReply<ScrubProgress>) {
        let progress = self.timed_scrub(records);
        if progress.done {
            self.publish_same_state();
        } else {
            self.refresh_view();
        }
        self.checkpoints.order_if_due(&mut self.store, &self.view.get());
        for compaction in std::mem::take(&mut self.physical) {
            if progress.done && compaction.compact_revision <= progress.marked {
                compaction.reply.send(Ok(compaction.applied));
            } else {
                self.physical.push(compaction);
            }
        }
        reply.send(progress);
    }

    fn timed_scrub(&mut self, records: usize) -> ScrubProgress {
        let started = Instant::now();
        let is_marking = self.store.is_marking();
        let dead_before = self.store.dead_records_total();
        let progress = self.store.scrub(records);
        let metrics = &self.metrics.compaction;
        metrics.add_dead_records(self.store.dead_records_total() - dead_before);
        if !self.compacting.is_empty() {
            metrics.observe_pause(is_marking, started.elapsed());
        }
        if progress.done {
            if let Some(started) = self.defragmenting.take() {
                // Disk space is freed by an early checkpoint, which needs room for all unsaved
                // values.
                if self.store.has_room_for_checkpoint() {
                    self.checkpoints.free_disk_space();
                }
                self.metrics.defrag.inflight.set(0);
                self.metrics.defrag.seconds.observe(started.elapsed().as_secs_f64());
            }
            for started in self.compacting.drain(..) {
                metrics.observe_total(started.elapsed());
            }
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
