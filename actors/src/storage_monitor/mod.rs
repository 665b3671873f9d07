//! StorageMonitor: decides what a failure of the member's storage means for the member.
//!
//! **Owns** that decision, which is one table in `core.rs`: warn, hand over, refuse writes, or exit.
//!
//! **Receives** the damaged values that reads have found. It inspects the member's directories
//! itself, because writes to open files succeed even when no later start would find them.
//!
//! **Sends** RaftNode whether to refuse writes or to hand over the leadership, and the member's
//! [`Exit`](crate::messages::exit::Exit).
//!
//! **Never** waits for the disk.

mod actor;
mod core;

pub use actor::{StorageEdges, StorageMonitor, StorageSettings};
