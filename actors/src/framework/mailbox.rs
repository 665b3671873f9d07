//! Mailboxes: the bounded queues between actors.
//!
//! Senders hold a [`Mailbox`], and the actor holds the matching [`Inbox`]. An actor on an actix
//! arbiter reads its inbox in batches: the messages that arrived while the actor was busy come as
//! one `Vec`. An actor with a dedicated OS thread has a [`ThreadInbox`] instead.
//!
//! A full mailbox refuses messages or makes the sender wait; it never grows.
//! [Permits](super::Permit) limit the number of pending requests, so the mailboxes that a write
//! passes through can be sized so that they never fill.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use castd_storage::Error;
use crossbeam_channel as crossbeam;
use futures_util::Stream;
use futures_util::task::AtomicWaker;
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of messages in one batch.
pub(super) const BATCH_MAX: usize = 512;

/// Quiet messages wake a dozing actor once they fill the capacity divided by this number.
const QUIET_DIVISOR: usize = 8;

/// Why a message was not sent. Each variant gives the unsent message back.
#[derive(Debug, PartialEq, Eq)]
pub enum SendError<M> {
    /// The mailbox is full.
    Full(M),
    /// The actor has ended.
    Closed(M),
}

impl<M> From<SendError<M>> for Error {
    fn from(error: SendError<M>) -> Self {
        match error {
            SendError::Full(_) => Self::TooManyRequests,
            SendError::Closed(_) => Self::Stopped,
        }
    }
}

/// Counters of one mailbox, for metrics.
#[derive(Debug)]
pub struct MailboxStats {
    /// The mailbox's name, which is usually the name of its actor.
    pub name: String,
    /// Maximum number of queued messages.
    pub capacity: usize,
    sent: AtomicU64,
    taken: AtomicU64,
    batches: AtomicU64,
    refused: AtomicU64,
    busy_ns: AtomicU64,
}

impl MailboxStats {
    fn new(name: String, capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            name,
            capacity,
            sent: AtomicU64::new(0),
            taken: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            busy_ns: AtomicU64::new(0),
        })
    }

    /// Number of queued messages.
    pub fn depth(&self) -> u64 {
        // The counters are not read at the same moment, so `taken` may be above `sent`.
        self.sent.load(Relaxed).saturating_sub(self.taken.load(Relaxed))
    }

    /// Number of messages that the actor has taken from the mailbox so far.
    pub fn taken(&self) -> u64 {
        self.taken.load(Relaxed)
    }

    /// Number of message batches that the actor has taken from the mailbox so far.
    pub fn batches(&self) -> u64 {
        self.batches.load(Relaxed)
    }

    /// Messages refused so far because the mailbox was full.
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// Time that the actor has spent on its messages.
    pub fn busy(&self) -> Duration {
        Duration::from_nanos(self.busy_ns.load(Relaxed))
    }

    /// Adds the time since `started` to [`Self::busy`].
    pub fn record_busy_time(&self, started: Instant) {
        let ns = u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.busy_ns.fetch_add(ns, Relaxed);
    }

    fn record_batch(&self, messages: usize) {
        self.taken.fetch_add(messages as u64, Relaxed);
        self.batches.fetch_add(1, Relaxed);
    }
}

/// Creates mailboxes and lists them for metrics.
#[derive(Clone, Debug, Default)]
pub struct MailboxRegistry(Arc<RwLock<Vec<Arc<MailboxStats>>>>);

impl MailboxRegistry {
    /// Creates a mailbox for an async actor, which runs on an actix arbiter.
    pub fn mailbox<M>(&self, name: impl Into<String>, capacity: usize) -> (Mailbox<M>, Inbox<M>) {
        let (sender, receiver) = mpsc::channel(capacity);
        let stats = self.register(name.into(), capacity);
        let dozer = Arc::default();
        let mailbox = Mailbox { sender, stats: Arc::clone(&stats), dozer: Arc::clone(&dozer) };
        (mailbox, Inbox { receiver, stats, dozer, batch_started: None })
    }

