//! The checkpointer actor. It runs on its own OS thread, and writes one checkpoint at a time.

use std::time::{Duration, Instant};

use castd_storage::checkpoint::{CheckpointJob, CheckpointStore};
use castd_storage::pinned::DirFault;

use super::metrics::CheckpointMetrics;
use crate::framework::{Actor, Context, ThreadInbox, ThreadMailbox};
use crate::messages::checkpointer::CheckpointMessage;
use crate::messages::exit::ExitSender;
use crate::messages::mvcc::MvccMessage;

/// How often an idle checkpointer closes the deleted files that have no readers left. The disk
/// space of a deleted file is freed only when the file is closed.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);

/// `rm -r` can make a checkpoint fail before the directory counts as lost. So the checkpoint is
/// repeated this often, before its error ends the member.
const RETRIES_MAX: u32 = 8;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The mailboxes that Checkpointer sends to.
#[derive(Debug)]
pub struct CheckpointEdges {
    /// Is told of each checkpoint that is durable, or was abandoned.
    pub mvcc: ThreadMailbox<MvccMessage>,
    /// Receives the error that has stopped Checkpointer.
    pub exit: ExitSender,
}

/// The actor that writes checkpoints. It stops after the message `Stop`, or after the first
/// checkpoint that fails.
pub struct Checkpointer {
    store: Box<dyn CheckpointStore>,
    edges: CheckpointEdges,
    metrics: CheckpointMetrics,
    inbox: ThreadInbox<CheckpointMessage>,
    /// The job that is tried again shortly. A newer job replaces it, and a stop drops it.
    waiting: Option<Attempt>,
}

struct Attempt {
    job: CheckpointJob,
    /// Number of earlier attempts that have ended in an error.
    failures: u32,
}

impl Checkpointer {
    /// Creates the actor with its inbox.
    pub fn new(
        store: Box<dyn CheckpointStore>,
        edges: CheckpointEdges,
        inbox: ThreadInbox<CheckpointMessage>,
        metrics: CheckpointMetrics,
    ) -> Self {
        Self { store, edges, metrics, inbox, waiting: None }
    }

    fn write(&mut self, attempt: Attempt, context: &mut Context<Self>) {
        let Attempt { job, failures } = attempt;
        let started = Instant::now();
        let result = self.store.write(&job);
        self.inbox.stats().record_busy_time(started);
        let applied_index = job.applied_index.get();
        match result {
            Ok(checkpoint) if !checkpoint.is_abandoned => {
                self.metrics.observe(&checkpoint);
                tracing::info!(
                    applied_index,
                    took = ?checkpoint.took,
                    bytes_written = checkpoint.bytes_written,
                    files = checkpoint.files,
                    "wrote a checkpoint"
                );
                self.edges.mvcc.send_blocking(MvccMessage::CheckpointWritten(checkpoint));
            }
            Ok(_) if self.must_wait_for_directory(&job) => {
                self.repeat(Attempt { job, failures }, context);
            }
            Ok(previous) => {
                self.metrics.add_failure();
                tracing::warn!(applied_index, "abandoned a checkpoint; its writes stay in the log");
                self.edges.mvcc.send_blocking(MvccMessage::CheckpointWritten(previous));
            }
            Err(error) if error.may_be_loss() && failures < RETRIES_MAX => {
                tracing::warn!(%error, applied_index, "failed to write checkpoint; trying again");
                self.repeat(Attempt { job, failures: failures + 1 }, context);
            }
            Err(error) => {
                self.metrics.add_failure();
                tracing::error!(%error, applied_index, "failed to write checkpoint");
                // Stop instead of retrying. After a failed fsync the kernel may have dropped the
                // data, and a second fsync could still report success.
                context.stop();
                self.edges.exit.fail(Self::NAME, error);
            }
        }
    }

    /// A waiting job limits the memory of unsaved values, because Mvcc then waits too. But a member
    /// whose directory is missing must still serve a backup. It waits only for the checkpoint of an
    /// installed snapshot, without which its log cannot go on.
    fn must_wait_for_directory(&self, job: &CheckpointJob) -> bool {
        let is_missing = || matches!(self.store.dir_fault(), Some(DirFault::Missing(_)));
        !job.is_optional && (job.is_urgent || !is_missing())
    }

    fn repeat(&mut self, attempt: Attempt, context: &mut Context<Self>) {
        self.waiting = Some(attempt);
        context.run_after(RETRY_INTERVAL, |writer, context| {
            if let Some(attempt) = writer.waiting.take() {
                writer.write(attempt, context);
            }
        });
    }
}

impl Actor for Checkpointer {
    const NAME: &'static str = "checkpointer";

    fn start(&mut self, context: &mut Context<Self>) {
        context.run_interval(CLOSE_INTERVAL, |writer, _| writer.store.close_removed_files());
    }

