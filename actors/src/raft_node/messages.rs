//! Messages that RaftNode receives.

use bytes::Bytes;
use raft::eraftpb::{ConfChange, Message};
use tokio::sync::oneshot;

use crate::framework::Error;
use crate::mvcc::Reply;
use crate::snapshot::ReceivedSnapshot;
use crate::{LogIndex, MemberId, Term};

/// A request of this member's services or of another actor.
#[derive(Debug)]
pub enum RaftMessage {
    /// Replicate and apply an entry.
    Propose(Propose),
    /// Reply when everything committed by now is applied.
    ReadIndex(ReadReply),
    /// Reply when a majority has confirmed the leader, however many entries wait to be applied.
    ConfirmLeader(ReadReply),
    /// Replicate and apply a membership change.
    ChangeMembers(ProposeMembers),
    /// Transfer the leadership from this member to another member.
    TransferLeader {
        /// The new leader's id; [`MemberId::NONE`] for the most up-to-date voter that is reachable.
        to: MemberId,
        /// The outcome.
        reply: oneshot::Sender<Result<(), Error>>,
    },
    /// Write the commit index now, unless other appends are under way.
    WriteCommit(oneshot::Sender<()>),
    /// Whether this member must avoid leading and send no snapshot, because its data may be wrong.
    SetQuarantined(bool),
    /// Tell how far the other members have replicated the log.
    Progress {
        /// The last index that each other member is known to have, by id;
        /// [`Error::NotLeader`] when this member does not lead.
        reply: oneshot::Sender<Result<Vec<(MemberId, LogIndex)>, Error>>,
    },
}

/// Input from PeerTransport. `S` is the state of a received snapshot; tests use their own type.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a mailbox of a few hundred holds them")]
pub enum RaftInbound<S = ReceivedSnapshot> {
    /// raft messages of one peer, in order.
    Step(Vec<Message>),
    /// A snapshot that was received completely.
    Snapshot {
        /// raft's message; its snapshot carries no data.
        message: Message,
        /// The state.
        state: S,
        /// Keeps the sender's call open until the hold is dropped.
        hold: SnapshotHold,
    },
    /// Messages to this peer are being lost.
    Unreachable(MemberId),
    /// All connections to and from a peer are closed, and it refuses new connections. Its process
    /// has probably ended, but a firewall or a proxy looks the same.
    Gone {
        /// The member's id.
        peer: MemberId,
        /// Whether the peer ran etcd when it was last connected.
        runs_etcd: bool,
    },
    /// The outcome of sending a snapshot.
    SnapshotSent {
        /// The receiver's id.
        to: MemberId,
        /// Whether the snapshot was received.
        arrived: bool,
    },
}

/// Keeps the call that sent a snapshot open. It is dropped when the snapshot is installed and
/// durable, or is not needed: until then, the sender's raft sends this member no entries.
#[derive(Debug)]
pub struct SnapshotHold {
    _released: oneshot::Sender<()>,
}

impl SnapshotHold {
    /// Creates a hold, and a receiver that completes with an error when the hold is dropped.
    pub fn new() -> (Self, oneshot::Receiver<()>) {
        let (released, release) = oneshot::channel();
        (Self { _released: released }, release)
    }
}

/// A proposal that changes the membership.
#[derive(Debug)]
pub struct ProposeMembers {
    /// The change. Its `id` must be unique, like [`Propose::id`].
    pub change: ConfChange,
    /// Receives the outcome.
    pub reply: Reply,
}

/// A proposal.
#[derive(Debug)]
pub struct Propose {
    /// Unique among all proposals of this member, also after a restart.
    pub id: u64,
    /// The encoded request, with this id.
    pub data: Bytes,
    /// Fails the proposal unless this member appends it to the log as the leader of this term.
    pub only_in_term: Option<Term>,
    /// Receives the outcome.
    pub reply: Reply,
}

/// Receives the outcome of a read index request.
#[derive(Debug)]
pub struct ReadReply(pub oneshot::Sender<Result<(), Error>>);

impl ReadReply {
    /// Sends the outcome.
    pub fn send(self, outcome: Result<(), Error>) {
        // The client may be gone; ignore the error.
        let _ = self.0.send(outcome);
    }
}

/// Progress of another actor; makes room in a window.
#[derive(Clone, Debug, PartialEq)]
pub enum RaftCompletion {
    /// The WAL has made everything up to this ready durable.
    Persisted {
        /// The ready's number.
        ready: u64,
    },
    /// The state machine has applied the log up to here.
    Applied {
        /// The last applied index.
        index: LogIndex,
    },
    /// A complete checkpoint covers the log up to here.
    CheckpointWritten {
        /// The last index that the checkpoint covers.
        index: LogIndex,
    },
    /// The snapshot at this index has durably replaced the state machine.
    Installed {
        /// The snapshot's index.
        index: LogIndex,
    },
    /// Committed membership changes that ApplyLoop has validated. Rejected changes have node id 0.
    /// ApplyLoop sends this before it passes the batch to Mvcc, so it arrives before the batch's
    /// `Applied`.
    ConfChanges(Vec<ConfChange>),
}
