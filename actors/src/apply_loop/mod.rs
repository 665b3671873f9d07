//! ApplyLoop: turns committed entries into operations, in log order.
//!
//! Owns the cluster's state (members, alarms, version, users) and the simple tokens. The cluster's
//! state decides the effect of an entry: for example, an alarm makes a put fail.
//!
//! Receives committed entries from RaftNode, and reports of token use from the network services.
//!
//! For each batch of entries, ApplyLoop first sends the membership changes to RaftNode and
//! PeerTransport. It then sends the operations to Mvcc. Finally, it wakes Compactor if the batch
//! has a compaction.
//!
//! Never answers a client. Even when ApplyLoop has decided an operation's outcome itself, Mvcc
//! sends the answer. Clients are thus answered in log order, and only after readers can see the
//! change.

mod actor;
mod auth;
mod core;
mod membership;
mod tokens;

use castd_storage::snapshot::ReceivedSnapshot;
use castd_storage::{LogIndex, Term};
use raft::eraftpb::Entry;

pub use actor::{ApplyEdges, ApplyLoop};
pub use core::{ApplyCore, Plan};
pub use tokens::{SimpleTokens, TokenChange, TokenUse, split_token};

use crate::mvcc::Reply;

/// Messages to ApplyLoop. RaftNode sends its messages in log order.
#[derive(Debug)]
pub enum ApplyMessage {
    /// Apply these entries.
    Committed(Committed),
    /// Replace the whole state with the state from a snapshot.
    Install(Install),
    /// Revoke the tokens of all logins up to and including this log index, and then reply. Affects
    /// only this member.
    RevokeTokens(LogIndex, tokio::sync::oneshot::Sender<()>),
}

/// A snapshot that raft has accepted.
#[derive(Debug)]
pub struct Install {
    /// The index of the snapshot's last entry.
    pub index: LogIndex,
    /// The term of the snapshot's last entry.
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
