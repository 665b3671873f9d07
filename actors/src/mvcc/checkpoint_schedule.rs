//! Decides when Mvcc asks Checkpointer to write a checkpoint, which saves the store to disk. Tells
//! RaftNode when the checkpoint is durable.
//!
//! One checkpoint is written at a time. A snapshot from the leader also becomes durable through a
//! checkpoint. Readers see the snapshot as soon as it is installed, but RaftNode is told only after
//! that checkpoint is written.

use std::sync::Arc;
use std::time::Duration;

use castd_storage::checkpoint::{CheckpointJob, CheckpointWritten, Reclaim};
use castd_storage::mvcc::{Origin, Store, StoreMeta, View};
use castd_storage::wal::Identity;
use castd_storage::{InjectedFault, LogIndex, is_injected};
use prometheus::IntGauge;

use crate::framework::{Mailbox, SendError, ThreadMailbox};
use crate::messages::checkpointer::CheckpointMessage;
use crate::messages::raft_node::RaftCompletion;

/// A checkpoint is also due when the entries since the last checkpoint took this long to apply,
/// because replaying them after a restart would take as long.
const REPLAY_TIME_MAX: Duration = Duration::from_secs(2);

/// A checkpoint is due when the entries applied since the last checkpoint reach one of the first two
/// limits.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointPolicy {
    /// Maximum total size of the entries, in bytes.
    pub log_bytes: u64,
    /// Maximum number of entries.
    pub entries: u64,
    /// At this interval and at a clean stop, a checkpoint saves any new writes, although it is not
    /// due. Otherwise a small store would exist only in its log. `None` turns both off.
    pub save_interval: Option<Duration>,
}

#[derive(Debug, Default)]
enum State {
    /// No checkpoint is being written.
    #[default]
    Idle,
    /// An ordinary checkpoint is being written.
    Writing,
    /// An ordinary checkpoint is being written. The field is the checkpoint of a newly installed
    /// snapshot, which is written next.
    WritingBeforeSnapshot(Box<CheckpointJob>),
    /// The checkpoint of an installed snapshot is being written.
    WritingSnapshot,
}

#[derive(Debug)]
pub(super) struct CheckpointSchedule {
    identity: Identity,
    pub(super) policy: CheckpointPolicy,
    checkpointer: ThreadMailbox<CheckpointMessage>,
    raft: Mailbox<RaftCompletion>,
    /// A metric that is 1 from the installation of a snapshot until the snapshot's checkpoint is
    /// durable.
    installing: IntGauge,
    state: State,
    /// Bytes of raft log applied since the last checkpoint was requested.
    log_bytes: u64,
    /// Time spent applying entries since the last checkpoint was requested.
    apply_time: Duration,
    /// Raft index of the last checkpoint that was requested.
    last_index: LogIndex,
    /// Raft index of the last snapshot that was installed.
    installed_index: Option<LogIndex>,
    /// How aggressively the next checkpoint rewrites old files to free disk space. If this is
    /// [`Reclaim::Stepwise`], the next checkpoint is due at once.
    reclaim: Reclaim,
    /// The value of `reclaim` in the last checkpoint that was requested.
    last_reclaim: Reclaim,
    /// Whether the last checkpoint was abandoned. While this is set, a large amount of unsaved values
    /// does not trigger another checkpoint.
    is_abandoned: bool,
    /// Whether keys, leases or the cluster's data have changed since the last checkpoint was
    /// requested, or that checkpoint was abandoned.
    has_new_writes: bool,
    /// Whether the interval has passed, and the new writes wait only for the running checkpoint.
    must_save: bool,
    /// Whether the last requested checkpoint was due.
    was_due: bool,
    /// Raft index of the last checkpoint that RaftNode was told to release its log for.
    released_index: LogIndex,
}

impl CheckpointSchedule {
    /// A schedule for a store that was loaded from the checkpoint at `last_index`.
    pub(super) fn new(
        identity: Identity,
        policy: CheckpointPolicy,
        checkpointer: ThreadMailbox<CheckpointMessage>,
        raft: Mailbox<RaftCompletion>,
        installing: IntGauge,
        last_index: LogIndex,
    ) -> Self {
        Self {
            identity,
            policy,
            checkpointer,
            raft,
            installing,
            state: State::Idle,
            log_bytes: 0,
            apply_time: Duration::ZERO,
            last_index,
            installed_index: None,
            reclaim: Reclaim::Paced,
            last_reclaim: Reclaim::Paced,
            is_abandoned: false,
            has_new_writes: false,
            must_save: false,
            was_due: false,
            released_index: last_index,
        }
    }

