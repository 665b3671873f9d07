//! Runs an actor. A member and the simulator use the same [`Driver`].
//!
//! In one *turn*, the driver calls the actor's step, then its due timers, then the callbacks of its
//! ready futures. So an actor sees the messages that have arrived before it sees a timeout. The
//! caller decides when turns happen: [`Runtime`] on threads, the simulator in virtual time.

use std::task::Waker;
use std::time::Instant;

use super::{Context, FatalReport, Runtime, fail_stop};

/// Maximum number of steps in one turn, so that a flood of messages cannot starve the timers and
/// the other actors of the thread.
const STEPS_MAX: usize = 16;

/// A state machine that receives messages through mailboxes, and reads the time from its
/// [`Context`].
pub trait Actor: Sized + Unpin + 'static {
    /// The name under which a panic of this actor is reported.
    const NAME: &'static str;

    /// Starts timers and futures. Called once, before the first step.
    fn start(&mut self, _context: &mut Context<Self>) {}

    /// Handles the waiting messages. It may also be called when no message is waiting.
    ///
    /// A step must read each of the actor's inboxes, because reading an inbox registers the waker
    /// for its next message. A step that skips an inbox must call [`Context::wake`].
    fn step(&mut self, context: &mut Context<Self>);
}

/// An actor with its timers and futures. A panic of the actor ends the process.
pub struct Driver<A> {
    actor: A,
    context: Context<A>,
    fatal: FatalReport,
}

impl<A: Actor> Driver<A> {
    /// Starts the actor. The caller must run the first turn right away, without waiting for a
    /// wake-up.
    pub fn new(mut actor: A, runtime: &Runtime) -> Self {
        let Runtime { clock, fatal } = runtime.clone();
        let mut context = Context::new(clock);
        fail_stop(A::NAME, &fatal, || actor.start(&mut context));
        Self { actor, context, fatal }
    }

    /// Runs one turn. The next turn is due when `waker` is woken, or at [`Self::deadline`].
    pub fn turn(&mut self, waker: &Waker) {
        let Self { actor, context, fatal } = self;
        if context.is_stopped() {
            return;
        }
        let turn_start = context.now();
        context.begin_turn(waker);
        fail_stop(A::NAME, fatal, || {
            let mut is_drained = false;
            for _ in 0..STEPS_MAX {
                actor.step(context);
                is_drained = context.end_step();
                if is_drained {
                    break;
                }
            }
            if !is_drained {
                context.wake();
            }
            context.run_timers(actor, turn_start);
            context.run_callbacks(actor);
        });
    }

    /// When the next turn is due even if nothing wakes the actor; `None` if the actor waits for no
    /// timer.
    pub fn deadline(&self) -> Option<Instant> {
        self.context.deadline()
    }

    /// Whether the actor has ended.
    pub fn is_stopped(&self) -> bool {
        self.context.is_stopped()
    }

    /// The actor, for inspection between turns.
    pub fn actor(&self) -> &A {
        &self.actor
    }
}

#[cfg(test)]
#[path = "driver_tests.rs"]
mod tests;
