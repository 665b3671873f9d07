//! An actor's access to the time, its inboxes, its timers and its futures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;

use super::mailbox::BATCH_MAX;
use super::{Clock, Inbox, MailboxStats, ThreadInbox};

/// How late a tick of a periodic timer may run without shifting the later ticks. Within this
/// tolerance, the next interval starts when the tick was due. Beyond it, the next interval starts
/// when the tick actually ran.
const TICK_TOLERANCE: Duration = Duration::from_millis(5);

type Callback<A> = Box<dyn FnOnce(&mut A, &mut Context<A>)>;

/// The time, timers and futures of actor `A`. The [`Driver`](super::Driver) passes the context to
/// each step and callback.
pub struct Context<A> {
    clock: Clock,
    /// The waker that makes the driver run the actor again.
    waker: Waker,
    /// The pending timers, by deadline and sequence number. The sequence number orders timers with
    /// the same deadline.
    timers: BTreeMap<(Instant, u64), Callback<A>>,
    /// Number of timers created so far, which is the sequence number of the newest timer.
    timer_count: u64,
    /// The deadline that [`Self::wake_at`] has set. It is cleared each time the driver runs the
    /// actor.
    wake_at: Option<Instant>,
    futures: FuturesUnordered<LocalBoxFuture<'static, Callback<A>>>,
    /// Measures how long the actor is busy with its current batch of messages. Holds the counters
    /// of the batch's mailbox, and the real time at which the batch was taken. `None` between
    /// batches.
    batch: Option<(Arc<MailboxStats>, Instant)>,
    /// Whether the current call of `Actor::step` has taken a batch of the maximum size. If so, the
    /// inbox may have more messages.
    has_full_batch: bool,
    is_stopped: bool,
}

