//! ApplyLoop: turns committed entries into operations, in log order.
//!
//! Owns the cluster's state (members, alarms, version, users), which decides what an entry does,
//! and the simple tokens. Receives committed entries from RaftNode, and uses of tokens from the
//! services. Sends membership changes to RaftNode and PeerTransport, then the batch of operations
//! to Mvcc, and then notifies Compactor of compactions.
//!
//! Never answers a client. Even the outcomes that ApplyLoop decides go through Mvcc, so that
//! clients are answered in log order, and after the view has the change.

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
    /// Replace the whole state with a snapshot's.
    Install(Install),
    /// Revoke the tokens of all logins up to this log index on this member, and then reply.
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

/// A committed entry and the reply to its proposer.
#[derive(Debug)]
pub struct CommittedEntry {
    /// The entry.
    pub entry: Entry,
    /// Answers the proposer, if the entry was proposed on this member.
    pub reply: Option<Reply>,
}
