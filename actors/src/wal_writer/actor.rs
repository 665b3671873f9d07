//! The WalWriter actor, which writes the log on its own OS thread. It uses group commit: the
//! messages that are waiting form a *group*, which needs at most one sync.

use std::time::{Duration, Instant};

use castd_storage::wal::{Wal, WalError};
use castd_storage::{InjectedFault, LogIndex, is_injected};

use super::WalMetrics;
use crate::framework::{Actor, Context, Mailbox, ThreadInbox};
use crate::messages::exit::ExitSender;
use crate::messages::raft_node::RaftCompletion;
use crate::messages::reply::QueryReply;
use crate::messages::wal_writer::WalMessage;

/// Once this many bytes are buffered, they are written even if more messages are waiting. On a fast
/// disk, that write ends the group.
const WRITE_BYTES_MAX: usize = 1 << 20;
/// After a sync that took this long, a group may consist of several writes.
const COSTLY_SYNC: Duration = Duration::from_millis(50);
/// A sync that takes longer than this is logged as a warning.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// The mailboxes that WalWriter sends to.
#[derive(Debug)]
pub struct WalEdges {
    /// Is told which appends are durable.
    pub raft: Mailbox<RaftCompletion>,
    /// Receives the error that has stopped WalWriter.
    pub exit: ExitSender,
}

/// What to do for a group of messages after their records have been written.
#[derive(Default)]
struct Group {
    must_sync: bool,
    /// The highest raft `Ready` number among the group's appends. `None` if there is no append.
    ready_number: Option<u64>,
    /// The entries up to this index are no longer needed, and are released after the write.
    release: Option<LogIndex>,
    settled: Vec<QueryReply<()>>,
    stop: bool,
}

/// The actor that writes the WAL. It stops after [`WalMessage::Stop`], or after an error of the
/// WAL.
pub struct WalWriter {
    wal: Wal,
    inbox: ThreadInbox<WalMessage>,
    edges: WalEdges,
    metrics: WalMetrics,
    pub(super) last_sync_time: Duration,
}

impl WalWriter {
    /// Creates the actor with its inbox.
    pub fn new(
        wal: Wal,
        edges: WalEdges,
        inbox: ThreadInbox<WalMessage>,
        metrics: WalMetrics,
    ) -> Self {
        Self { wal, inbox, edges, metrics, last_sync_time: Duration::ZERO }
    }

    fn fail(&self, error: WalError, context: &mut Context<Self>) {
        context.stop();
        self.edges.exit.fail(Self::NAME, error);
    }

    /// Makes the actor read from `inbox`, and returns its previous inbox. The simulator relays the
    /// messages, and so decides which of them form a group.
    #[cfg(feature = "sim")]
    pub fn replace_inbox(&mut self, inbox: ThreadInbox<WalMessage>) -> ThreadInbox<WalMessage> {
        std::mem::replace(&mut self.inbox, inbox)
    }

    /// Writes `first` and the messages that wait behind it as one group, and reports the group as
    /// persisted.
    fn serve(&mut self, first: WalMessage, context: &mut Context<Self>) -> Result<(), WalError> {
        let started = Instant::now();
        if is_injected(InjectedFault::AcknowledgedBeforeSync) {
            // The injected fault has skipped the previous group's sync, so do that sync now.
            self.sync_if_dirty()?;
        }
        let group = self.collect(first, context)?;
        self.commit(&group, context)?;
        debug_assert!(
            !group.must_sync || !self.wal.is_dirty(),
            "a group is confirmed before its sync"
        );
        if let Some(ready_number) = group.ready_number {
            self.edges.raft.send_blocking(RaftCompletion::Persisted { ready: ready_number });
        }
        if let Some(index) = group.release {
            self.wal.release(index)?;
        }
        for settled in group.settled {
            self.wal.notify_when_released(|| settled.send(()))?;
        }
        if group.stop {
            context.stop();
            self.sync_if_dirty()?;
        }
        self.inbox.stats().record_busy_time(started);
        Ok(())
    }

    fn sync_if_dirty(&mut self) -> Result<(), WalError> {
        if self.wal.is_dirty() {
            self.sync()?;
        }
        Ok(())
    }

    /// Buffers `first` and the messages that wait in the mailbox, for one group commit. Stops at
    /// [`WRITE_BYTES_MAX`], or after a [`WalMessage::Stop`].
    ///
    /// If syncs are costly, it goes on writing for as long as the last sync took. Otherwise a backlog
    /// of large entries would need a sync for each entry, and a vote would wait behind all of them.
    fn collect(&mut self, first: WalMessage, context: &Context<Self>) -> Result<Group, WalError> {
        let write_until = context.now() + self.last_sync_time;
        let mut group = Group::default();
        let mut next = Some(first);
        while let Some(message) = next {
            self.stage(message, &mut group)?;
            if group.stop {
                break;
            }
            if self.wal.staged_bytes() >= WRITE_BYTES_MAX {
                if self.last_sync_time < COSTLY_SYNC || context.now() >= write_until {
                    break;
                }
                self.write()?;
            }
            next = self.inbox.try_take_into_batch();
        }
        Ok(group)
    }

    /// Buffers the message's records for the next write, and notes in `group` what else the message
    /// requires.
    fn stage(&mut self, message: WalMessage, group: &mut Group) -> Result<(), WalError> {
        match message {
            WalMessage::Append(request) => {
                self.wal.append(&request)?;
                debug_assert!(
                    request.must_sync || request.entries.is_empty(),
                    "entries would be acknowledged without a sync"
                );
                group.must_sync |= request.must_sync;
                group.ready_number = group.ready_number.max(Some(request.ready_number));
            }
            WalMessage::Snapshot(marker) => {
                self.wal.append_snapshot_marker(&marker)?;
                group.must_sync = true;
            }
            WalMessage::Release { index } => group.release = group.release.max(Some(index)),
            WalMessage::Settle { index, settled } => {
                group.release = group.release.max(Some(index));
                group.settled.push(settled);
            }
            WalMessage::Stop => group.stop = true,
        }
        Ok(())
    }

    /// Writes the buffered records, and syncs them if the group requires a sync.
    fn commit(&mut self, group: &Group, context: &Context<Self>) -> Result<(), WalError> {
        self.write()?;
        // Only fault injection skips a required sync.
        let skips_sync = is_injected(InjectedFault::AcknowledgedBeforeSync);
        if group.must_sync && self.wal.is_dirty() && !skips_sync {
            let started = context.now();
            self.sync()?;
            self.last_sync_time = context.now() - started;
        }
        Ok(())
    }

    fn write(&mut self) -> Result<(), WalError> {
        let started = Instant::now();
        let bytes = self.wal.write()?;
        if bytes > 0 {
            self.metrics.write_seconds.observe(started.elapsed().as_secs_f64());
            self.metrics.write_bytes.add(bytes as f64);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), WalError> {
        let started = Instant::now();
        self.wal.sync()?;
        let took = started.elapsed();
        self.metrics.fsync_seconds.observe(took.as_secs_f64());
        if took > SLOW_SYNC {
            tracing::warn!(?took, "slow fdatasync");
        }
        Ok(())
    }
}

impl Actor for WalWriter {
    const NAME: &'static str = "wal_writer";

    fn start(&mut self, context: &mut Context<Self>) {
        if let Err(error) = self.wal.remove_unneeded_segments() {
            self.fail(error, context);
        }
    }

    fn step(&mut self, context: &mut Context<Self>) {
        let Some(first) = context.take_one(&self.inbox) else { return };
        if let Err(error) = self.serve(first, context) {
            self.fail(error, context);
        }
    }
}