    /// Records that a batch of `log_bytes` bytes was applied, and requests a checkpoint if one is
    /// due. `view` is the state after the batch.
    pub(super) fn applied(&mut self, log_bytes: u64, store: &mut Store, view: &View) {
        self.log_bytes += log_bytes;
        self.request_if_due(store, view);
    }

    /// Notes that a batch has changed data. Entries that change nothing are not worth a checkpoint,
    /// such as those of elections, logins and health checks.
    pub(super) fn add_write(&mut self) {
        self.has_new_writes = true;
    }

    /// Requests a checkpoint of the new writes, if there are any.
    pub(super) fn save_new_writes(&mut self, store: &mut Store, view: &View) {
        self.must_save = self.has_new_writes;
        self.request_if_due(store, view);
    }

    /// Counts the time that a batch took to apply.
    pub(super) fn add_apply_time(&mut self, took: Duration) {
        self.apply_time += took;
    }

    /// Requests a checkpoint if one is due and none is being written.
    pub(super) fn request_if_due(&mut self, store: &mut Store, view: &View) {
        // A checkpoint is also needed when unsaved data takes too much memory. That can happen
        // without new log entries, because blocks that are rewritten after a compaction also stay
        // in memory until they are saved.
        let must_free_memory = store.unsaved_bytes() >= self.policy.log_bytes && !self.is_abandoned;
        let is_due = self.is_due(view) || must_free_memory;
        if (is_due || self.must_save) && matches!(self.state, State::Idle) {
            self.was_due = is_due;
            let job = self.prepare_job(store, view, self.origin(view));
            self.request(job);
        }
    }

    /// Whether a checkpoint was requested, and Checkpointer has not reported its end yet.
    pub(super) fn is_writing(&self) -> bool {
        !matches!(self.state, State::Idle)
    }

    /// Whether a snapshot or a defragmentation waits for the running checkpoint.
    pub(super) fn is_awaited(&self) -> bool {
        matches!(self.state, State::WritingBeforeSnapshot(_)) || self.is_freeing_disk_space()
    }

    /// Starts a series of checkpoints that free disk space. The series continues until all files
    /// that contain unused space are rewritten.
    pub(super) fn free_disk_space(&mut self) {
        self.reclaim = Reclaim::Stepwise;
    }

    /// Whether a checkpoint that frees disk space is pending or being written.
    pub(super) fn is_freeing_disk_space(&self) -> bool {
        self.reclaim == Reclaim::Stepwise
            || (self.is_writing() && self.last_reclaim == Reclaim::Stepwise)
    }

    /// Whether the last requested checkpoint was due, and not only meant to save a few writes.
    pub(super) fn was_due(&self) -> bool {
        self.was_due
    }

    pub(super) fn released_index(&self) -> LogIndex {
        self.released_index
    }

    /// Requests a last checkpoint if one is due, or if the stop is clean and there are new writes.
    /// It follows an ordinary checkpoint that is being written. Returns whether a checkpoint that
    /// was due is unfinished.
    pub(super) fn stop(&mut self, store: &mut Store, view: &View, is_clean: bool) -> bool {
        store.pacer().end();
        let is_due = self.is_due(view);
        let is_unfinished = is_due || (self.is_writing() && self.was_due);
        let saves_writes = is_clean && self.has_new_writes && self.policy.save_interval.is_some();
        if (is_due || saves_writes) && matches!(self.state, State::Idle | State::Writing) {
            let job = self.prepare_job(store, view, self.origin(view));
            self.request(CheckpointJob { reclaim: Reclaim::Brief, is_urgent: true, ..job });
        }
        is_unfinished
    }

    /// Whether a checkpoint is needed, to shorten the replay after a restart or to free disk space.
    fn is_due(&self, view: &View) -> bool {
        let is_replay_slow = self.apply_time >= REPLAY_TIME_MAX;
        let must_free_disk_space = self.reclaim == Reclaim::Stepwise;
        self.is_log_long(view) || is_replay_slow || must_free_disk_space
    }

    /// Whether the log applied since the last checkpoint has reached a limit of the policy.
    fn is_log_long(&self, view: &View) -> bool {
        let entries = view.applied_index().entries_since(self.last_index);
        self.log_bytes >= self.policy.log_bytes || entries >= self.policy.entries
    }

    /// If nothing was applied since a snapshot was installed, the WAL on disk may still end before
    /// the snapshot's index. Recovery accepts such a short WAL only after `Origin::Installed`.
    fn origin(&self, view: &View) -> Origin {
        let is_snapshot = self.installed_index == Some(view.applied_index());
        if is_snapshot { Origin::Installed } else { Origin::Log }
    }

