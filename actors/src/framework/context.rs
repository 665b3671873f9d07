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

/// A tick that is later than this also delays the following ticks.
const TICK_TOLERANCE: Duration = Duration::from_millis(5);

type Callback<A> = Box<dyn FnOnce(&mut A, &mut Context<A>)>;

/// The time, timers and futures of actor `A`. The [`Driver`](super::Driver) passes the context to
/// each step and callback.
pub struct Context<A> {
    clock: Clock,
    /// Causes another turn.
    waker: Waker,
    /// The timers by their deadline and their number.
    timers: BTreeMap<(Instant, u64), Callback<A>>,
    timer_count: u64,
    /// Set by [`Self::wake_at`], for the next turn only.
    wake_at: Option<Instant>,
    futures: FuturesUnordered<LocalBoxFuture<'static, Callback<A>>>,
    /// The mailbox of the batch that is being handled, and the real time at which the batch was
    /// taken.
    batch: Option<(Arc<MailboxStats>, Instant)>,
    /// This step has taken a full batch, so more messages may wait.
    has_full_batch: bool,
    is_stopped: bool,
}

impl<A: 'static> Context<A> {
    /// The time. In the simulator it is virtual, and stands still during a turn.
    pub fn now(&self) -> Instant {
        self.clock.now()
    }

    /// The time in milliseconds since the start of the process.
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Takes the waiting messages, if there are any. Further messages cause another step.
    pub fn take_batch<M>(&mut self, inbox: &mut Inbox<M>) -> Option<Vec<M>> {
        self.end_batch();
        let batch = inbox.take_and_register(&self.waker)?;
        self.has_full_batch |= batch.len() == BATCH_MAX;
        self.batch = Some((inbox.stats(), Instant::now()));
        Some(batch)
    }

    /// Takes the next message, if there is one. Further messages cause another turn.
    pub fn take_one<M>(&self, inbox: &ThreadInbox<M>) -> Option<M> {
        inbox.take_and_register(&self.waker)
    }

    /// Causes another turn as soon as possible.
    pub fn wake(&self) {
        self.waker.wake_by_ref();
    }

    /// Causes the next turn at `deadline` at the latest.
    pub fn wake_at(&mut self, deadline: Instant) {
        self.wake_at = Some(deadline);
    }

    /// Calls `then` with the future's output.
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

    /// Calls `tick` after each interval. Ticks that were missed while the process was paused come
    /// as one tick, because a burst of ticks would cause timeouts.
    pub fn run_interval(&mut self, interval: Duration, tick: fn(&mut A, &mut Self)) {
        self.tick_at(self.now() + interval, interval, tick);
    }

    /// Ends the actor after this turn.
    pub fn stop(&mut self) {
        self.is_stopped = true;
    }

    fn tick_at(&mut self, due: Instant, interval: Duration, tick: fn(&mut A, &mut Self)) {
        let repeat = move |actor: &mut A, context: &mut Self| {
            let now = context.now();
            let from = if now > due + TICK_TOLERANCE { now } else { due };
            context.tick_at(from + interval, interval, tick);
            tick(actor, context);
        };
        self.run_at(due, Box::new(repeat));
    }

    fn run_at(&mut self, deadline: Instant, then: Callback<A>) {
        self.timer_count += 1;
        self.timers.insert((deadline, self.timer_count), then);
    }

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

    /// Runs the timers that were due at `began`, the start of the turn. A later timer waits for the
    /// next turn, so that the messages that have arrived meanwhile are handled first.
    pub(super) fn run_timers(&mut self, actor: &mut A, began: Instant) {
        let last_due = (began, self.timer_count);
        while let Some(timer) = self.timers.first_entry()
            && *timer.key() <= last_due
        {
            let callback = timer.remove();
            callback(actor, self);
        }
    }

    /// Runs the callbacks of the ready futures. Futures that the callbacks start wait for the next
    /// turn.
    pub(super) fn run_callbacks(&mut self, actor: &mut A) {
        let mut task = task::Context::from_waker(&self.waker);
        let mut ready = Vec::new();
        while !self.futures.is_empty()
            && let Poll::Ready(Some(callback)) = self.futures.poll_next_unpin(&mut task)
        {
            ready.push(callback);
        }
        let polled = self.futures.len();
        for callback in ready {
            callback(actor, self);
        }
        if self.futures.len() > polled {
            self.wake();
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.keys().next().map(|(deadline, _)| *deadline);
        timer.into_iter().chain(self.wake_at).min()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }
}
