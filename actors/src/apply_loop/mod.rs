//! ApplyLoop: turns committed entries into operations, in log order.
//!
//! Owns the cluster's state (members, alarms, version, users) and the simple tokens. The cluster's
//! state decides the effect of an entry: for example, an alarm makes a put fail.
//!
//! Receives committed entries and snapshots from RaftNode, and reports of token use from the
//! network services.
//!
//! For each batch of entries, ApplyLoop first sends the membership changes to RaftNode and
//! PeerTransport. It then sends the operations to Mvcc. Finally, it wakes Compactor if the batch
//! has a compaction. It publishes the simple tokens and the v2 store. When it applies the removal
//! of this member, it sends `Exit::Removed`.
//!
//! Never answers a client. Even when ApplyLoop has decided an operation's outcome itself, Mvcc
//! sends the answer. Clients are thus answered in log order, and only after readers can see the
//! change.

mod actor;
mod auth;
mod core;
mod describe;
mod membership;
mod tokens;

pub use actor::{ApplyEdges, ApplyLoop};
pub use core::{ApplyCore, Plan};