    /// Creates a mailbox for an actor on an OS thread of its own.
    pub fn thread_mailbox<M>(
        &self,
        name: impl Into<String>,
        capacity: usize,
    ) -> (ThreadMailbox<M>, ThreadInbox<M>) {
        let (sender, receiver) = crossbeam::bounded(capacity);
        let stats = self.register(name.into(), capacity);
        let waker = Arc::default();
        let mailbox =
            ThreadMailbox { sender, stats: Arc::clone(&stats), waker: Arc::clone(&waker) };
        (mailbox, ThreadInbox { receiver, stats, waker })
    }

    /// The counters of all registered mailboxes.
    pub fn all(&self) -> Vec<Arc<MailboxStats>> {
        self.0.read().clone()
    }

    /// Creates the counters of a new mailbox, and adds them to the registry.
    fn register(&self, name: String, capacity: usize) -> Arc<MailboxStats> {
        let stats = MailboxStats::new(name, capacity);
        self.0.write().push(Arc::clone(&stats));
        stats
    }
}

/// The sending end of an async actor's mailbox.
#[derive(Debug)]
pub struct Mailbox<M> {
    sender: mpsc::Sender<M>,
    /// Wakes a dozing actor, which the channel does not wake.
    dozer: Arc<AtomicWaker>,
    stats: Arc<MailboxStats>,
}

impl<M> Clone for Mailbox<M> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
            stats: Arc::clone(&self.stats),
            dozer: Arc::clone(&self.dozer),
        }
    }
}

impl<M> Mailbox<M> {
    /// Whether both mailboxes send to the same inbox.
    pub fn is_same(&self, other: &Self) -> bool {
        self.sender.same_channel(&other.sender)
    }

    /// Number of free slots in the mailbox at this moment.
    pub fn room(&self) -> usize {
        self.sender.capacity()
    }

    /// Sends without waiting.
    ///
    /// # Errors
    /// [`SendError`] with the message when the mailbox is full or closed.
    pub fn try_send(&self, message: M) -> Result<(), SendError<M>> {
        match self.sender.try_send(message) {
            Ok(()) => {
                self.record_sent();
                Ok(())
            }
            Err(mpsc::error::TrySendError::Full(message)) => {
                self.stats.refused.fetch_add(1, Relaxed);
                Err(SendError::Full(message))
            }
            Err(mpsc::error::TrySendError::Closed(message)) => Err(SendError::Closed(message)),
        }
    }

    /// Sends a message, and blocks while the mailbox is full. Only for threads without an async
    /// runtime. If the actor has ended, the message is dropped, which is harmless because the
    /// process is then exiting.
    pub fn send_blocking(&self, message: M) {
        if self.sender.blocking_send(message).is_ok() {
            self.record_sent();
        }
    }

    /// As [`Self::send_blocking`], for a message that can wait if the actor
    /// [dozes](super::Context::take_batch_dozing). That saves the wake-up of a thread.
    pub fn send_quietly(&self, message: M) {
        let queued = self.stats.capacity - self.room();
        if queued >= self.stats.capacity / QUIET_DIVISOR {
            self.send_blocking(message);
        } else if self.sender.blocking_send(message).is_ok() {
            self.stats.sent.fetch_add(1, Relaxed);
        }
    }

    fn record_sent(&self) {
        self.stats.sent.fetch_add(1, Relaxed);
        self.dozer.wake();
    }

    /// Waits for room, and returns a function that sends one message without waiting. The function
    /// drops the message if the actor has ended.
    pub async fn reserve(self) -> impl FnOnce(M) {
        let permit = self.sender.clone().reserve_owned().await;
        move |message| {
            if let Ok(permit) = permit {
                permit.send(message);
                self.record_sent();
            }
        }
    }

