//! Runs an actor. Production and the simulator use the same [`Driver`].
//!
//! In one *turn*, the driver calls [`Actor::step`], then the due timers, then the callbacks of the
//! finished futures. So an actor handles the messages that have already arrived before it handles a
//! timeout. The driver's owner decides when turns happen: [`Runtime`] runs them on threads, and the
//! simulator runs them in virtual time.

use std::task::Waker;
use std::time::Instant;

use super::{Context, FatalReport, Runtime, fail_stop};

/// Maximum number of consecutive calls of [`Actor::step`] in one [`Driver::turn`]. The limit keeps
/// a flood of messages from starving the timers and the other actors on the thread.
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
    /// Starts the actor. The caller must then call [`Self::turn`] right away, without waiting for a
    /// wake-up.
    pub fn new(mut actor: A, runtime: &Runtime) -> Self {
        let Runtime { clock, fatal } = runtime.clone();
        let mut context = Context::new(clock);
        fail_stop(A::NAME, &fatal, || actor.start(&mut context));
        Self { actor, context, fatal }
    }

    /// Runs the actor once: handles its waiting messages, its due timers and its finished futures.
    /// Call this again when `waker` is woken, or at [`Self::deadline`].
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
                // An actor that has failed may be in no state to run its timers.
                if context.is_stopped() {
                    return;
                }
                if is_drained {
                    break;
                }
            }
            if !is_drained {
                // Messages may be left, so request another turn for them.
                context.wake();
            }
            context.run_timers(actor, turn_start);
            context.run_callbacks(actor);
        });
    }

    /// When [`Self::turn`] must be called again even if nothing wakes the actor; `None` if the
    /// actor has no timer.
    pub fn deadline(&self) -> Option<Instant> {
        self.context.deadline()
    }

    /// Whether the actor has ended.
    pub fn is_stopped(&self) -> bool {
        self.context.is_stopped()
    }

    /// The actor, so that its state can be inspected between calls of [`Self::turn`].
    pub fn actor(&self) -> &A {
        &self.actor
    }
}

#[cfg(test)]
#[path = "driver_tests.rs"]
mod tests;
