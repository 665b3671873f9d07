//! The actor: runs the log on its own OS thread, with group commit.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::{Wal, WalError, WalEvents, WalMessage, WalMetrics};
use crate::shared::{InjectedFault, MailboxRegistry, ThreadInbox, ThreadMailbox, is_injected};

/// A group of this size is written even if more messages wait.
const GROUP_BYTES_MAX: usize = 1 << 20;
/// Longer syncs are logged.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// The sending end of the log's mailbox.
pub type WalHandle = ThreadMailbox<WalMessage>;

/// Creates the actor and its mailbox, for up to `capacity` messages, in `mailboxes`.
pub fn writer<E: WalEvents>(
    wal: Wal,
    mailboxes: &MailboxRegistry,
    capacity: usize,
    events: E,
    metrics: WalMetrics,
) -> (WalHandle, WalWriter<E>) {
    let (handle, inbox) = mailboxes.thread_mailbox("wal_writer", capacity);
    (handle, WalWriter { wal, inbox, events, metrics, stopped: false })
}

/// Starts the actor on a thread. `capacity` is that of its mailbox. The thread ends after
/// [`WalMessage::Stop`], when all handles are gone, or when the log fails.
///
/// # Errors
/// When the thread cannot be started.
pub fn spawn(
    wal: Wal,
    capacity: usize,
    events: impl WalEvents,
    metrics: WalMetrics,
) -> io::Result<(WalHandle, JoinHandle<()>)> {
    let (handle, writer) = writer(wal, &MailboxRegistry::default(), capacity, events, metrics);
    Ok((handle, writer.spawn()?))
}

/// The requests of one group besides its records.
#[derive(Default)]
struct Group {
    must_sync: bool,
    /// The highest ready number of the group.
    ready_number: Option<u64>,
    /// The index up to which the log is released.
    release: Option<u64>,
    stop: bool,
}

/// The actor. [`spawn`] runs it on a thread; the simulator calls [`turn`](Self::turn).
pub struct WalWriter<E> {
    wal: Wal,
    inbox: ThreadInbox<WalMessage>,
    events: E,
    metrics: WalMetrics,
    /// `Stop` was received; later messages are ignored.
    stopped: bool,
}

impl<E: WalEvents> WalWriter<E> {
    /// Starts the thread; see [`spawn`].
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn spawn(mut self) -> io::Result<JoinHandle<()>> {
        thread::Builder::new().name("wal-writer".into()).spawn(move || {
            // A panic must end the process too. Otherwise raft would wait forever.
            let ended = catch_unwind(AssertUnwindSafe(|| self.run()));
            if let Err(error) = ended.unwrap_or(Err(WalError::Panicked)) {
                self.events.failed(error);
            }
        })
    }

    /// Handles one group of messages without blocking for more. Returns false when no message waits
    /// or the actor was stopped.
    ///
    /// # Errors
    /// The error that the thread would report before it ends. Drop the actor then.
    pub fn turn(&mut self) -> Result<bool, WalError> {
        if self.stopped {
            return Ok(false);
        }
        let Some(first) = self.inbox.try_take() else { return Ok(false) };
        self.serve(first)?;
        if self.stopped {
            self.sync_rest()?;
        }
        Ok(true)
    }

    /// Number of messages in the mailbox.
    pub fn waiting(&self) -> usize {
        self.inbox.waiting()
    }

    fn run(&mut self) -> Result<(), WalError> {
        while let Some(first) = self.inbox.take() {
            self.serve(first)?;
            if self.stopped {
                break;
            }
        }
        self.sync_rest()
    }

    /// Writes the group that begins with `first`, and reports it.
    fn serve(&mut self, first: WalMessage) -> Result<(), WalError> {
        let started = Instant::now();
        if is_injected(InjectedFault::AcknowledgedBeforeSync) {
            self.sync_rest()?;
        }
        let group = self.collect(first)?;
        self.commit(&group)?;
        debug_assert!(
            !group.must_sync || !self.wal.is_dirty(),
            "a group is confirmed before its sync"
        );
        if let Some(ready_number) = group.ready_number {
            self.events.persisted(ready_number);
        }
        if let Some(index) = group.release {
            self.wal.release(index)?;
        }
        self.stopped = group.stop;
        self.inbox.stats().record_busy_time(started);
        Ok(())
    }

    fn sync_rest(&mut self) -> Result<(), WalError> {
        if self.wal.is_dirty() { self.sync() } else { Ok(()) }
    }

    /// Receives all waiting messages, up to the size of a group.
    fn collect(&mut self, first: WalMessage) -> Result<Group, WalError> {
        let mut group = Group::default();
        let mut next = Some(first);
        while let Some(message) = next {
            self.stage(message, &mut group)?;
            if group.stop || self.wal.staged_bytes() >= GROUP_BYTES_MAX {
                break;
            }
            next = self.inbox.try_take_into_batch();
        }
        Ok(group)
    }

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
            WalMessage::Stop => group.stop = true,
        }
        Ok(())
    }

    fn commit(&mut self, group: &Group) -> Result<(), WalError> {
        let started = Instant::now();
        let bytes = self.wal.write()?;
        if bytes > 0 {
            self.metrics.write_seconds.observe(started.elapsed().as_secs_f64());
            self.metrics.write_bytes.add(bytes as f64);
        }
        let is_late = is_injected(InjectedFault::AcknowledgedBeforeSync);
        if group.must_sync && self.wal.is_dirty() && !is_late { self.sync() } else { Ok(()) }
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