    /// Sends, waiting for room.
    ///
    /// # Errors
    /// [`SendError::Closed`] with the message when the actor has ended.
    pub async fn send(&self, message: M) -> Result<(), SendError<M>> {
        match self.sender.send(message).await {
            Ok(()) => {
                self.record_sent();
                Ok(())
            }
            Err(mpsc::error::SendError(message)) => Err(SendError::Closed(message)),
        }
    }

    /// Sends a request, and waits for the answer. `question` gets the reply channel, and builds the
    /// message that contains it. Waits while the mailbox is full, like [`Self::send`].
    ///
    /// # Errors
    /// [`Error::Stopped`] when the actor has ended, or has dropped the reply channel without
    /// answering.
    pub async fn ask<T>(&self, question: impl FnOnce(oneshot::Sender<T>) -> M) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel();
        self.send(question(reply)).await?;
        Answer { receiver: Ok(answer) }.await
    }

    /// Sends a request without waiting for room, and returns a future for the answer. `question`
    /// gets the reply channel, and builds the message that contains it. If the mailbox is full, the
    /// returned future fails.
    ///
    /// Unlike [`Self::ask`], this sends the message during the call.
    pub fn try_ask<T>(&self, question: impl FnOnce(oneshot::Sender<T>) -> M) -> Answer<T> {
        let (reply, answer) = oneshot::channel();
        match self.try_send(question(reply)) {
            Ok(()) => Answer { receiver: Ok(answer) },
            Err(error) => Answer { receiver: Err(error.into()) },
        }
    }
}

/// The future that [`Mailbox::try_ask`] returns. It resolves to the actor's answer. It fails with
/// [`Error::TooManyRequests`] if the mailbox was full, and with [`Error::Stopped`] if the actor has
/// ended or has dropped the reply channel.
#[derive(Debug)]
#[must_use = "the question is sent, but nobody receives the answer"]
pub struct Answer<T> {
    /// The reply channel, or the reason why the message was not sent.
    receiver: Result<oneshot::Receiver<T>, Error>,
}

impl<T> Future for Answer<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.receiver {
            Ok(answer) => Pin::new(answer).poll(context).map_err(|_| Error::Stopped),
            Err(error) => Poll::Ready(Err(*error)),
        }
    }
}

/// The receiving end of a [`Mailbox`], which gives the messages in batches.
#[derive(Debug)]
pub struct Inbox<M> {
    receiver: mpsc::Receiver<M>,
    dozer: Arc<AtomicWaker>,
    stats: Arc<MailboxStats>,
    /// When the actor received its current batch.
    batch_started: Option<Instant>,
}

impl<M> Inbox<M> {
    /// Number of queued messages.
    pub fn waiting(&self) -> usize {
        self.receiver.len()
    }

    /// Takes the queued messages, up to the maximum size of a batch; `None` when there are none.
    pub fn try_take(&mut self) -> Option<Vec<M>> {
        let mut batch = Vec::new();
        while batch.len() < BATCH_MAX
            && let Ok(message) = self.receiver.try_recv()
        {
            batch.push(message);
        }
        if batch.is_empty() {
            return None;
        }
        self.stats.record_batch(batch.len());
        Some(batch)
    }

    /// Takes a batch of queued messages; `None` if there are none. Also registers `waker`, so that
    /// the next message wakes it. If the batch has the maximum size, `waker` is not registered, and
    /// the caller must call again.
    pub(super) fn take_and_register(&mut self, waker: &Waker) -> Option<Vec<M>> {
        let mut context = Context::from_waker(waker);
        let mut batch = Vec::new();
        while batch.len() < BATCH_MAX {
            let room = BATCH_MAX - batch.len();
            let polled = self.receiver.poll_recv_many(&mut context, &mut batch, room);
            // `Pending` means that the inbox is empty, and `Ready(0)` that it is closed.
            if matches!(polled, Poll::Pending | Poll::Ready(0)) {
                break;
            }
        }
        if batch.is_empty() {
            return None;
        }
        self.stats.record_batch(batch.len());
        Some(batch)
    }

