//! An actor's access to the time, its inboxes, its timers and its futures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;

use super::mailbox::BATCH_MAX;
use super::{Clock, Inbox, MailboxStats, ThreadInbox};

/// If a tick runs late by more than this, the next interval counts from the time at which the tick
/// ran. Otherwise it counts from the time at which the tick was due.
const TICK_TOLERANCE: Duration = Duration::from_millis(5);

type Callback<A> = Box<dyn FnOnce(&mut A, &mut Context<A>)>;

/// The time, timers and futures of actor `A`. The [`Driver`](super::Driver) passes the context to
/// each step and callback.
pub struct Context<A> {
    clock: Clock,
    /// Waking this makes the driver run another turn of the actor.
    waker: Waker,
    /// The pending timers, by deadline and sequence number. The sequence number orders timers with
    /// the same deadline.
    timers: BTreeMap<(Instant, u64), Callback<A>>,
    /// Number of timers created so far, which is the sequence number of the newest timer.
    timer_count: u64,
    /// The deadline that [`Self::wake_at`] has set. It is cleared at the start of each turn.
    wake_at: Option<Instant>,
    futures: FuturesUnordered<LocalBoxFuture<'static, Callback<A>>>,
    /// While the actor handles a batch: the counters of the batch's mailbox, and the real time at
    /// which the batch was taken. Used to measure the actor's busy time.
    batch: Option<(Arc<MailboxStats>, Instant)>,
    /// Whether the current step has taken a batch of the maximum size, so that the inbox may have
    /// more messages.
    has_full_batch: bool,
    is_stopped: bool,
}

impl<A: 'static> Context<A> {
    /// The current time. In the simulator the time is virtual, and stands still during a turn.
    pub fn now(&self) -> Instant {
        self.clock.now()
    }

    /// The time in milliseconds since the start of the process.
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Takes a batch of waiting messages; `None` if the inbox is empty. If messages remain in the
    /// inbox or arrive later, the driver runs another step.
    pub fn take_batch<M>(&mut self, inbox: &mut Inbox<M>) -> Option<Vec<M>> {
        self.end_batch();
        let batch = inbox.take_and_register(&self.waker)?;
        self.has_full_batch |= batch.len() == BATCH_MAX;
        self.batch = Some((inbox.stats(), Instant::now()));
        Some(batch)
    }

    /// Takes the next message; `None` if the inbox is empty. If messages remain in the inbox or
    /// arrive later, the driver runs another turn.
    pub fn take_one<M>(&self, inbox: &ThreadInbox<M>) -> Option<M> {
        inbox.take_and_register(&self.waker)
    }

    /// Causes another turn as soon as possible.
    pub fn wake(&self) {
        self.waker.wake_by_ref();
    }

    /// Makes the driver run the next turn no later than `deadline`.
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
            Box::new(|actor: &mut A, context: &mut Self| then(actor, context, output))
                as Callback<A>
        }));
    }

    /// Calls `then` after a delay.
    pub fn run_after(&mut self, delay: Duration, then: impl FnOnce(&mut A, &mut Self) + 'static) {
        self.run_at(self.now() + delay, Box::new(then));
    }

    /// Calls `tick` after each interval. If the process was paused for several intervals, `tick` is
    /// called only once, because a burst of ticks would cause false timeouts.
    pub fn run_interval(&mut self, interval: Duration, tick: fn(&mut A, &mut Self)) {
        self.tick_at(self.now() + interval, interval, tick);
    }

    /// Ends the actor after this turn.
    pub fn stop(&mut self) {
        self.is_stopped = true;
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

/// The methods for the driver.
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

    pub(super) fn begin_turn(&mut self, waker: &Waker) {
        self.waker.clone_from(waker);
        self.wake_at = None;
    }

    /// Returns false if the step may have left messages in an [`Inbox`].
    pub(super) fn end_step(&mut self) -> bool {
        self.end_batch();
        !std::mem::take(&mut self.has_full_batch)
    }

    /// Runs the timers that were due at `turn_start`. A timer that has become due since then waits
    /// for the next turn, so that the messages that have arrived meanwhile are handled first.
    pub(super) fn run_timers(&mut self, actor: &mut A, turn_start: Instant) {
        // Timers that the callbacks create have higher sequence numbers, so they sort after this
        // key even if they are due at once.
        let last_due = (turn_start, self.timer_count);
        while let Some(timer) = self.timers.first_entry()
            && *timer.key() <= last_due
        {
            let callback = timer.remove();
            callback(actor, self);
        }
    }

    /// Polls the futures, and runs the callback of each finished future. If a callback starts a new
    /// future, that future is first polled in the next turn.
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
        // A new future cannot wake the actor before its first poll, so request a turn for it.
        let has_new_futures = self.futures.len() > pending_before;
        if has_new_futures {
            self.wake();
        }
    }

    /// The earlier of the next timer's deadline and the deadline from [`Self::wake_at`].
    pub(super) fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.keys().next().map(|(deadline, _)| *deadline);
        timer.into_iter().chain(self.wake_at).min()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }
}
