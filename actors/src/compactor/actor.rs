//! The Compactor actor. It compacts according to the [`Schedule`], frees compacted revisions in
//! small steps (*scrubbing*), hashes compactions, and raises the NOSPACE alarm.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest};
use castd_storage::auth::Caller;
use castd_storage::block_file::MayWait;
use castd_storage::cluster::Alarm;
use castd_storage::mvcc::{HashKv, View};
use castd_storage::quota::Quota;
use castd_storage::{Error, MemberId};
use tokio::sync::{Semaphore, oneshot};

use super::core::{AutoCompaction, Schedule};
use crate::framework::{Actor, Context, Inbox, Published, Publisher, ThreadMailbox, Throttle};
use crate::messages::compactor::{CompactorMessage, HashRequest};
use crate::messages::mvcc::MvccMessage;
use crate::messages::proposer::Proposer;
use crate::messages::raft_node::RaftStatus;
use crate::messages::reply::QueryReply;
use crate::messages::storage_monitor::DamageReporter;

/// Number of compactions whose hashes are kept, as in etcd.
const HASHES_MAX: usize = 10;

/// Maximum number of compactions that wait to be hashed.
const HASHES_WAITING_MAX: usize = 4;

/// Memory limit for the compactions that wait to be hashed, which can take long on a busy machine.
/// Each waiting compaction holds a [`View`] of the store. The limit counts the values in these
/// views that are not on disk yet.
const HASHES_WAITING_BYTES_MAX: u64 = 32 << 20;

/// How long automatic defragmentation is suspended after the disk ran out of space.
const NO_ROOM_PAUSE_MS: u64 = 60_000;

const QUOTA_WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// How often Compactor checks whether an automatic compaction or defragmentation is due.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pace of scrubbing, which frees compacted revisions in small steps.
#[derive(Clone, Copy, Debug)]
pub struct ScrubPace {
    /// Number of records that one step processes.
    pub records: usize,
    /// The pause between steps.
    pub pause: Duration,
}

/// Compactor's settings.
#[derive(Clone, Copy, Debug)]
pub struct CompactorSettings {
    /// When to compact automatically.
    pub auto_compaction: AutoCompaction,
    /// How fast the records of compacted revisions are freed.
    pub pace: ScrubPace,
    /// The member's space quota.
    pub quota: Quota,
    /// The member's id, for its alarms.
    pub member_id: MemberId,
    /// Whether this member acts as a read replica, which serves clients although it is a learner.
    /// Has no effect while the member is a voter.
    pub serves_as_learner: bool,
}

impl CompactorSettings {
    /// Settings without automatic compaction.
    pub fn new(member_id: MemberId, quota: Quota, serves_as_learner: bool) -> Self {
        let pace = ScrubPace { records: 1000, pause: Duration::from_millis(1) };
        Self { auto_compaction: AutoCompaction::Off, pace, quota, member_id, serves_as_learner }
    }
}

/// Compactor's connections to other actors.
#[derive(Debug)]
pub struct CompactorEdges {
    /// Proposes compactions and alarms.
    pub proposer: Proposer,
    /// Mvcc's mailbox, for requests to free compacted revisions and to defragment.
    pub mvcc: ThreadMailbox<MvccMessage>,
    /// The newest read-only state of the store.
    pub view: Published<View>,
    /// Raft's status, which tells whether this member is the leader.
    pub raft: Published<RaftStatus>,
    /// The hashes of the last compactions, oldest first.
    pub hashes: Publisher<Vec<HashKv>>,
    /// Receives the damage that a hash has found.
    pub damages: DamageReporter,
}

