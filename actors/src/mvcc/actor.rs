//! The actor: applies batches to the store, publishes views, and notifies the other actors.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::TxnRequest;
use castd_storage::auth::Access;
use castd_storage::block_file::BlockError;
use castd_storage::checkpoint::CheckpointWritten;
use castd_storage::damage::Damage;
use castd_storage::mvcc::{
    Allowance, Applied, DeferredPairs, DeferredRanges, LeaseChange, OperationKind, OperationName,
    Origin, Outcome, ScrubProgress, Store, View,
};
use castd_storage::quota::{LEASE_COST_BYTES, Quota, put_cost_bytes, txn_cost_bytes};
use castd_storage::snapshot::Export;
use castd_storage::summary::{Detail, Summary};
use castd_storage::wal::Identity;
use castd_storage::{Error, InjectedFault, LogIndex, Term, is_injected};
use tokio::sync::oneshot;

use super::audit::Auditor;
use super::checkpoint_schedule::CheckpointSchedule;
use super::defragmentation::Defragmentation;
use super::saving::Saving;
use super::{CheckpointPolicy, MvccMetrics};
use crate::framework::{Actor, Context, Mailbox, Published, Publisher, ThreadInbox, ThreadMailbox};
use crate::messages::apply_loop::Install;
use crate::messages::audit_log::{AuditEdge, Change};
use crate::messages::budgets::Budgets;
use crate::messages::checkpointer::CheckpointMessage;
use crate::messages::compactor::{CompactorMessage, HashRequest};
use crate::messages::exit::ExitSender;
use crate::messages::lease_manager::LeaseMessage;
use crate::messages::mvcc::{ApplyBatch, MvccMessage, Operation};
use crate::messages::raft_node::RaftCompletion;
use crate::messages::reply::{QueryReply, Reply, ReplyBatch};
use crate::messages::storage_monitor::DamageReporter;
use crate::messages::watch_hub::{EventBatch, HubMessage};

/// Maximum size of the key-value pairs that Mvcc copies into one reply. Further pairs are
/// *deferred*: the reply carries a view of the store, from which the network service reads them.
const REPLY_BYTES_MAX: usize = 16 << 10;
/// Maximum total size of the key-value pairs that Mvcc copies into the replies of one batch.
const BATCH_REPLY_BYTES_MAX: usize = 8 << 20;
/// A larger batch wakes the watch hub even if it dozes, so that the hub frees the batch.
const QUIET_BATCH_BYTES_MAX: u64 = 32 << 10;

/// The first checkpoint of new writes comes after [`CheckpointPolicy::save_interval`] divided by this
/// number. A start may have replayed writes that are almost that old.
const FIRST_SAVE_DIVISOR: u32 = 9;

/// The mailboxes that Mvcc sends to.
#[derive(Debug)]
pub struct MvccEdges {
    /// RaftNode's mailbox. Mvcc reports each durable checkpoint and each applied batch. When a
    /// batch is applied, RaftNode can hand over more committed entries.
    pub raft: Mailbox<RaftCompletion>,
    /// Receives changes to leases.
    pub leases: Mailbox<LeaseMessage>,
    /// The shards of the watch hub; each receives every change to a key.
    pub hub: Vec<Mailbox<HubMessage>>,
    /// Receives the compactions to hash, and is notified when a write exceeds the quota.
    pub compactor: Mailbox<CompactorMessage>,
    /// Receives the views to be saved as checkpoints.
    pub checkpointer: ThreadMailbox<CheckpointMessage>,
    /// Receives the error that has stopped Mvcc.
    pub exit: ExitSender,
    /// Receives the damage that a scrub step has found.
    pub damages: DamageReporter,
    /// Has the limit of unsaved values. At that limit, writes wait for the checkpoint.
    pub budgets: Published<Budgets>,
    /// Receives the changes, if the member has an audit log.
    pub audit_log: Option<AuditEdge>,
}

/// Settings of Mvcc.
#[derive(Clone, Copy, Debug)]
pub struct MvccSettings {
    /// The limits on the applied log that trigger the next checkpoint.
    pub checkpoint_policy: CheckpointPolicy,
    /// A warning is logged for each operation that takes longer than this to apply.
    pub slow_apply: Duration,
    /// The space quota.
    pub quota: Quota,
    /// Whether Compactor hashes each compaction. Hashing needs a thread, so the simulator turns it
    /// off.
    pub hash_compactions: bool,
    /// The last index in the raft log when the process started. Entries up to this index are
    /// replayed without checking the quota.
    pub replay_end: LogIndex,
}

