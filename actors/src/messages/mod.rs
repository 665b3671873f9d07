//! Everything that actors say to each other. An actor knows the others only through this module.
//!
//! Each actor has one file, with the messages that it receives and the state that it publishes. A
//! table at the top of the file says who sends each message, and what happens when the mailbox is
//! full. `actor_system/mailboxes.rs` has the capacities.
//!
//! An event is a message. A value of which only the newest version matters is
//! [published](crate::framework::Published) instead.
//!
//! [`proposer`], [`reply`], [`budgets`], [`audit_log`] and [`exit`] belong to no single actor.

pub mod apply_loop;
pub mod audit_log;
pub mod budgets;
pub mod checkpointer;
pub mod cluster_monitor;
pub mod compactor;
pub mod exit;
pub mod lease_manager;
pub mod mvcc;
pub mod peer_transport;
pub mod proposer;
pub mod raft_node;
pub mod reply;
pub mod storage_monitor;
pub mod wal_writer;
pub mod watch_hub;
