//! Output of RaftCore, which RaftNode sends to the other actors.

use castd_storage::snapshot::ReceivedSnapshot;
use castd_storage::wal::{Append, SnapshotMarker};
use castd_storage::{LogIndex, Term};
use raft::eraftpb::Message;

use crate::messages::apply_loop::Committed;
use crate::messages::raft_node::RaftStatus;

/// What RaftNode has to do after a step of RaftCore. `S` is the type of the state machine's data in
/// a received snapshot.
#[derive(Debug)]
pub struct Effects<S = ReceivedSnapshot> {
    /// A record that tells the WAL that the log now continues after an installed snapshot. It must
    /// be sent to the WAL before `appends`.
    pub marker: Option<SnapshotMarker>,
    /// Appends to send to the WAL, in order.
    pub appends: Vec<Append>,
    /// Batches of committed entries to send to ApplyLoop, in order.
    pub committed: Vec<Committed>,
    /// A snapshot that ApplyLoop must install. Must be sent after `committed`.
    pub install: Option<AcceptedSnapshot<S>>,
    /// Raft messages to send to the peers.
    pub messages: Vec<Message>,
    /// Tells the WAL that the entries up to this index are no longer needed.
    pub release: Option<LogIndex>,
    /// The new status, if it changed.
    pub status: Option<RaftStatus>,
    /// The reason for a fatal error, after which this member must exit.
    pub fatal: Option<String>,
}

impl<S> Default for Effects<S> {
    fn default() -> Self {
        Self {
            marker: None,
            appends: Vec::new(),
            committed: Vec::new(),
            install: None,
            messages: Vec::new(),
            release: None,
            status: None,
            fatal: None,
        }
    }
}

/// A received snapshot that raft has accepted.
#[derive(Debug)]
pub struct AcceptedSnapshot<S> {
    /// The last index that the snapshot covers.
    pub index: LogIndex,
    /// The term of the entry at `index`.
    pub term: Term,
    /// The state machine's data at `index`.
    pub state: S,
}
