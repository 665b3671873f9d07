//! Messages that RaftNode receives.

use bytes::Bytes;
use castd_storage::snapshot::ReceivedSnapshot;
use castd_storage::{Error, LogIndex, MemberId, Term};
use raft::eraftpb::{ConfChange, Message};
use tokio::sync::oneshot;

use crate::mvcc::Reply;

/// A request from one of this member's gRPC services or from another actor.
#[derive(Debug)]
pub enum RaftMessage {
    /// Replicate and apply an entry.
    Propose(Propose),
    /// Prepare a linearizable read. RaftNode replies once this member has applied all entries that
    /// were committed when the request arrived.
    ReadIndex(ReadReply),
    /// Reply once a majority has confirmed the current leader. Unlike `ReadIndex`, this does not
    /// wait until entries are applied.
    ConfirmLeader(ReadReply),
    /// Replicate and apply a membership change.
    ChangeMembers(ProposeMembers),
    /// Transfer the leadership from this member to another member.
    TransferLeader {
        /// The new leader's id; [`MemberId::NONE`] for the most up-to-date voter that is reachable.
        to: MemberId,
        /// Receives the outcome.
        reply: oneshot::Sender<Result<(), Error>>,
    },
    /// Write the commit index to the WAL now, unless other appends are in progress.
    WriteCommit(oneshot::Sender<()>),
    /// Start (`true`) or end (`false`) this member's quarantine. A quarantined member's data may be
    /// wrong, so it avoids leading and sends no snapshots.
    SetQuarantined(bool),
    /// Report that the only voter's data directory is gone (`true`) or back (`false`).
    SetDirectoryLost(bool),
    /// Report how far the other members have replicated the log.
    Progress {
        /// Receives the id of every peer, with the last log index that the peer is known to have.
        /// Receives [`Error::NotLeader`] if this member is not the leader.
        reply: oneshot::Sender<Result<Vec<(MemberId, LogIndex)>, Error>>,
    },
}

/// Input from PeerTransport. `S` is the type of the state machine's data in a received snapshot.
/// Tests substitute a type of their own.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a mailbox of a few hundred holds them")]
pub enum RaftInbound<S = ReceivedSnapshot> {
    /// Raft messages from one peer, in order.
    Step(Vec<Message>),
    /// A snapshot that was received completely.
    Snapshot {
        /// The raft message of type `MsgSnapshot`. It has only the snapshot's metadata; the data is
        /// in `state`.
        message: Message,
        /// The state machine's data.
        state: S,
        /// Keeps the sender's RPC open until this value is dropped.
        hold: SnapshotHold,
    },
    /// Messages to this peer are being lost.
    Unreachable(MemberId),
    /// All connections to and from a peer are closed, and the peer refuses new connections. Its
    /// process has probably ended, although a firewall or a proxy can cause the same symptoms.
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

/// A guard that keeps the leader's snapshot RPC open. While that RPC is open, the leader sends no
/// entries to this member. RaftNode drops the guard once the snapshot is installed and durable, or
/// once the snapshot turns out to be unnecessary.
#[derive(Debug)]
pub struct SnapshotHold {
    _released: oneshot::Sender<()>,
}

impl SnapshotHold {
    /// Creates a hold, and a receiver that completes with an error when the hold is dropped.
    pub fn new() -> (Self, oneshot::Receiver<()>) {
        let (sender, receiver) = oneshot::channel();
        (Self { _released: sender }, receiver)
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
    /// The encoded request. Its header contains `id` too.
    pub data: Bytes,
    /// If set, the proposal fails unless this member appends it to the log as the leader of this
    /// term.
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

/// A report from another actor that it has finished some work. RaftNode limits how much unfinished
/// work WalWriter and ApplyLoop may have, so after a report it may be able to send them more work.
#[derive(Clone, Debug, PartialEq)]
pub enum RaftCompletion {
    /// The WAL has durably stored all appends up to the raft `Ready` numbered `ready`.
    Persisted {
        /// The number of the last durable `Ready`.
        ready: u64,
    },
    /// The state machine has applied the log up to `index`.
    Applied {
        /// The last applied index.
        index: LogIndex,
    },
    /// A checkpoint (the state machine's data on disk) is completely written. It covers the log up
    /// to `index`.
    CheckpointWritten {
        /// The last index that the checkpoint covers.
        index: LogIndex,
    },
    /// The snapshot at this index has replaced the state machine's data, and is durable.
    Installed {
        /// The snapshot's index.
        index: LogIndex,
    },
    /// Committed membership changes that ApplyLoop has validated. ApplyLoop marks a rejected change
    /// by setting its `node_id` to 0.
    ///
    /// This message arrives before the `Applied` message for the same entries, because ApplyLoop
    /// sends it before passing the entries to Mvcc.
    ConfChanges(Vec<ConfChange>),
}
