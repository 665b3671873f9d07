//! The checkpointer actor. It runs on its own OS thread, and writes one checkpoint at a time.

use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use castd_storage::checkpoint::{CheckpointJob, CheckpointStore};
use castd_storage::pinned::DirFault;

use super::metrics::CheckpointMetrics;
use super::{CheckpointEvents, CheckpointMessage};
use crate::framework::{
    Actor, Context, MailboxRegistry, Runtime, SendError, ThreadInbox, ThreadMailbox,
};

/// How often an idle checkpointer closes the deleted files that have no readers left. The disk
/// space of a deleted file is freed only when the file is closed.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);

/// `rm -r` can make a checkpoint fail before the directory counts as lost. So the checkpoint is
/// repeated this often, before its error ends the member.
const RETRIES_MAX: u32 = 8;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The checkpointer's running thread. The process may end without waiting for the thread, because
/// an unfinished checkpoint only leaves files behind, which a restart removes.
#[derive(Debug)]
pub struct Checkpointer {
    handle: CheckpointerHandle,
    thread: JoinHandle<()>,
}

/// The sending end of the checkpointer's mailbox.
#[derive(Clone, Debug)]
pub struct CheckpointerHandle {
    messages: ThreadMailbox<CheckpointMessage>,
}

impl Checkpointer {
    /// Runs `writer` on a thread.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn run(
        handle: CheckpointerHandle,
        writer: CheckpointWriter,
        runtime: &Runtime,
    ) -> io::Result<Self> {
        Ok(Self { handle, thread: runtime.spawn_on_thread("checkpointer", writer)? })
    }

    /// Stops the thread, and waits until it has written all checkpoints that were already
    /// requested.
    ///
    /// # Errors
    /// When the thread panicked.
    pub fn stop(self) -> std::thread::Result<()> {
        self.handle.messages.send_blocking(CheckpointMessage::Stop);
        self.thread.join()
    }
}

impl CheckpointerHandle {
    /// Requests a checkpoint without blocking.
    ///
    /// # Errors
    /// When the mailbox is full or the checkpointer has stopped. The [`SendError`] returns the job
    /// to the caller.
    pub fn try_write(&self, job: CheckpointJob) -> Result<(), SendError<CheckpointJob>> {
        // A failed send returns the message. Unwrap it, so that the error carries the job.
        let into_job = |message| match message {
            CheckpointMessage::Write(job) => job,
            CheckpointMessage::Stop => unreachable!("the message sent was not Stop"),
        };
        let sent = self.messages.try_send(CheckpointMessage::Write(job));
        sent.map_err(|error| match error {
            SendError::Full(message) => SendError::Full(into_job(message)),
            SendError::Closed(message) => SendError::Closed(into_job(message)),
        })
    }
}

/// Creates the actor, and registers its mailbox in `mailboxes`. The mailbox has room for one
/// request, which waits while the previous checkpoint is being written.
#[must_use]
pub fn checkpoint_writer(
    store: Box<dyn CheckpointStore>,
    events: Box<dyn CheckpointEvents>,
    metrics: CheckpointMetrics,
    mailboxes: &MailboxRegistry,
) -> (CheckpointerHandle, CheckpointWriter) {
    let (messages, inbox) = mailboxes.thread_mailbox("checkpointer", 1);
    let checkpoint_writer = CheckpointWriter { store, events, metrics, inbox, waiting: None };
    (CheckpointerHandle { messages }, checkpoint_writer)
}