    fn step(&mut self, context: &mut Context<Self>) {
        let Some(message) = context.take_one(&self.inbox) else { return };
        self.waiting = None;
        match message {
            CheckpointMessage::Write(job) => self.write(Attempt { job, failures: 0 }, context),
            CheckpointMessage::Stop => context.stop(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread::JoinHandle;
    use std::time::Duration;

    use bytes::Bytes;
    use castd_storage::checkpoint::{
        CheckpointInfo, CheckpointWritten, LoadVisitor, Reclaim, StoreError,
    };
    use castd_storage::mvcc::Store;
    use castd_storage::{LogIndex, Term};
    use crossbeam_channel::{Receiver, Sender, bounded};
    use prometheus::Registry;

    use super::*;
    use crate::framework::{MailboxRegistry, Runtime, SendError};
    use crate::messages::exit::{Exit, ExitReceiver};

    fn job(applied_index: u64) -> CheckpointJob {
        let applied_index = LogIndex::new(applied_index);
        let applied_term = Term::new(1);
        CheckpointJob {
            applied_index,
            applied_term,
            meta: Bytes::new(),
            reclaim: Reclaim::Paced,
            is_urgent: false,
            is_optional: false,
            view: Arc::new(Store::default().view(applied_index, applied_term, Arc::default())),
        }
    }

    /// A fake store that tells the test when a checkpoint starts, and blocks until the test lets
    /// the checkpoint finish. The checkpoint at index 13 fails.
    struct GatedStore {
        started: Sender<u64>,
        finish: Receiver<()>,
    }

    impl CheckpointStore for GatedStore {
        fn current(&self) -> Option<CheckpointInfo> {
            None
        }
        fn load(&mut self, _: LoadVisitor<'_>) -> Result<(), StoreError> {
            Ok(())
        }
        fn write(&mut self, job: &CheckpointJob) -> Result<CheckpointWritten, StoreError> {
            self.started.send(job.applied_index.get()).unwrap();
            self.finish.recv().unwrap();
            if job.applied_index.get() == 13 {
                return Err(StoreError::Caller("test".to_owned()));
            }
            Ok(CheckpointWritten {
                applied_index: job.applied_index,
                applied_term: job.applied_term,
                bytes_written: 100,
                took: Duration::from_millis(5),
                files: 2,
                files_written: 1,
                is_abandoned: false,
                disk_bytes: 200,
                saved: Default::default(),
            })
        }
        fn disk_bytes(&self) -> u64 {
            200
        }
    }

    struct World {
        mailbox: ThreadMailbox<CheckpointMessage>,
        thread: JoinHandle<()>,
        started: Receiver<u64>,
        finish: Sender<()>,
        mvcc: ThreadInbox<MvccMessage>,
        exits: ExitReceiver,
        registry: Registry,
    }

    fn world() -> World {
        let (start, started) = bounded(8);
        let (finish, finished) = bounded(8);
        let registry = Registry::new();
        let mailboxes = MailboxRegistry::default();
        let (mailbox, inbox) = mailboxes.thread_mailbox("checkpointer", 1);
        let (mvcc, mvcc_inbox) = mailboxes.thread_mailbox("mvcc", 8);
        let (exit, exits) = ExitSender::new();
        let actor = Checkpointer::new(
            Box::new(GatedStore { started: start, finish: finished }),
            CheckpointEdges { mvcc, exit },
            inbox,
            CheckpointMetrics::register(&registry).unwrap(),
        );
        let thread = Runtime::default().spawn_on_thread("checkpointer", actor).unwrap();
        World { mailbox, thread, started, finish, mvcc: mvcc_inbox, exits, registry }
    }

    fn counter(registry: &Registry, name: &str) -> f64 {
        let families = registry.gather();
        let family = families.iter().find(|family| family.name() == name).unwrap();
        family.get_metric()[0].get_counter().get_value()
    }

    #[test]
    fn stop_waits_for_the_requested_checkpoints() {
        let world = world();
        world.mailbox.try_send(CheckpointMessage::Write(job(1))).unwrap();
        assert_eq!(world.started.recv(), Ok(1));
        world.mailbox.try_send(CheckpointMessage::Write(job(2))).unwrap();
        let third = world.mailbox.try_send(CheckpointMessage::Write(job(3)));
        assert!(matches!(third, Err(SendError::Full(_))));
        world.finish.send(()).unwrap();
        world.finish.send(()).unwrap();
        world.mailbox.send_blocking(CheckpointMessage::Stop);
        world.thread.join().unwrap();
        for index in [1, 2] {
            let Some(MvccMessage::CheckpointWritten(written)) = world.mvcc.try_take_into_batch()
            else {
                panic!("checkpoint {index} is not reported");
            };
            assert_eq!(written.applied_index.get(), index);
        }
        assert!((counter(&world.registry, "castd_checkpoints_written_total") - 2.0).abs() < 0.1);
        let written = counter(&world.registry, "castd_checkpoint_bytes_written_total");
        assert!((written - 200.0).abs() < 0.1);
    }

    #[test]
    fn checkpointer_reports_failure_and_stops() {
        let mut world = world();
        world.mailbox.try_send(CheckpointMessage::Write(job(13))).unwrap();
        world.finish.send(()).unwrap();
        world.thread.join().unwrap();
        let Some(Exit::Failed { failure, .. }) = world.exits.try_next() else { panic!("no exit") };
        assert_eq!(failure.reason, "checkpoint: test");
        assert!((counter(&world.registry, "castd_checkpoint_failures_total") - 1.0).abs() < 0.1);
    }
}