/// The actor that compacts automatically, and frees and hashes compacted history.
pub struct Compactor {
    schedule: Schedule,
    settings: CompactorSettings,
    edges: CompactorEdges,
    /// The NOSPACE alarm is being raised.
    is_raising_alarm: bool,
    quota_warnings: Throttle,
    /// Whether Compactor is waiting for Mvcc to free a batch of compacted records (a *scrub step*),
    /// or is pausing after such a step.
    is_scrubbing: bool,
    /// Whether a message arrived while `is_scrubbing` was set. The message may stem from a new
    /// compaction, so there may be more records to free.
    must_scrub_again: bool,
    /// When Compactor began to free the compacted records; `None` once all are freed.
    scrub_started_ms: Option<u64>,
    /// The earliest time of the next automatic defragmentation.
    next_defragmentation_ms: u64,
    /// A semaphore with one permit, so that at most one `Defragment` request is in Mvcc's mailbox.
    /// Otherwise these requests would fill the mailbox of a stalled Mvcc, which must always have
    /// room for ApplyLoop's batches.
    defragment_permit: Arc<Semaphore>,
    /// The revision of the last compaction whose records are completely freed.
    scrubbed_revision: i64,
    /// The compactions that wait to be hashed, oldest first.
    to_hash: VecDeque<HashRequest>,
    is_hashing: bool,
    messages: Inbox<CompactorMessage>,
}

impl Compactor {
    /// Creates the actor with its inbox.
    pub fn new(
        settings: CompactorSettings,
        now_ms: u64,
        edges: CompactorEdges,
        messages: Inbox<CompactorMessage>,
    ) -> Self {
        let scrubbed_revision = edges.view.get().compact_revision();
        Self {
            schedule: Schedule::new(settings.auto_compaction, now_ms),
            settings,
            edges,
            is_raising_alarm: false,
            quota_warnings: Throttle::new(QUOTA_WARNING_INTERVAL),
            is_scrubbing: false,
            must_scrub_again: false,
            scrub_started_ms: None,
            next_defragmentation_ms: 0,
            defragment_permit: Arc::new(Semaphore::new(1)),
            scrubbed_revision,
            to_hash: VecDeque::new(),
            is_hashing: false,
            messages,
        }
    }

    /// Queues a compaction for hashing. Each waiting compaction keeps its history in memory, so the
    /// request is dropped if the queue is full. This member then has no hash of that compaction to
    /// compare with the other members.
    fn hash(&mut self, request: HashRequest, context: &mut Context<Self>) {
        let kept_bytes: u64 = self.to_hash.iter().map(|queued| queued.view.unsaved_bytes()).sum();
        let has_room =
            self.to_hash.len() < HASHES_WAITING_MAX && kept_bytes < HASHES_WAITING_BYTES_MAX;
        if has_room {
            self.to_hash.push_back(request);
        } else {
            request.dropped_hashes.inc();
        }
        if !self.is_hashing {
            self.hash_next(context);
        }
    }