/// The actor that writes checkpoints. It stops after the message `Stop`, or after the first
/// checkpoint that fails.
pub struct CheckpointWriter {
    store: Box<dyn CheckpointStore>,
    events: Box<dyn CheckpointEvents>,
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

impl CheckpointWriter {
    fn write(&mut self, attempt: Attempt, context: &mut Context<Self>) {
        let Attempt { job, failures } = attempt;
        let started = Instant::now();
        let result = self.store.write(&job);
        self.inbox.stats().record_busy_time(started);
        let applied_index = job.applied_index.get();
        match result {
            Ok(checkpoint) if !checkpoint.is_abandoned => {
                self.metrics.observe(&checkpoint);
                self.events.written(checkpoint);
            }
            Ok(_) if self.must_wait_for_directory(&job) => {
                self.repeat(Attempt { job, failures }, context);
            }
            Ok(previous) => {
                self.metrics.add_failure();
                tracing::warn!(applied_index, "abandoned a checkpoint; its writes stay in the log");
                self.events.written(previous);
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
                self.events.failed(error);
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

impl Actor for CheckpointWriter {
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
    use std::time::Duration;

    use bytes::Bytes;
    use crossbeam_channel::{Receiver, Sender, bounded};
    use prometheus::Registry;

    use super::*;
    use castd_storage::checkpoint::{
        CheckpointInfo, CheckpointWritten, LoadVisitor, Reclaim, StoreError,
    };
    use castd_storage::mvcc::Store;
    use castd_storage::{LogIndex, Term};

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

    /// Forwards the result of each checkpoint to the test: the applied index, or the error text.
    struct Events(Sender<Result<u64, String>>);

    impl CheckpointEvents for Events {
        fn written(&mut self, checkpoint: CheckpointWritten) {
            self.0.send(Ok(checkpoint.applied_index.get())).unwrap();
        }
        fn failed(&mut self, error: StoreError) {
            self.0.send(Err(error.to_string())).unwrap();
        }
    }

    struct World {
        checkpointer: Checkpointer,
        started: Receiver<u64>,
        finish: Sender<()>,
        events: Receiver<Result<u64, String>>,
        registry: Registry,
        mailboxes: MailboxRegistry,
    }

    fn world() -> World {
        let (start, started) = bounded(8);
        let (finish, finished) = bounded(8);
        let (report, events) = bounded(8);
        let registry = Registry::new();
        let mailboxes = MailboxRegistry::default();
        let (handle, checkpoint_writer) = checkpoint_writer(
            Box::new(GatedStore { started: start, finish: finished }),
            Box::new(Events(report)),
            CheckpointMetrics::register(&registry).unwrap(),
            &mailboxes,
        );
        let checkpointer =
            Checkpointer::run(handle, checkpoint_writer, &Runtime::default()).unwrap();
        World { checkpointer, started, finish, events, registry, mailboxes }
    }

    fn counter(registry: &Registry, name: &str) -> f64 {
        let families = registry.gather();
        let family = families.iter().find(|family| family.name() == name).unwrap();
        family.get_metric()[0].get_counter().get_value()
    }

    #[test]
    fn checkpointer_queues_one_request_and_rejects_the_next() {
        let world = world();
        let handle = world.checkpointer.handle.clone();
        handle.try_write(job(1)).unwrap();
        assert_eq!(world.started.recv(), Ok(1));
        handle.try_write(job(2)).unwrap();
        let rejected = handle.try_write(job(3)).unwrap_err();
        assert!(matches!(rejected, SendError::Full(job) if job.applied_index.get() == 3));
        let mailbox = &world.mailboxes.all()[0];
        assert_eq!((mailbox.name.as_str(), mailbox.capacity), ("checkpointer", 1));
        assert_eq!((mailbox.depth(), mailbox.refused()), (1, 1));
        world.finish.send(()).unwrap();
        world.finish.send(()).unwrap();
        assert_eq!((world.events.recv().unwrap(), world.events.recv().unwrap()), (Ok(1), Ok(2)));
        world.checkpointer.stop().unwrap();
        assert!(matches!(handle.try_write(job(4)), Err(SendError::Closed(_))));
        assert!((counter(&world.registry, "castd_checkpoints_written_total") - 2.0).abs() < 0.1);
        let written = counter(&world.registry, "castd_checkpoint_bytes_written_total");
        assert!((written - 200.0).abs() < 0.1);
    }

    #[test]
    fn checkpointer_reports_failure_and_stops() {
        let world = world();
        let handle = world.checkpointer.handle.clone();
        handle.try_write(job(13)).unwrap();
        world.finish.send(()).unwrap();
        assert_eq!(world.events.recv().unwrap(), Err("checkpoint: test".to_owned()));
        world.checkpointer.stop().unwrap();
        assert!(matches!(handle.try_write(job(14)), Err(SendError::Closed(_))));
        assert!((counter(&world.registry, "castd_checkpoint_failures_total") - 1.0).abs() < 0.1);
    }
}