impl<A: 'static> Context<A> {
    /// The current time. In the simulator the time is virtual, and does not advance while the actor
    /// runs.
    pub fn now(&self) -> Instant {
        self.clock.now()
    }

    /// The time in milliseconds since the start of the process.
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Takes a batch of waiting messages; `None` if the inbox is empty. If messages remain in the
    /// inbox or arrive later, the driver calls the actor's `step` again.
    pub fn take_batch<M>(&mut self, inbox: &mut Inbox<M>) -> Option<Vec<M>> {
        self.take_batch_dozing(inbox, false)
    }

    /// As [`Self::take_batch`]. If `is_dozing`, the next few [quiet](super::Mailbox::send_quietly)
    /// messages do not wake the actor. An actor that stops dozing must take a batch again.
    pub fn take_batch_dozing<M>(
        &mut self,
        inbox: &mut Inbox<M>,
        is_dozing: bool,
    ) -> Option<Vec<M>> {
        self.end_batch();
        let batch = if is_dozing {
            inbox.take_and_doze(&self.waker)
        } else {
            inbox.take_and_register(&self.waker)
        }?;
        self.has_full_batch |= batch.len() == BATCH_MAX;
        self.batch = Some((inbox.stats(), Instant::now()));
        Some(batch)
    }

    /// Takes the next message; `None` if the inbox is empty. If messages remain in the inbox or
    /// arrive later, the driver calls the actor's `step` again.
    pub fn take_one<M>(&self, inbox: &ThreadInbox<M>) -> Option<M> {
        inbox.take_and_register(&self.waker)
    }

    /// Makes the driver run the actor again as soon as possible.
    pub fn wake(&self) {
        self.waker.wake_by_ref();
    }

    /// Makes the driver run the actor again no later than `deadline`.
    pub fn wake_at(&mut self, deadline: Instant) {
        self.wake_at = Some(deadline);
    }

    /// Runs `future` in the background, and calls `then` with its output when it is ready.
    pub fn run_when_ready<T: 'static>(
        &mut self,
        future: impl Future<Output = T> + 'static,
        then: impl FnOnce(&mut A, &mut Self, T) + 'static,
    ) {
        self.futures.push(Box::pin(async move {
            let output = future.await;
            // The future cannot access the actor, so it returns a callback that the driver runs.
            let callback = move |actor: &mut A, context: &mut Self| then(actor, context, output);
            Box::new(callback) as Callback<A>
        }));
    }

    /// Calls `then` after a delay.
    pub fn run_after(&mut self, delay: Duration, then: impl FnOnce(&mut A, &mut Self) + 'static) {
        self.run_at(self.now() + delay, Box::new(then));
    }

    /// Calls `tick` once per `interval`. If the process was paused for several intervals, the
    /// missed calls are merged into one, because a burst of ticks would cause false timeouts.
    pub fn run_interval(&mut self, interval: Duration, tick: fn(&mut A, &mut Self)) {
        self.tick_at(self.now() + interval, interval, tick);
    }

    /// Stops the actor once the driver's current [turn](super::Driver::turn) has ended.
    pub fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Whether [`Self::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Schedules a call of `tick` at `due`. Each call schedules the next one.
    fn tick_at(&mut self, due: Instant, interval: Duration, tick: fn(&mut A, &mut Self)) {
        let repeat = move |actor: &mut A, context: &mut Self| {
            let now = context.now();
            let is_late = now > due + TICK_TOLERANCE;
            let interval_start = if is_late { now } else { due };
            context.tick_at(interval_start + interval, interval, tick);
            tick(actor, context);
        };
        self.run_at(due, Box::new(repeat));
    }

    fn run_at(&mut self, deadline: Instant, then: Callback<A>) {
        self.timer_count += 1;
        self.timers.insert((deadline, self.timer_count), then);
    }

    /// Adds the time spent on the current batch, if there is one, to the metrics of its mailbox.
    fn end_batch(&mut self) {
        if let Some((stats, started)) = self.batch.take() {
            stats.record_busy_time(started);
        }
    }
}

/// Methods that only the [`Driver`](super::Driver) calls.
impl<A: 'static> Context<A> {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            waker: Waker::noop().clone(),
            timers: BTreeMap::new(),
            timer_count: 0,
            wake_at: None,
            futures: FuturesUnordered::new(),
            batch: None,
            has_full_batch: false,
            is_stopped: false,
        }
    }

    /// Prepares for a run of the actor: stores the current `waker`, and clears the deadline that
    /// the previous run has set.
    pub(super) fn begin_turn(&mut self, waker: &Waker) {
        self.waker.clone_from(waker);
        self.wake_at = None;
    }

    /// Call this after each `Actor::step`. Returns false if the step took a batch of the maximum
    /// size, so that an [`Inbox`] may have more messages.
    pub(super) fn end_step(&mut self) -> bool {
        self.end_batch();
        let may_have_more_messages = std::mem::take(&mut self.has_full_batch);
        !may_have_more_messages
    }

    /// Runs the timers that were due at `turn_start`, when the driver began to run the actor. A
    /// timer that became due later waits for the next run, so that the actor first handles the
    /// messages that have arrived meanwhile.
    pub(super) fn run_timers(&mut self, actor: &mut A, turn_start: Instant) {
        // The highest key of a timer that may run now. A timer that a callback creates has a higher
        // sequence number, so it does not run now even if it is due at once.
        let last_due_key = (turn_start, self.timer_count);
        while let Some(timer) = self.timers.first_entry()
            && *timer.key() <= last_due_key
        {
            let callback = timer.remove();
            callback(actor, self);
        }
    }

    /// Polls the futures, and runs the callback of each finished future. If a callback starts a new
    /// future, that future is first polled when the driver runs the actor again.
    pub(super) fn run_callbacks(&mut self, actor: &mut A) {
        let mut task = task::Context::from_waker(&self.waker);
        let mut ready = Vec::new();
        while !self.futures.is_empty()
            && let Poll::Ready(Some(callback)) = self.futures.poll_next_unpin(&mut task)
        {
            ready.push(callback);
        }
        let pending_before = self.futures.len();
        for callback in ready {
            callback(actor, self);
        }
        // A new future cannot wake the actor before its first poll, so request another run.
        let has_new_futures = self.futures.len() > pending_before;
        if has_new_futures {
            self.wake();
        }
    }

    /// The earlier of the next timer's deadline and the deadline from [`Self::wake_at`].
    pub(super) fn deadline(&self) -> Option<Instant> {
        let next_timer = self.timers.keys().next().map(|(deadline, _)| *deadline);
        [next_timer, self.wake_at].into_iter().flatten().min()
    }
}
