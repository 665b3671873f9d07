//! Output of RaftCore, which RaftNode sends to the other actors.

use raft::eraftpb::Message;

use super::status::RaftStatus;
use crate::apply_loop::Committed;
use crate::snapshot::ReceivedSnapshot;
use crate::wal_writer::{Append, SnapshotMarker};
use crate::{LogIndex, Term};

/// What RaftNode has to do after a step. `S` is the state of a received snapshot.
#[derive(Debug)]
pub struct Effects<S = ReceivedSnapshot> {
    /// For the WAL, before the appends: the log continues after a snapshot.
    pub marker: Option<SnapshotMarker>,
    /// For the WAL, in order.
    pub appends: Vec<Append>,
    /// For ApplyLoop, in order.
    pub committed: Vec<Committed>,
    /// For ApplyLoop, after the committed entries.
    pub install: Option<AcceptedSnapshot<S>>,
    /// For the peers.
    pub messages: Vec<Message>,
    /// For the WAL: the log up to this index is no longer needed.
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
    /// The term of that index.
    pub term: Term,
    /// The state.
    pub state: S,
}
