//! RaftNode: the actor that runs the Raft protocol for this member.
//!
//! Owns the state of raft-rs, and the recent part of the raft log in memory. Receives proposals,
//! read requests, raft messages from peers, changes of connections, ticks, and *completions*. A completion reports that the
//! WAL has made appends durable, that Mvcc has applied entries, or that a checkpoint was written.
//! Sends appends to WalWriter, committed entries to ApplyLoop and messages to PeerTransport, and
//! publishes [`RaftStatus`](crate::messages::raft_node::RaftStatus).
//!
//! Never does I/O, and never waits. A *window* limits how many appends may be outstanding at
//! WalWriter, and another window does the same for committed entries at ApplyLoop. While a window
//! is full, further work for that actor stays in RaftNode.
//!
//! [`RaftCore`] connects raft-rs with smaller state machines, each in a file of its own:
//! `elections`, `failover`, `slow_disks`, `quarantine`, `proposals`, `read_index`, `snapshots`,
//! `membership`, `removal`, `revocations` and `flow_control`. `campaign` decides whether this member
//! may campaign, and `handover` begins each transfer of the leadership. `log_writes` holds messages
//! back until the log is durable, and `applies` paces the committed entries.
//! Only `internals` changes the fields of raft-rs. All of these count time in
//! heartbeat intervals; see `tick`.

mod acknowledgements;
mod actor;
mod applies;
mod campaign;
mod coalesce;
mod core;
mod effects;
mod elections;
mod failover;
mod flow_control;
mod handover;
mod internals;
mod invariants;
mod log_store;
mod log_writes;
mod logger;
mod membership;
mod metrics;
mod proposals;
mod quarantine;
mod read_index;
mod removal;
mod revocations;
mod settings;
mod slow_disks;
mod snapshots;
mod status;
#[cfg(test)]
mod tests;
mod tick;
mod typed;
mod validation;
mod voters;

pub use actor::{RaftEdges, RaftNode};
pub use core::RaftCore;
#[cfg(test)]
pub(crate) use effects::Effects;
pub use log_store::LogStore;
pub use metrics::RaftMetrics;
pub use settings::RaftSettings;
pub use tick::Ticks;