impl MvccSettings {
    /// Settings without checkpoints, hashes or warnings.
    pub fn new(quota: Quota, replay_end: LogIndex) -> Self {
        let checkpoint_policy =
            CheckpointPolicy { log_bytes: u64::MAX, entries: u64::MAX, save_interval: None };
        Self {
            checkpoint_policy,
            slow_apply: Duration::MAX,
            quota,
            hash_compactions: false,
            replay_end,
        }
    }
}

/// A compaction whose request has the `physical` flag set. Its reply waits until the compacted
/// records are freed.
#[derive(Debug)]
struct PhysicalCompaction {
    compact_revision: i64,
    reply: Reply,
    applied: Applied,
}

/// The replies and notifications that a batch of operations has produced. They are sent after the
/// batch's view is published.
struct BatchEffects {
    replies: ReplyBatch,
    /// Replies whose key-value pairs were too large to copy. Each reply gets a view of the store as
    /// of the end of the batch. The network service reads the pairs from that view.
    deferred_replies: Vec<(Reply, Applied, DeferredRanges)>,
    lease_changes: Vec<LeaseChange>,
    /// The size (as the quota counts it) of the last write that exceeded the quota; `None` if no
    /// write in the batch exceeded it.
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
    saving: Saving,
    auditor: Option<Auditor>,
    defragmentation: Defragmentation,
    /// Compactions with the `physical` flag, whose replies wait until the compacted records are
    /// freed.
    physical_compactions: Vec<PhysicalCompaction>,
    /// Start time of each compaction whose records are not all freed yet.
    compaction_start_times: Vec<Instant>,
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
            auditor: edges.audit_log.clone().map(Auditor::new),
            edges,
            settings,
            defragmentation: Defragmentation::new(metrics.defrag.clone()),
            metrics,
            saving: Saving::new(checkpoints),
            physical_compactions: Vec::new(),
            compaction_start_times: Vec::new(),
            inbox,
        }
    }

    /// Whether writes are delayed because checkpoints do not save values fast enough.
    #[cfg(feature = "sim")]
    pub fn is_throttling(&self) -> bool {
        self.saving.is_holding_writes()
    }

    /// Whether the lease exists.
    #[cfg(feature = "sim")]
    pub fn has_lease(&self, id: i64) -> bool {
        self.store.leases().contains(id)
    }

    /// Whether the mailboxes of the other actors have room for all messages that one call of `step`
    /// can send. `step` blocks on a full mailbox, so the simulator waits until this is true.
    #[cfg(feature = "sim")]
    pub fn has_room(&self) -> bool {
        const MESSAGES_PER_STEP: usize = 2;
        let MvccEdges { raft, leases, hub, .. } = &self.edges;
        let hub_has_room = hub.iter().all(|shard| shard.room() >= MESSAGES_PER_STEP);
        hub_has_room && raft.room() >= MESSAGES_PER_STEP && leases.room() >= MESSAGES_PER_STEP
    }

    /// Counts and logs an operation that took too long to apply.
    fn report_slow_apply(
        &self,
        name: OperationName,
        summary: &Summary,
        error: Option<&Error>,
        took: Duration,
    ) {
        self.metrics.counters.slow_applies.inc();
        let expected = self.settings.slow_apply;
        // The expected duration is logged under both spellings of its field name.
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
                if let Err(error) = self.apply(batch) {
                    context.stop();
                    self.edges.exit.fail(Self::NAME, error);
                    return;
                }
                self.saving.checkpoints.add_apply_time(context.now() - started);
                // The added time may have made a checkpoint due.
                self.saving.checkpoints.request_if_due(&mut self.store, &self.view.get());
            }
            MvccMessage::Scrub { records, progress } => self.scrub(records, progress),
            MvccMessage::LeaseKeys { id, reply } => reply.send(self.store.leases().keys_of(id)),
            MvccMessage::CheckLeases { access, reply } => {
                let leased_keys = self.store.leases().keys();
                reply.send(leased_keys.check_read_access(&access));
            }
            MvccMessage::Defragment { begun } => {
                self.defragmentation.begin();
                self.store.defragment();
                // Wake Compactor, so that it finishes the defragmentation even if the client
                // disconnects.
                self.wake_compactor();
                begun.send(());
            }
            MvccMessage::Settle { settled } => {
                self.defragmentation.add_waiting(settled);
                self.settle_defragmentation();
            }
            MvccMessage::Install(install) => self.install(install),
            MvccMessage::Export { reply } => {
                let view = self.view.get();
                let meta = self.saving.checkpoints.meta(&self.store, &view, Origin::Log);
                reply.send(Export::new(meta, view));
            }
            MvccMessage::CheckpointWritten(checkpoint) => {
                self.saving.time_checkpoint(context.now());
                self.checkpoint_written(&checkpoint);
            }
            MvccMessage::Stop => {
                let is_clean = false;
                self.saving.checkpoints.stop(&mut self.store, &self.view.get(), is_clean);
                context.stop();
            }
            MvccMessage::StopCleanly { is_due } => {
                let is_clean = true;
                is_due.send(self.saving.checkpoints.stop(
                    &mut self.store,
                    &self.view.get(),
                    is_clean,
                ));
                context.stop();
            }
        }
    }

    /// Makes Compactor ask for scrub steps.
    fn wake_compactor(&self) {
        // A failed send is harmless: a full mailbox wakes Compactor anyway.
        let _ = self.edges.compactor.try_send(CompactorMessage::Compacted);
    }

    fn save_new_writes(&mut self, _: &mut Context<Self>) {
        self.saving.checkpoints.save_new_writes(&mut self.store, &self.view.get());
    }

    fn settle_defragmentation(&mut self) {
        if !self.saving.checkpoints.is_freeing_disk_space() {
            self.defragmentation.settle(self.saving.checkpoints.released_index());
        }
    }

    /// Applies a batch, publishes the new view, and then sends the replies and notifies the other
    /// actors. After an error, nothing of the batch is published or answered.
    fn apply(&mut self, batch: ApplyBatch) -> Result<(), BlockError> {
        let ApplyBatch { index, term, log_bytes, cluster, operations } = batch;
        let applied_before = self.view.get().applied_index();
        let begins_term = term != self.view.get().applied_term();
        debug_assert!(index > applied_before, "entry {index} is applied again");
        let revision_before = self.store.revision();
        let compact_revision_before = self.store.compact_revision();
        // Skip the quota check for entries that are replayed after a restart. Space may have been
        // freed since they were first applied, so they must not raise the NOSPACE alarm again.
        let checks_quota = applied_before >= self.settings.replay_end;
        let BatchEffects { mut replies, deferred_replies, lease_changes, over_quota_bytes, ended } =
            self.apply_operations(operations, term, checks_quota)?;

        self.metrics.applies.flush();
        let writes = self.store.take_writes();
        self.metrics.add_writes(writes);
        let records = self.store.finish_batch();
        let view = Arc::new(self.store.view(index, term, cluster));
        if !lease_changes.is_empty() || changes_data(&self.view.get(), &view) {
            self.saving.checkpoints.add_write();
        }
        self.view.set(Arc::clone(&view));
        // The commit time also includes the time that the batch was held back for a checkpoint.
        let commit_time = ended.elapsed() + self.saving.take_stalled_time();
        self.metrics.commit_seconds.observe(commit_time.as_secs_f64());

        for (reply, applied, ranges) in deferred_replies {
            let deferred = Some(Box::new(DeferredPairs { ranges, view: Arc::clone(&view) }));
            replies.add(reply, Ok(Applied { deferred, ..applied }));
        }
        // Send the lease changes before the replies, so that LeaseManager knows a new lease before
        // its client can use it.
        if !lease_changes.is_empty() {
            self.edges.leases.send_blocking(LeaseMessage::Changed(lease_changes));
        }
        if begins_term {
            self.edges.leases.send_blocking(LeaseMessage::TermApplied(term));
        }
        // The view must be published before the replies are sent, so that even a serializable read
        // sees the client's own writes.
        debug_assert_eq!(self.view.get().applied_index(), index, "a reply precedes its view");
        replies.send();
        if let Some(auditor) = &mut self.auditor {
            auditor.end_batch();
        }

        if let Some(cost_bytes) = over_quota_bytes {
            self.report_quota_exceeded(cost_bytes);
        }
        if self.settings.hash_compactions && view.compact_revision() > compact_revision_before {
            self.request_hash(&view, compact_revision_before);
        }
        let is_small = log_bytes.max(writes.bytes) <= QUIET_BATCH_BYTES_MAX;
        if view.revision() > revision_before {
            let events = EventBatch::new(Arc::clone(&view), records);
            for shard in &self.edges.hub {
                let message = HubMessage::Events(events.clone());
                if is_small { shard.send_quietly(message) } else { shard.send_blocking(message) }
            }
        }
        // This never blocks. RaftNode limits the batches that it has in flight, and its mailbox has
        // room for the completions of all of them.
        self.edges.raft.send_blocking(RaftCompletion::Applied { index });
        // Estimate the work of replaying this batch after a restart. The size in the raft log can
        // be too low: a put with `ignore_value` is a small entry, but writes a whole value.
        let replay_bytes = log_bytes.max(writes.bytes);
        self.saving.checkpoints.applied(replay_bytes, &mut self.store, &view);
        Ok(())
    }

    /// Applies the operations of a batch to the store. Sends and publishes nothing yet.
    fn apply_operations(
        &mut self,
        operations: Vec<Operation>,
        term: Term,
        checks_quota: bool,
    ) -> Result<BatchEffects, BlockError> {
        let mut replies = ReplyBatch::default();
        let mut deferred_replies = Vec::new();
        let mut lease_changes = Vec::new();
        let mut over_quota_bytes = None;
        let mut reply_bytes_left = BATCH_REPLY_BYTES_MAX;
        let mut started = Instant::now();
        for Operation { name, kind, access, mut reply, description } in operations {
            let is_physical =
                matches!(&kind, OperationKind::Compaction(request) if request.physical);
            let (cost_bytes, summary) = cost_and_summary(&kind);
            // The allowance limits the key-value pairs that are copied into the reply, and collects
            // the ranges that do not fit. It is not used if no caller waits for the reply.
            let allowed_bytes = REPLY_BYTES_MAX.min(reply_bytes_left);
            let mut allowance = Allowance::new(allowed_bytes);
            // An operation is applied even if its client has stopped waiting.
            let origin = reply.as_mut().and_then(|reply| reply.origin.take());
            let reply = reply.filter(Reply::is_awaited);
            let reply_allowance = if reply.is_some() { Some(&mut allowance) } else { None };
            if description.is_some() {
                self.store.collect_changed_keys();
            }
            let mut outcome =
                self.apply_operation(kind, &access, reply_allowance, &mut lease_changes)?;
            if let Some((description, auditor)) = description.zip(self.auditor.as_mut()) {
                let revision = self.store.revision();
                let is_replayed = description.index <= self.settings.replay_end;
                let change = Change { name, description, revision, origin, is_replayed };
                auditor.add(change, self.store.take_changed_keys(), &outcome);
            }
            let copied_bytes = allowed_bytes - allowance.left_bytes();
            reply_bytes_left -= copied_bytes;
            let deferred_ranges = allowance.into_deferred();
            // As in etcd, a write above the quota is applied, although its client gets an error.
            if outcome.is_ok()
                && checks_quota
                && !self.settings.quota.admits(self.store.db_sizes(), cost_bytes)
            {
                over_quota_bytes = Some(cost_bytes);
                outcome = Err(Error::NoSpace);
            }

            // Use the end time of this operation as the start time of the next. Reading the clock
            // is as expensive as the rest of the bookkeeping in this loop.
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
                    self.physical_compactions.push(PhysicalCompaction {
                        compact_revision,
                        reply,
                        applied,
                    });
                }
                Ok(applied) if !deferred_ranges.is_empty() => {
                    deferred_replies.push((reply, applied, deferred_ranges));
                }
                result => replies.add(reply, result),
            }
        }
        Ok(BatchEffects {
            replies,
            deferred_replies,
            lease_changes,
            over_quota_bytes,
            ended: started,
        })
    }

    /// Applies one operation to the store. For a compaction, also records the start time for the
    /// metrics.
    fn apply_operation(
        &mut self,
        kind: OperationKind,
        access: &Access,
        allowance: Option<&mut Allowance>,
        lease_changes: &mut Vec<LeaseChange>,
    ) -> Result<Result<Outcome, Error>, BlockError> {
        let outcome = self.store.apply(kind, access, allowance, lease_changes)?;
        if matches!(outcome, Ok(Outcome::Compaction(_))) {
            self.compaction_start_times.push(Instant::now());
        }
        Ok(outcome)
    }

    /// Asks Compactor to raise the NOSPACE alarm, without waiting for the alarm.
    fn report_quota_exceeded(&self, cost_bytes: u64) {
        let (raised, _) = oneshot::channel();
        let message = CompactorMessage::QuotaExceeded { cost_bytes, raised };
        // If the mailbox is full, the next write above the quota notifies Compactor again.
        let _ = self.edges.compactor.try_send(message);
    }

    /// Asks Compactor to compute the hash for the latest compaction in `view`. Members compare
    /// these hashes to detect corruption. `previous` is the compact revision before that
    /// compaction.
    fn request_hash(&self, view: &Arc<View>, previous: i64) {
        let dropped_hashes = &self.metrics.compaction.dropped_hashes;
        let request = HashRequest {
            view: Arc::clone(view),
            previous,
            dropped_hashes: dropped_hashes.clone(),
        };
        if self.edges.compactor.try_send(CompactorMessage::Hash(request)).is_err() {
            // The request is not retried, so this compaction's hash is never compared with the
            // hashes of the other members.
            dropped_hashes.inc();
        }
    }

    /// Sends a message to every shard of the watch hub. This never blocks for long, because the
    /// shards never wait for Mvcc.
    fn send_to_hub(&self, make_message: impl Fn() -> HubMessage) {
        for shard in &self.edges.hub {
            shard.send_blocking(make_message());
        }
    }

    /// Replaces the store's state with the state from a snapshot. Readers keep the old view until
    /// they drop it.
    fn install(&mut self, install: Install) {
        let Install { index, term, state } = install;
        self.metrics.installing.set(1);
        assert_eq!((state.index(), state.term()), (index, term), "raft accepted another state");
        let (store, meta) = state.into_state();
        assert_eq!(meta.cluster_id, self.identity.cluster_id, "a snapshot of another cluster");
        self.store.replace(store);
        let before = self.view.get().applied_index();
        debug_assert!(index >= before, "a snapshot at {index} replaces the state at {before}");
        if let Some(auditor) = &mut self.auditor {
            auditor.skip(before, index);
        }
        // Tests can switch on a deliberate bug here: the new view keeps the old applied index.
        let keeps_old_index = is_injected(InjectedFault::SnapshotWithoutIndex);
        let applied_index = if keeps_old_index { before } else { index };
        let view = Arc::new(self.store.view(applied_index, term, Arc::new(meta.cluster)));
        self.view.set(Arc::clone(&view));
        self.edges.leases.send_blocking(LeaseMessage::Reset(meta.leases));
        self.send_to_hub(|| HubMessage::Replaced(Arc::clone(&view)));
        self.saving.checkpoints.installed(index, &mut self.store, &view);
    }

    /// Handles the report that a checkpoint is durable. The saved values no longer have to stay in
    /// memory, so the store can evict them.
    fn checkpoint_written(&mut self, checkpoint: &CheckpointWritten) {
        // RaftNode will discard its log up to the checkpoint's index, so these entries must be
        // applied.
        debug_assert!(
            checkpoint.applied_index <= self.view.get().applied_index(),
            "a checkpoint claims entries that are not applied"
        );
        self.store.blocks_saved(&checkpoint.saved);
        self.publish_same_state();
        if !self.saving.checkpoints.was_due() && self.store.merge_tiny_blocks() {
            self.wake_compactor();
        }
        self.saving.checkpoints.written(checkpoint);
        // The next checkpoint may be due already. Check now, because an idle member has no further
        // batch that would trigger the check.
        self.saving.checkpoints.request_if_due(&mut self.store, &self.view.get());
        self.settle_defragmentation();
    }

    /// Gives readers and the watch hub a new view with unchanged contents, so that they drop the
    /// old view. Call this after the store has rewritten or saved records: the old view keeps the
    /// old copies of those records in memory.
    fn publish_same_state(&self) {
        self.refresh_view();
        // The watch hub keeps the view of the last batch that it received, to read past events from
        // it. An empty batch makes the hub drop that view.
        let empty = EventBatch::new(self.view.get(), Vec::new());
        self.send_to_hub(|| HubMessage::Events(empty.clone()));
    }

    /// Gives readers a new view with unchanged contents. Unlike [`Self::publish_same_state`], this
    /// does not update the watch hub.
    fn refresh_view(&self) {
        self.view.set(Arc::new(self.store.view_after_scrub(&self.view.get())));
    }

    /// Runs one scrub step, which frees about `records` compacted records. Then answers each
    /// compaction request with the `physical` flag whose records are now all freed.
    fn scrub(&mut self, records: usize, reply: QueryReply<ScrubProgress>) {
        let progress = match self.timed_scrub(records) {
            Ok(progress) => progress,
            // Without a reply, Compactor asks for the next step after its pause.
            Err(damage) => return self.edges.damages.report(damage),
        };
        if progress.done {
            self.publish_same_state();
        } else {
            self.refresh_view();
        }
        self.saving.checkpoints.request_if_due(&mut self.store, &self.view.get());
        self.settle_defragmentation();
        for compaction in std::mem::take(&mut self.physical_compactions) {
            // `marked` is the highest compact revision whose obsolete records are all marked dead.
            let is_freed = progress.done && compaction.compact_revision <= progress.marked;
            if is_freed {
                compaction.reply.send(Ok(compaction.applied));
            } else {
                self.physical_compactions.push(compaction);
            }
        }
        reply.send(progress);
    }

    /// Frees about `records` compacted records, and updates the metrics. If no work is left, also
    /// begins the last stage of a running defragmentation.
    fn timed_scrub(&mut self, records: usize) -> Result<ScrubProgress, Damage> {
        let started = Instant::now();
        // Only steps that mark records as dead change the key index.
        let changes_index = self.store.is_marking();
        let dead_before = self.store.dead_records_total();
        let progress = self.store.scrub(records)?;
        let metrics = &self.metrics.compaction;
        metrics.add_dead_records(self.store.dead_records_total() - dead_before);
        if !self.compaction_start_times.is_empty() {
            metrics.observe_pause(changes_index, started.elapsed());
        }
        if progress.done {
            // Only a checkpoint frees disk space, so request one now. Skip that if the disk has no
            // room for the unsaved values, which the checkpoint must also write.
            if self.defragmentation.end_scrubbing() && self.store.has_room_for_checkpoint() {
                self.saving.checkpoints.free_disk_space();
            }
            for compaction_started in self.compaction_start_times.drain(..) {
                metrics.observe_total(compaction_started.elapsed());
            }
        }
        Ok(progress)
    }
}