    /// Hashes the oldest waiting compaction on a new thread, and publishes the hash.
    fn hash_next(&mut self, context: &mut Context<Self>) {
        let Some(request) = self.to_hash.pop_front() else { return };
        let HashRequest { view, previous, dropped_hashes } = request;
        let (hash_sender, hash_receiver) = oneshot::channel();
        #[expect(clippy::disallowed_methods, reason = "the thread has no other task")]
        let spawned = std::thread::Builder::new().name("hash".to_owned()).spawn(move || {
            let hash = view.hash_compaction(previous, MayWait::on_this_thread());
            // The send fails if the member is stopping, and then the hash is not needed.
            let _ = hash_sender.send(hash);
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread to hash a compaction");
            dropped_hashes.inc();
            return;
        }
        self.is_hashing = true;
        context.run_when_ready(hash_receiver, move |compactor, context, received| {
            compactor.is_hashing = false;
            compactor.hash_next(context);
            let hash = match received {
                Ok(Ok(hash)) => hash,
                Ok(Err(damage)) => return compactor.edges.damages.report(damage),
                // The thread has panicked.
                Err(_) => return dropped_hashes.inc(),
            };
            tracing::info!(
                { hash = hash.hash, revision = hash.hash_revision,
                  "compact-revision" = hash.compact_revision },
                "storing new hash"
            );
            let mut hashes = compactor.edges.hashes.get().to_vec();
            hashes.push(hash);
            let excess_count = hashes.len().saturating_sub(HASHES_MAX);
            hashes.drain(..excess_count);
            compactor.edges.hashes.set(hashes.into());
        });
    }

    /// Raises the NOSPACE alarm for a write that needs `cost_bytes` of the quota. Does nothing if
    /// the alarm is already being raised, because many writes may exceed the quota before the alarm
    /// is active. Drops `raised` when done, which wakes the waiting caller.
    fn raise_alarm(
        &mut self,
        cost_bytes: u64,
        raised: oneshot::Sender<()>,
        context: &mut Context<Self>,
    ) {
        let CompactorSettings { quota, member_id, serves_as_learner, .. } = self.settings;
        let is_read_replica = serves_as_learner
            && self.edges.view.get().cluster().voters().all(|voter| voter.id != member_id);
        // A read replica raises no alarm, because that would stop the writes of the whole cluster.
        if is_read_replica {
            if self.quota_warnings.pass(context.now()) {
                tracing::warn!(
                    { "quota-size-bytes" = quota.signed_bytes() },
                    "this replica exceeds its quota, and refuses puts: compact and defragment, or raise --quota-backend-bytes"
                );
            }
            return;
        }
        if self.is_raising_alarm {
            return;
        }
        self.is_raising_alarm = true;
        let proposer = self.edges.proposer.clone();
        let newest_view = self.edges.view.clone();
        let raise = async move {
            // Catch up with the leader first. Entries that this member has not applied yet may have
            // raised the alarm already, or freed space.
            proposer.read_index().await?;
            let no_space = AlarmType::Nospace as i32;
            let view = newest_view.get();
            let is_active = view.cluster().alarms.contains(&Alarm { kind: no_space, member_id });
            if is_active || quota.admits(view.db_sizes(), cost_bytes) {
                return Ok(());
            }
            drop(view);
            tracing::warn!(
                { "quota-size-bytes" = quota.signed_bytes() },
                "message exceeded backend quota; raising alarm"
            );
            let request = AlarmRequest {
                action: AlarmAction::Activate as i32,
                member_id: member_id.get(),
                alarm: no_space,
            };
            proposer.propose(&Caller::internal(), Op::Alarm(request)).await.map(drop)
        };
        context.run_when_ready(raise, move |compactor, _, outcome: Result<(), Error>| {
            compactor.is_raising_alarm = false;
            drop(raised);
            if let Err(error) = outcome {
                tracing::warn!(%error, "failed to raise the NOSPACE alarm");
            }
        });
    }

    /// On the leader, proposes an automatic compaction if one is due.
    fn compact_if_due(&mut self, context: &mut Context<Self>) {
        let now_ms = context.now_ms();
        let view = self.edges.view.get();
        let is_leader = self.edges.raft.get().is_leader;
        let due = self.schedule.due_revision(now_ms, view.revision(), is_leader);
        let Some(revision) = due else { return };
        // The previous leader may have made this compaction already.
        if revision <= view.compact_revision() {
            return;
        }
        let proposer = self.edges.proposer.clone();
        let compact = async move {
            tracing::info!(revision, "starting auto compaction");
            let request = CompactionRequest { revision, physical: false };
            match proposer.propose(&Caller::internal(), Op::Compaction(request)).await {
                Ok(_) => tracing::info!(revision, "completed auto compaction"),
                Err(error) => tracing::warn!(revision, %error, "failed auto compaction"),
            }
        };
        context.run_when_ready(compact, |_, _, ()| {});
    }

    /// Asks Mvcc to defragment if enough of the database's space is unused. Mvcc responds with
    /// [`CompactorMessage::Compacted`], so that [`Self::scrub`] does the rewriting in small steps.
    fn defragment_if_due(&mut self, context: &mut Context<Self>) {
        let sizes = self.edges.view.get().db_sizes();
        let is_paused = context.now_ms() < self.next_defragmentation_ms;
        if self.is_scrubbing || is_paused || !self.settings.quota.wants_defragmentation(sizes) {
            return;
        }
        // The permit is unavailable while Mvcc has not handled the previous request.
        let Ok(permit) = Arc::clone(&self.defragment_permit).try_acquire_owned() else { return };
        let (reply, _) = QueryReply::new(Some(permit));
        // If the mailbox is full, the next check tries again.
        if self.edges.mvcc.try_send(MvccMessage::Defragment { begun: reply }).is_ok() {
            tracing::info!(
                { "current-db-size-bytes" = sizes.total_bytes,
                  "current-db-size-in-use-bytes" = sizes.in_use_bytes },
                "starting automatic defragmentation"
            );
        }
    }

    /// Asks Mvcc to free the next batch of compacted records (a *scrub step*). Further steps
    /// follow, with pauses between them, until no work is left. If a step is pending already, only
    /// notes that another step must follow.
    fn scrub(&mut self, context: &mut Context<Self>) {
        if self.is_scrubbing {
            self.must_scrub_again = true;
            return;
        }
        let (reply, answer) = QueryReply::new(None);
        let message = MvccMessage::Scrub { records: self.settings.pace.records, progress: reply };
        self.is_scrubbing = true;
        self.scrub_started_ms.get_or_insert(context.now_ms());
        // Do not wait for room in Mvcc's mailbox, because writes have priority. If the mailbox is
        // full, the step is tried again after the pause.
        let is_sent = self.edges.mvcc.try_send(message).is_ok();
        let step = async move { if is_sent { answer.await.ok() } else { None } };
        context.run_when_ready(step, |compactor, context, progress| match progress {
            Some(progress) if progress.done => {
                compactor.log_finished_scrub(progress.marked, context.now_ms());
                if progress.has_lacked_room {
                    compactor.pause_defragmentation(context.now_ms());
                }
                compactor.finish_scrubbing(context);
            }
            // Work is left, or Mvcc has not run the step.
            _ => {
                let pause = compactor.settings.pace.pause;
                context.run_after(pause, |compactor, context| {
                    compactor.is_scrubbing = false;
                    compactor.scrub(context);
                });
            }
        });
    }

    /// Suspends automatic defragmentation for [`NO_ROOM_PAUSE_MS`] and logs a warning, unless it is
    /// suspended already.
    fn pause_defragmentation(&mut self, now_ms: u64) {
        if now_ms >= self.next_defragmentation_ms {
            self.next_defragmentation_ms = now_ms + NO_ROOM_PAUSE_MS;
            tracing::warn!(
                "the disk had no room to free compacted revisions: make room, and defragment"
            );
        }
    }

    /// Logs that the compaction to `revision` has finished, unless that was logged already. The
    /// message has etcd's wording, because scripts wait for it.
    fn log_finished_scrub(&mut self, revision: i64, now_ms: u64) {
        let Some(started_ms) = self.scrub_started_ms.take() else { return };
        let previous = std::mem::replace(&mut self.scrubbed_revision, revision);
        if previous < revision {
            let took = Duration::from_millis(now_ms.saturating_sub(started_ms));
            let view = self.edges.view.get();
            tracing::info!(
                { "compact-revision" = revision, ?took, "current-db-size-bytes" = view.db_size(),
                  "current-db-size-in-use-bytes" = view.db_size_in_use() },
                "finished scheduled compaction"
            );
        }
    }

    /// Called when Mvcc has freed all compacted records. Starts again if a message has arrived
    /// meanwhile, because another compaction may have left more records to free.
    fn finish_scrubbing(&mut self, context: &mut Context<Self>) {
        self.is_scrubbing = false;
        if self.must_scrub_again {
            self.must_scrub_again = false;
            self.scrub(context);
        }
    }
}

impl Actor for Compactor {
    const NAME: &'static str = "compactor";

