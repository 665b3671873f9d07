//! ApplyLoop: turns committed entries into operations, in log order.
//!
//! Owns the cluster's state (members, alarms, version, users), which decides what an entry does,
//! and the simple tokens.
//! Receives committed entries from RaftNode, and uses of tokens from the services. Sends batches of operations to Mvcc, and tells
//! Compactor of compactions. Before that, it sends membership changes to RaftNode and
//! PeerTransport. Never answers a client: outcomes that it decides go through Mvcc like all
//! others, so that clients are answered in log order, after the view has the change.

mod actor;
mod auth;
mod core;
mod membership;
mod tokens;

use raft::eraftpb::Entry;

pub use actor::{ApplyEdges, ApplyLoop};
pub use core::{ApplyCore, Plan};
pub use tokens::{SimpleTokens, TokenChange, TokenUse, split_token};

use crate::mvcc::Reply;
use crate::snapshot::ReceivedSnapshot;

/// Messages to ApplyLoop. Those of RaftNode are in log order.
#[derive(Debug)]
pub enum ApplyMessage {
    /// Apply these entries.
    Committed(Committed),
    /// Replace the whole state with a snapshot's.
    Install(Install),
    /// Revoke the tokens of all logins up to this log index on this member, and then reply.
    RevokeTokens(u64, tokio::sync::oneshot::Sender<()>),
}

/// A snapshot that raft has accepted.
#[derive(Debug)]
pub struct Install {
    /// The index of its last entry.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The snapshot's state.
    pub state: ReceivedSnapshot,
}

/// A batch of committed entries, in order.
#[derive(Debug)]
pub struct Committed {
    /// The entries.
    pub entries: Vec<CommittedEntry>,
}

/// A committed entry and the reply to its proposer.
#[derive(Debug)]
pub struct CommittedEntry {
    /// The entry.
    pub entry: Entry,
    /// Answers the proposer, if the entry was proposed on this member.
    pub reply: Option<Reply>,
}
