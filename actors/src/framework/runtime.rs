//! Runs the actors of a real (not simulated) member. An actor runs either on an actix arbiter,
//! which is a thread shared with other actors, or on a dedicated thread, where it may block.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::AcqRel};
use std::task::{self, Poll, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use actix::{ActorFuture, ArbiterHandle, AsyncContext};
use tokio::time::{Sleep, sleep};

use super::{Actor, Clock, Driver, FatalReport};

/// The stack size of a dedicated thread. It is large because Mvcc applies nested transactions
/// recursively. Only the stack pages that are in use take memory.
const STACK_BYTES: usize = 16 << 20;

/// The clock and the panic handler that all actors of a process share.
#[derive(Clone)]
pub struct Runtime {
    /// The actors' clock. It must be [`Clock::real`] if the actors run on threads or arbiters.
    pub clock: Clock,
    /// Called when an actor panics.
    pub fatal: FatalReport,
}

impl Default for Runtime {
    /// A runtime for tests and examples. It uses real time. An actor's panic ends only the actor's
    /// thread or task, not the process.
    fn default() -> Self {
        Self { clock: Clock::real(), fatal: Arc::new(|actor, reason| panic!("{actor}: {reason}")) }
    }
}

impl Runtime {
    /// Creates an actor on the arbiter's thread, and runs it until the arbiter stops.
    pub fn spawn_on_arbiter<A: Actor>(
        &self,
        arbiter: &ArbiterHandle,
        create: impl FnOnce() -> A + Send + 'static,
    ) {
        let runtime = self.clone();
        <Driver<A> as actix::Actor>::start_in_arbiter(arbiter, move |_| {
            Driver::new(create(), &runtime)
        });
    }

    /// Runs an actor on a new thread with this name, until the actor stops.
    ///
    /// # Errors
    /// When the operating system refuses another thread.
    pub fn spawn_on_thread(
        &self,
        name: &str,
        actor: impl Actor + Send,
    ) -> io::Result<JoinHandle<()>> {
        let runtime = self.clone();
        let builder = thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
        builder.spawn(move || {
            // Start with a pending wake-up, so that the actor runs at once.
            let is_woken = AtomicBool::new(true);
            let parker = Arc::new(Parker { thread: thread::current(), is_woken });
            let waker = Waker::from(Arc::clone(&parker));
            let mut driver = Driver::new(actor, &runtime);
            while !driver.is_stopped() {
                parker.park(driver.deadline());
                driver.turn(&waker);
            }
        })
    }
}

/// Puts an actor's thread to sleep while the actor has no work. It never spins or yields, because
/// on a busy core each yield would give a whole time slice to another process.
struct Parker {
    thread: Thread,
    /// Whether a wake-up is pending. The wake-up token of `thread::park` is not enough for this.
    /// The actor may make a blocking send, which also parks the thread and may consume the token.
    is_woken: AtomicBool,
}

impl Parker {
    /// Sleeps until the thread is woken or `deadline` has passed. Returns at once if a wake-up is
    /// pending.
    fn park(&self, deadline: Option<Instant>) {
        while !self.is_woken.swap(false, AcqRel) {
            let time_left =
                deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            match time_left {
                Some(Duration::ZERO) => return,
                Some(remaining) => thread::park_timeout(remaining),
                None => thread::park(),
            }
        }
    }
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        let was_woken = self.is_woken.swap(true, AcqRel);
        if !was_woken {
            self.thread.unpark();
        }
    }
}

impl<A: Actor> actix::Actor for Driver<A> {
    type Context = actix::Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.spawn(Turns { timer: Box::pin(sleep(Duration::ZERO)) });
    }
}

/// A future that calls [`Driver::turn`] each time actix polls it. It completes when the actor
/// stops.
struct Turns {
    /// A timer that makes actix poll this future no later than the driver's next deadline.
    timer: Pin<Box<Sleep>>,
}

impl<A: Actor> ActorFuture<Driver<A>> for Turns {
    type Output = ();

    fn poll(
        mut self: Pin<&mut Self>,
        driver: &mut Driver<A>,
        _: &mut actix::Context<Driver<A>>,
        task: &mut task::Context<'_>,
    ) -> Poll<()> {
        driver.turn(task.waker());
        if driver.is_stopped() {
            return Poll::Ready(());
        }
        let Some(deadline) = driver.deadline() else { return Poll::Pending };
        // Reset a running timer only if the deadline has moved earlier. If the deadline has moved
        // later, the timer fires too early and causes one needless poll. That is cheaper than
        // resetting the timer in every poll.
        if self.timer.is_elapsed() || deadline < self.timer.deadline().into_std() {
            self.timer.as_mut().reset(deadline.into());
        }
        // Polling registers the waker with the timer. If the timer has already fired, ask actix to
        // poll again at once.
        if self.timer.as_mut().poll(task).is_ready() {
            task.waker().wake_by_ref();
        }
        Poll::Pending
    }
}
