//! A simulated castd cluster in one thread. Everything that happens follows from a seed.
//!
//! The members are the actors that run in production: [`castd_actors::actor_system::assemble`]
//! creates them with their bounded mailboxes. Instead of threads, the world runs one turn of one
//! actor at a time, in virtual time. Disks, network, clocks and clients are simulated. Two runs
//! of a seed are identical to the byte.

#![forbid(unsafe_code)]

mod clients;
mod coverage;
mod fault;
mod keys;
mod liveness;
mod member;
mod panics;
mod plan;
mod random;
mod request;
mod run;
pub mod script;
mod shrink;
mod time;
mod trace;
mod world;

#[cfg(feature = "fault-injection")]
pub use castd_storage::InjectedFault;
pub use coverage::{Counts, Coverage};
pub use plan::Profile;
pub use run::{Outcome, Settings, run};
pub use shrink::{Attempt, Verdict, shrink, shrink_with};
pub use time::{Nanos, SECOND};

/// Reads of a simulated disk take no time.
#[expect(clippy::disallowed_methods, reason = "nothing else runs meanwhile")]
const WAIT: castd_storage::block_file::MayWait =
    castd_storage::block_file::MayWait::on_this_thread();
