//! ApplyLoop: turns committed entries into operations, in log order.
//!
//! Owns the cluster's state (members, alarms, version, users) and the simple tokens. The cluster's
//! state decides the effect of an entry: for example, an alarm makes a put fail. Receives committed
//! entries from RaftNode. Receives reports from the network services that a token was used. Sends,
//! in this order: membership changes to RaftNode and PeerTransport, the batch of operations to
//! Mvcc, and notice of compactions to Compactor.
//!
//! Never answers a client. Even when ApplyLoop has decided an operation's outcome itself, Mvcc
//! sends the answer. Clients are thus answered in log order, and only after readers can see the
//! change.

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
use crate::{LogIndex, Term};

/// Messages to ApplyLoop. RaftNode sends its messages in log order.
#[derive(Debug)]
pub enum ApplyMessage {
    /// Apply these entries.
    Committed(Committed),
    /// Replace the whole state with the state from a snapshot.
    Install(Install),
    /// On this member only, revoke the tokens whose login entry is at or before this log index.
    /// Then reply.
    RevokeTokens(LogIndex, tokio::sync::oneshot::Sender<()>),
}

/// A snapshot that raft has accepted.
#[derive(Debug)]
pub struct Install {
    /// The index of the snapshot's last entry.
    pub index: LogIndex,
    /// The term of that entry.
    pub term: Term,
    /// The snapshot's state.
    pub state: ReceivedSnapshot,
}

/// A batch of committed entries, in order.
#[derive(Debug)]
pub struct Committed {
    /// The entries.
    pub entries: Vec<CommittedEntry>,
}

/// A committed entry, with the channel on which its proposer waits for the outcome.
#[derive(Debug)]
pub struct CommittedEntry {
    /// The entry.
    pub entry: Entry,
    /// Answers the proposer, if the entry was proposed on this member.
    pub reply: Option<Reply>,
}
