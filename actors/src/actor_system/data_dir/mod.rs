//! Opens and creates a member's data: its raft log and its checkpoints.
//!
//! This code runs before the actors start, or in a tool while the member is stopped. [`open`]
//! returns the state that [`crate::actor_system`] hands to the actors.

mod create;
mod directories;
mod force_new;
mod offline;
mod open;
#[cfg(test)]
mod open_tests;
mod read_only;
mod salvage;
#[cfg(any(test, feature = "sim"))]
pub mod sim;

pub use create::create;
#[cfg(any(test, feature = "sim"))]
use directories::DataDir;
pub use directories::{OpenError, RealDataDir};
pub use offline::{ReplayError, open_stopped};
#[cfg(any(test, feature = "sim"))]
use open::open_in;
pub use open::{InitialState, Opened, has_checkpoint, open};
pub use read_only::{MemberFiles, repeat_while_changing};
pub use salvage::{LostWrites, Salvaged};