    /// As [`Self::take_and_register`], but quiet messages do not wake `waker`.
    pub(super) fn take_and_doze(&mut self, waker: &Waker) -> Option<Vec<M>> {
        self.dozer.register(waker);
        let batch = self.take_and_register(Waker::noop());
        // tokio leaves messages in the channel when the task has used up its budget.
        if !self.receiver.is_empty() {
            waker.wake_by_ref();
        }
        batch
    }

    /// The mailbox's counters.
    pub fn stats(&self) -> Arc<MailboxStats> {
        Arc::clone(&self.stats)
    }
}

impl<M> Stream for Inbox<M> {
    type Item = Vec<M>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Vec<M>>> {
        // A new poll means that the actor has finished the previous batch.
        if let Some(started) = self.batch_started.take() {
            self.stats.record_busy_time(started);
        }
        let mut batch = Vec::new();
        match self.receiver.poll_recv_many(context, &mut batch, BATCH_MAX) {
            Poll::Pending => Poll::Pending,
            // Zero messages mean that the inbox is closed.
            Poll::Ready(0) => Poll::Ready(None),
            Poll::Ready(taken) => {
                self.stats.record_batch(taken);
                self.batch_started = Some(Instant::now());
                Poll::Ready(Some(batch))
            }
        }
    }
}

/// The sending end of the mailbox of an actor that has a dedicated thread.
#[derive(Debug)]
pub struct ThreadMailbox<M> {
    sender: crossbeam::Sender<M>,
    waker: Arc<AtomicWaker>,
    stats: Arc<MailboxStats>,
}

impl<M> Clone for ThreadMailbox<M> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
            stats: Arc::clone(&self.stats),
            waker: Arc::clone(&self.waker),
        }
    }
}

impl<M> ThreadMailbox<M> {
    /// Number of queued messages.
    pub fn waiting(&self) -> usize {
        self.sender.len()
    }

    /// Sends without waiting.
    ///
    /// # Errors
    /// [`SendError`] with the message when the mailbox is full or closed.
    pub fn try_send(&self, message: M) -> Result<(), SendError<M>> {
        match self.sender.try_send(message) {
            Ok(()) => {
                self.stats.sent.fetch_add(1, Relaxed);
                self.waker.wake();
                Ok(())
            }
            Err(crossbeam::TrySendError::Full(message)) => {
                self.stats.refused.fetch_add(1, Relaxed);
                Err(SendError::Full(message))
            }
            Err(crossbeam::TrySendError::Disconnected(message)) => Err(SendError::Closed(message)),
        }
    }

    /// Sends, waiting for room. Drops the message when the actor has ended.
    pub fn send_blocking(&self, message: M) {
        if self.sender.send(message).is_ok() {
            self.stats.sent.fetch_add(1, Relaxed);
            self.waker.wake();
        }
    }
}

/// The receiving end of a [`ThreadMailbox`].
#[derive(Debug)]
pub struct ThreadInbox<M> {
    receiver: crossbeam::Receiver<M>,
    waker: Arc<AtomicWaker>,
    stats: Arc<MailboxStats>,
}

impl<M> ThreadInbox<M> {
    /// Takes the next queued message, if there is one. If more messages are queued, wakes `waker`
    /// at once. Otherwise `waker` is woken when the next message arrives.
    pub(super) fn take_and_register(&self, waker: &Waker) -> Option<M> {
        self.waker.register(waker);
        let message = self.receiver.try_recv().ok()?;
        self.stats.record_batch(1);
        if !self.receiver.is_empty() {
            self.waker.wake();
        }
        Some(message)
    }

    /// Takes the next queued message. The metrics count it as part of the current batch, not as a
    /// new batch.
    pub fn try_take_into_batch(&self) -> Option<M> {
        let message = self.receiver.try_recv().ok()?;
        self.stats.taken.fetch_add(1, Relaxed);
        Some(message)
    }