    fn start(&mut self, context: &mut Context<Self>) {
        if self.schedule.is_enabled() {
            context.run_interval(CHECK_INTERVAL, Self::compact_if_due);
        }
        if self.settings.quota.unused_bytes_max.is_some() {
            context.run_interval(CHECK_INTERVAL, Self::defragment_if_due);
        }
        // The member may have stopped before it had freed all compacted records, so resume that
        // work.
        self.scrub(context);
    }

    fn step(&mut self, context: &mut Context<Self>) {
        let Some(batch) = context.take_batch(&mut self.messages) else { return };
        // Look for compacted records to free after a message of any kind, because a `Compacted`
        // message may have been dropped while the mailbox was full.
        self.scrub(context);
        for message in batch {
            match message {
                // The call of `scrub` above has handled this message.
                CompactorMessage::Compacted => {}
                CompactorMessage::Hash(request) => self.hash(request, context),
                CompactorMessage::QuotaExceeded { cost_bytes, raised } => {
                    self.raise_alarm(cost_bytes, raised, context);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use std::task::Waker;

    use prometheus::IntCounter;

    use super::*;
    use crate::compactor::AutoCompaction;
    use crate::framework::{Clock, Driver, Mailbox, MailboxRegistry, Pool, Runtime, ThreadInbox};
    use castd_storage::mvcc::{ScrubProgress, Store};
    use castd_storage::{LogIndex, Term};

    /// A Compactor with a clock that the test sets. No Mvcc runs, so the messages to Mvcc stay in
    /// its mailbox.
    struct World {
        driver: Driver<Compactor>,
        mailbox: Mailbox<CompactorMessage>,
        mvcc: ThreadInbox<MvccMessage>,
        view: Published<View>,
        clock_ms: Arc<AtomicU64>,
    }

    impl World {
        fn new(quota: Quota) -> Self {
            let mailboxes = MailboxRegistry::default();
            let (mailbox, inbox) = mailboxes.mailbox("compactor", 16);
            let (raft, _) = mailboxes.mailbox("raft", 1);
            let (mvcc, mvcc_inbox) = mailboxes.thread_mailbox("mvcc", 16);
            let member_id = MemberId::new(1);
            let view = Store::default().view(LogIndex::new(1), Term::new(1), Arc::default());
            let view = Published::new(view);
            let edges = CompactorEdges {
                proposer: Proposer::new(raft, Pool::new(0), member_id, 1),
                mvcc,
                view: view.clone(),
                raft: Published::new(RaftStatus::default()),
                hashes: Publisher::new(Vec::new()),
                damages: DamageReporter::unconnected(),
            };
            let pace = ScrubPace { records: 1, pause: Duration::ZERO };
            let settings = CompactorSettings {
                auto_compaction: AutoCompaction::Off,
                pace,
                quota,
                member_id,
                serves_as_learner: false,
            };
            let compactor = Compactor::new(settings, 0, edges, inbox);
            let clock_ms = Arc::default();
            let clock = Clock::manual(Arc::clone(&clock_ms));
            let driver = Driver::new(compactor, &Runtime { clock, ..Runtime::default() });
            Self { driver, mailbox, mvcc: mvcc_inbox, view, clock_ms }
        }

        fn run_for_seconds(&mut self, seconds: u64) {
            for _ in 0..seconds {
                self.clock_ms.fetch_add(1000, Relaxed);
                self.driver.turn(Waker::noop());
            }
        }
    }

    #[test]
    fn hashes_are_counted_as_dropped_when_queue_is_full() {
        let mut world = World::new(Quota::default());
        // Counts the dropped requests. The first request is hashed at once, the following requests
        // fill the queue, and the last two requests are dropped.
        let dropped = IntCounter::new("dropped", "Dropped hashes.").unwrap();
        for _ in 0..1 + HASHES_WAITING_MAX + 2 {
            let view = world.view.get();
            let request = HashRequest { view, previous: 0, dropped_hashes: dropped.clone() };
            world.mailbox.try_send(CompactorMessage::Hash(request)).unwrap();
        }
        world.driver.turn(Waker::noop());
        assert_eq!(dropped.get(), 2);
    }

    #[test]
    fn stalled_mvcc_gets_only_one_defragmentation_request() {
        let mut world = World::new(Quota { unused_bytes_max: Some(0), ..Quota::default() });
        let Some(MvccMessage::Scrub { progress, .. }) = world.mvcc.try_take_into_batch() else {
            panic!("Compactor scrubs at its start");
        };
        progress.send(ScrubProgress { done: true, marked: 0, has_lacked_room: false });

        world.run_for_seconds(10);
        assert_eq!(world.mvcc.stats().depth(), 1);

        let request = world.mvcc.try_take_into_batch();
        assert!(matches!(request, Some(MvccMessage::Defragment { .. })));
        drop(request);
        world.run_for_seconds(1);
        assert_eq!(world.mvcc.stats().depth(), 1, "a handled request makes room for the next");
    }
}
