//! Actors and tasks that get their turns from the simulator.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Instant;

use castd_actors::framework::{Actor, Driver, Runtime};

#[derive(Debug, Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

/// Futures that are polled in order when any of them was woken.
pub(crate) struct TaskSet<T> {
    futures: Vec<Pin<Box<dyn Future<Output = T>>>>,
    woken: Arc<WakeFlag>,
    waker: Waker,
}

impl<T> Default for TaskSet<T> {
    fn default() -> Self {
        let woken = Arc::new(WakeFlag::default());
        Self { futures: Vec::new(), waker: Arc::clone(&woken).into(), woken }
    }
}

impl<T> TaskSet<T> {
    pub(crate) fn push(&mut self, future: impl Future<Output = T> + 'static) {
        self.futures.push(Box::pin(future));
        self.woken.0.store(true, Relaxed);
    }

    pub(crate) fn is_woken(&self) -> bool {
        self.woken.0.load(Relaxed)
    }

    /// Polls all futures if one was woken, and returns the outputs of those that are ready.
    pub(crate) fn poll(&mut self) -> Vec<T> {
        let mut outputs = Vec::new();
        if !self.woken.0.swap(false, Relaxed) {
            return outputs;
        }
        let mut context = Context::from_waker(&self.waker);
        self.futures.retain_mut(|future| match future.as_mut().poll(&mut context) {
            Poll::Ready(value) => {
                outputs.push(value);
                false
            }
            Poll::Pending => true,
        });
        outputs
    }
}

/// An actor with its driver.
pub(crate) struct SimActor<A> {
    driver: Driver<A>,
    woken: Arc<WakeFlag>,
    waker: Waker,
}

impl<A: Actor> SimActor<A> {
    pub(crate) fn new(actor: A, runtime: &Runtime) -> Self {
        let woken = Arc::new(WakeFlag(true.into()));
        Self { driver: Driver::new(actor, runtime), waker: Arc::clone(&woken).into(), woken }
    }

    pub(crate) fn actor(&self) -> &A {
        self.driver.actor()
    }
}

/// A [`SimActor`] of any type.
pub(crate) trait AnyActor {
    fn is_woken(&self) -> bool;
    fn deadline(&self) -> Option<Instant>;
    fn turn(&mut self);
}

impl<A: Actor> AnyActor for SimActor<A> {
    fn is_woken(&self) -> bool {
        self.woken.0.load(Relaxed)
    }

    fn deadline(&self) -> Option<Instant> {
        self.driver.deadline()
    }

    fn turn(&mut self) {
        self.woken.0.store(false, Relaxed);
        self.driver.turn(&self.waker);
    }
}
