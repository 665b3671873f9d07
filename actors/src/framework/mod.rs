//! The actor framework. The same actor code runs on real threads in a cluster member, and in
//! virtual time in the simulator.
//!
//! The worst bugs of a replicated store need a rare order of messages, timeouts and crashes. To
//! find them, the simulator must run the real actors, choose that order, and repeat it from a seed.
//!
//! actix provides threads that several actors share, called *arbiters*, and schedules the actors on
//! them. But an actix handler gets one message at a time, at a moment that actix chooses, and
//! actix's timers use real time. So castd's eleven actors do not implement `actix::Handler`. Each
//! implements [`Actor::step`], which takes all waiting messages as one batch, and gets the time and
//! timers from a [`Context`].
//!
//! A [`Driver`] owns one actor and runs it in *turns*. A turn handles the waiting messages, the due
//! timers and the ready futures. In a cluster member, [`Runtime`] runs the driver as an actix
//! actor, or on a dedicated thread if the actor must wait for the disk. The simulator calls
//! [`Driver::turn`] directly. It runs all real actors except PeerTransport, which it replaces with
//! a simulated network.
//!
//! A complete actor, run as in the simulator:
//!
//! ```
//! use std::task::Waker;
//!
//! use castd_actors::framework::{Actor, Context, Driver, Inbox, MailboxRegistry, Runtime};
//! use tokio::sync::oneshot;
//!
//! enum CounterMessage {
//!     Add(u64),
//!     Total(oneshot::Sender<u64>),
//! }
//!
//! struct Counter {
//!     inbox: Inbox<CounterMessage>,
//!     total: u64,
//! }
//!
//! impl Actor for Counter {
//!     const NAME: &'static str = "counter";
//!
//!     fn step(&mut self, context: &mut Context<Self>) {
//!         let Some(batch) = context.take_batch(&mut self.inbox) else { return };
//!         for message in batch {
//!             match message {
//!                 CounterMessage::Add(amount) => self.total += amount,
//!                 CounterMessage::Total(reply) => {
//!                     // Fails if the caller no longer waits.
//!                     let _ = reply.send(self.total);
//!                 }
//!             }
//!         }
//!     }
//! }
//!
//! let (mailbox, inbox) = MailboxRegistry::default().mailbox("counter", 2);
//! let mut driver = Driver::new(Counter { inbox, total: 0 }, &Runtime::default());
//!
//! assert!(mailbox.try_send(CounterMessage::Add(5)).is_ok());
//! let total = mailbox.try_ask(CounterMessage::Total);
//! // Backpressure: the mailbox holds two messages, and refuses a third.
//! assert!(mailbox.try_send(CounterMessage::Add(1)).is_err());
//!
//! driver.turn(Waker::noop());
//! assert_eq!(futures_executor::block_on(total), Ok(5));
//! ```
//!
//! If many threads read a state, they do not send messages to ask for it. Instead, the actor that
//! owns the state publishes it with a [`Publisher`].

mod arbiter;
mod blocking;
mod clock;
mod context;
mod driver;
mod kept_views;
mod mailbox;
mod pool;
mod published;
mod runtime;
mod share;
mod supervise;
mod throttle;
mod ticks;
mod unsent;

pub use arbiter::Arbiters;
pub use blocking::run_blocking;
pub use clock::Clock;
pub(crate) use clock::timer_now;
pub use context::Context;
pub use driver::{Actor, Driver};
pub use kept_views::{KeptView, KeptViews};
pub use mailbox::{
    Answer, Inbox, Mailbox, MailboxRegistry, MailboxStats, SendError, ThreadInbox, ThreadMailbox,
};
pub use pool::{Held, Holder, Pool, Registration, Stall, Stalled};
pub use published::{Published, Publisher};
pub use runtime::Runtime;
pub use share::{Permit, REQUEST_OVERHEAD_BYTES, Share};
pub use supervise::{FatalReport, fail_stop, panic_text};
pub use throttle::Throttle;
pub use ticks::ticks;
pub use unsent::{COUNTED_BYTES_MIN, UnsentBytes};

/// The time after which a client's request fails with a timeout. As in etcd, this is five seconds
/// for queueing and disk I/O, plus twice the election timeout.
pub fn request_timeout(election_timeout: std::time::Duration) -> std::time::Duration {
    std::time::Duration::from_secs(5) + 2 * election_timeout
}