/// Whether the keys, their history, or the cluster's data differ between two successive views.
fn changes_data(before: &View, after: &View) -> bool {
    let is_same_cluster = std::ptr::eq(before.cluster(), after.cluster());
    before.revision() != after.revision()
        || before.compact_revision() != after.compact_revision()
        || !(is_same_cluster || before.cluster().has_same_data(after.cluster()))
}

/// Returns the bytes that an operation counts against the space quota, and its summary for the log
/// message about slow operations.
fn cost_and_summary(kind: &OperationKind) -> (u64, Summary) {
    let of_txn = |request: &TxnRequest| (txn_cost_bytes(request), Summary::from(request));
    match kind {
        OperationKind::Put(request) => (put_cost_bytes(request), Summary::from(request)),
        OperationKind::DeleteRange(request) => (0, Summary::from(request)),
        OperationKind::Txn(request) => of_txn(request),
        OperationKind::PackedTxn(packed) => of_txn(&packed.unpack()),
        OperationKind::Compaction(request) => {
            (0, Summary::from(Detail::Compaction { revision: request.revision }))
        }
        OperationKind::LeaseGrant(request) => {
            (LEASE_COST_BYTES, Summary::from(Detail::Lease { id: request.id }))
        }
        OperationKind::LeaseRevoke(request) => (0, Summary::from(Detail::Lease { id: request.id })),
        OperationKind::LeaseCheckpoint(_) | OperationKind::Decided(_) => (0, Summary::default()),
    }
}

impl Actor for Mvcc {
    const NAME: &'static str = "mvcc";

    fn start(&mut self, context: &mut Context<Self>) {
        let Some(interval) = self.settings.checkpoint_policy.save_interval else { return };
        if self.store.merge_tiny_blocks() {
            self.wake_compactor();
        }
        context.run_after(interval / FIRST_SAVE_DIVISOR, move |mvcc, context| {
            mvcc.save_new_writes(context);
            context.run_interval(interval, Self::save_new_writes);
        });
    }

    fn step(&mut self, context: &mut Context<Self>) {
        let Some(message) = self.saving.next_message(&self.inbox, context) else { return };
        let started = Instant::now();
        self.saving.set_unsaved_bytes_max(self.edges.budgets.get().unsaved_bytes);
        self.handle(message, context);
        self.inbox.stats().record_busy_time(started);
        self.saving.plan_pause(&self.store, context.now());
    }
}