    /// The mailbox's counters.
    pub fn stats(&self) -> &MailboxStats {
        &self.stats
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::{FutureExt, StreamExt};

    use super::*;

    #[test]
    fn dozing_actor_is_woken_by_an_ordinary_message_or_by_many_quiet_messages() {
        struct Wakes(AtomicU64);
        impl std::task::Wake for Wakes {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Relaxed);
            }
        }
        let wakes = Arc::new(Wakes(0.into()));
        let waker = Waker::from(Arc::clone(&wakes));
        let (mailbox, mut inbox) = MailboxRegistry::default().mailbox("test", 2 * QUIET_DIVISOR);
        inbox.take_and_doze(&waker);
        for (message, count) in [(1, 0), (2, 0), (3, 1)] {
            mailbox.send_quietly(message);
            assert_eq!(wakes.0.load(Relaxed), count);
        }
        assert_eq!(inbox.take_and_doze(&waker), Some(vec![1, 2, 3]));
        mailbox.send_blocking(4);
        assert_eq!(wakes.0.load(Relaxed), 2);
        inbox.take_and_register(&waker);
        mailbox.send_quietly(5);
        assert_eq!(wakes.0.load(Relaxed), 3);
    }

    #[test]
    fn inbox_returns_queued_messages_as_one_batch() {
        let registry = MailboxRegistry::default();
        let (mailbox, mut inbox) = registry.mailbox("test", 4);
        for n in 0..4 {
            mailbox.try_send(n).unwrap();
        }
        assert_eq!(mailbox.try_send(4), Err(SendError::Full(4)));
        let batch = futures_executor::block_on(inbox.next());
        assert_eq!(batch, Some(vec![0, 1, 2, 3]));
        let stats = &registry.all()[0];
        assert_eq!((stats.depth(), stats.refused(), stats.batches()), (0, 1, 1));
    }

    #[test]
    fn busy_time_ends_when_next_batch_is_polled() {
        let registry = MailboxRegistry::default();
        let (mailbox, mut inbox) = registry.mailbox("test", 4);
        mailbox.try_send(1).unwrap();
        assert_eq!(futures_executor::block_on(inbox.next()), Some(vec![1]));
        let stats = inbox.stats();
        assert_eq!(stats.busy(), Duration::ZERO);
        drop(mailbox);
        assert_eq!(futures_executor::block_on(inbox.next()), None);
        assert!(stats.busy() > Duration::ZERO);
    }

    #[test]
    fn mailbox_is_closed_when_inbox_is_dropped() {
        let (mailbox, inbox) = MailboxRegistry::default().mailbox("test", 4);
        drop(inbox);
        assert_eq!(mailbox.try_send(1), Err(SendError::Closed(1)));
    }

    #[test]
    fn ask_waits_for_room_and_for_the_answer() {
        let (mailbox, mut inbox) = MailboxRegistry::default().mailbox("test", 1);
        let _first = mailbox.try_ask(|reply| reply);
        let mut second = pin!(mailbox.ask(|reply| reply));
        assert_eq!(second.as_mut().now_or_never(), None);
        assert_eq!(inbox.try_take().unwrap().len(), 1);
        assert_eq!(second.as_mut().now_or_never(), None);
        inbox.try_take().unwrap().remove(0).send(7).unwrap();
        assert_eq!(second.now_or_never(), Some(Ok(7)));
    }

    #[test]
    fn try_ask_fails_when_mailbox_is_full_or_actor_has_ended() {
        let (mailbox, inbox) = MailboxRegistry::default().mailbox::<oneshot::Sender<()>>("test", 1);
        let ask = || mailbox.try_ask(|reply| reply);
        let queued = ask();
        assert_eq!(ask().now_or_never(), Some(Err(Error::TooManyRequests)));
        drop(inbox);
        assert_eq!(queued.now_or_never(), Some(Err(Error::Stopped)));
        assert_eq!(ask().now_or_never(), Some(Err(Error::Stopped)));
    }
}
