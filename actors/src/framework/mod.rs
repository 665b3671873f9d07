//! What all actors use: mailboxes, the driver, supervision, published snapshots, and the error table of
//! [`castd_storage`]. Nothing here decides anything about data.

mod arbiter;
mod blocking;
mod clock;
mod context;
mod driver;
mod mailbox;
mod published;
mod runtime;
mod share;
mod supervise;
mod throttle;
mod ticks;

#[cfg(feature = "fault-injection")]
pub use castd_storage::inject_fault;
pub use castd_storage::{Code, Error, InjectedFault, is_injected};

pub use arbiter::named_arbiter;
pub use blocking::run_blocking;
pub use clock::Clock;
pub(crate) use clock::timer_now;
pub use context::Context;
pub use driver::{Actor, Driver};
pub use mailbox::{
    Answer, Credits, Inbox, Mailbox, MailboxRegistry, MailboxStats, Permit, REQUEST_OVERHEAD_BYTES,
    SendError, ThreadInbox, ThreadMailbox,
};
pub use published::{Published, Publisher};
pub use runtime::Runtime;
pub use share::Share;
pub use supervise::{FatalReport, fail_stop, panic_text};
pub use throttle::Throttle;
pub use ticks::ticks;

/// How long a request may take until its client gets a timeout, as in etcd: five seconds for
/// queues and the disk, and two elections.
pub fn request_timeout(election: std::time::Duration) -> std::time::Duration {
    std::time::Duration::from_secs(5) + 2 * election
}