    /// Sends `job` to Checkpointer. If Checkpointer's mailbox is full, the checkpoint remains due,
    /// and is requested again later.
    fn request(&mut self, job: CheckpointJob) {
        let index = job.view.applied_index();
        if self.checkpointer.try_send(CheckpointMessage::Write(job)).is_ok() {
            self.state = State::Writing;
            self.reset_counters(index);
        }
    }

    /// Resets the counters that trigger checkpoints. Called when a checkpoint at `index` is
    /// requested.
    fn reset_counters(&mut self, index: LogIndex) {
        self.log_bytes = 0;
        self.apply_time = Duration::ZERO;
        self.has_new_writes = false;
        self.must_save = false;
        self.last_index = index;
        self.last_reclaim = self.reclaim;
        self.reclaim = Reclaim::Paced;
    }

    /// Prepares the store for a checkpoint of `view`, and builds the request for Checkpointer.
    fn prepare_job(&self, store: &mut Store, view: &View, origin: Origin) -> CheckpointJob {
        // A checkpoint saves only sealed blocks of records, so seal the newest blocks first.
        store.seal_blocks();
        // A deliberate bug that tests can switch on: the checkpoint claims one entry too many.
        let is_index_ahead = origin == Origin::Log && is_injected(InjectedFault::CheckpointAhead);
        CheckpointJob {
            applied_index: view.applied_index() + u64::from(is_index_ahead),
            applied_term: view.applied_term(),
            meta: self.meta(store, view, origin).to_bytes(),
            reclaim: self.reclaim,
            is_urgent: origin == Origin::Installed,
            is_optional: origin == Origin::Log && !self.is_log_long(view),
            // The job needs a view that was taken after the blocks were sealed.
            view: Arc::new(store.view_after_scrub(view)),
        }
    }

    /// Collects the state that a checkpoint or snapshot stores in addition to the key-value
    /// records: ids, revisions, leases and the cluster's state.
    pub(super) fn meta(&self, store: &Store, view: &View, origin: Origin) -> StoreMeta {
        StoreMeta {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            leases: store.lease_meta(),
            cluster: view.cluster().clone(),
            origin,
        }
    }

    /// Handles Checkpointer's report that a checkpoint is durable, or was abandoned.
    pub(super) fn written(&mut self, checkpoint: &CheckpointWritten) {
        // If this checkpoint has rewritten old files to free disk space, more such files may be
        // left. So continue with another checkpoint.
        if self.last_reclaim == Reclaim::Stepwise && checkpoint.saved.has_moved_blocks() {
            self.free_disk_space();
        }
        self.is_abandoned = checkpoint.is_abandoned;
        self.has_new_writes |= checkpoint.is_abandoned;
        let index = checkpoint.applied_index;
        match std::mem::take(&mut self.state) {
            State::Idle | State::Writing => {
                self.released_index = index;
                self.raft.send_blocking(RaftCompletion::CheckpointWritten { index });
            }
            State::WritingBeforeSnapshot(job) => {
                self.raft.send_blocking(RaftCompletion::CheckpointWritten { index });
                self.request_for_snapshot(*job);
            }
            State::WritingSnapshot => {
                self.installing.set(0);
                self.raft.send_blocking(RaftCompletion::Installed { index });
            }
        }
    }

    /// Requests a checkpoint of the snapshot that was just installed at `index`. If another
    /// checkpoint is being written, the new checkpoint waits for it.
    pub(super) fn installed(&mut self, index: LogIndex, store: &mut Store, view: &View) {
        self.reset_counters(index);
        self.installed_index = Some(index);
        self.was_due = true;
        let job = self.prepare_job(store, view, Origin::Installed);
        match self.state {
            State::Idle => self.request_for_snapshot(job),
            _ => self.state = State::WritingBeforeSnapshot(Box::new(job)),
        }
    }

    /// Asks Checkpointer to write the checkpoint of an installed snapshot. If Checkpointer's
    /// mailbox is full, the job is kept, and is sent again when the running checkpoint has been
    /// written.
    fn request_for_snapshot(&mut self, job: CheckpointJob) {
        match self.checkpointer.try_send(CheckpointMessage::Write(job)) {
            Ok(()) => self.state = State::WritingSnapshot,
            Err(SendError::Full(CheckpointMessage::Write(job))) => {
                self.state = State::WritingBeforeSnapshot(Box::new(job))
            }
            // The member is shutting down.
            Err(_) => {}
        }
    }
}
