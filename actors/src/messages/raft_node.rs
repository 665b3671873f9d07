//! The messages to RaftNode, and the status that it publishes.
//!
//! RaftNode has three mailboxes, so that neither clients nor peers can crowd out a completion.
//!
//! | message | sent by | when the mailbox is full |
//! |---|---|---|
//! | [`RaftMessage`]: `Propose`, `ChangeMembers`, `ReadIndex` | a [`Proposer`](super::proposer::Proposer), and the read batches of the network threads | the request fails with `TooManyRequests` |
//! | `ConfirmLeader`, `ReadIndex` | LeaseManager | it asks again after a pause |
//! | `TransferLeader`, `Progress`, `WriteCommit` | the services, the handler of a peer's request, and the member's shutdown. StorageMonitor also sends `TransferLeader` | the request fails, and is not repeated |
//! | `SetQuarantined` | ClusterMonitor | its next tick sends it again |
//! | `SetDirectoryLost` | StorageMonitor | its next inspection sends it again |
//! | [`RaftInbound`]: `Step`, `Snapshot` | PeerTransport's service | the service stops reading from the peer. Over rafthttp, it drops the message after a timeout, which is one tick if the peer runs etcd |
//! | `Connected`, `Disconnected`, `Gone`, `EtcdPeers`, `SnapshotSent` | PeerTransport | the message waits for room |
//! | `Unreachable` | PeerTransport | the next lost message sends it again |
//! | [`RaftCompletion`]: `Persisted` | WalWriter | never full: see [`APPEND_WINDOW`] |
//! | `ConfChanges` | ApplyLoop | never full: see [`COMMIT_WINDOW`] |
//! | `Applied` | Mvcc | never full: see [`COMMIT_WINDOW`] |
//! | `CheckpointWritten`, `Installed` | Mvcc | never full: one checkpoint is written at a time |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_storage::snapshot::ReceivedSnapshot;
use castd_storage::{Error, LogIndex, MemberId, Term};
use raft::eraftpb::{ConfChange, Message};
use tokio::sync::oneshot;

use super::reply::Reply;
use crate::framework::Published;

/// Maximum number of appends that were sent to WalWriter and are not durable yet.
pub const APPEND_WINDOW: usize = 64;

/// Maximum number of batches that were sent to ApplyLoop and are not applied yet.
pub const COMMIT_WINDOW: usize = 64;

/// Maximum number of committed entries that may wait to be applied. Above this number, client
/// requests are refused, as in etcd.
const APPLY_BACKLOG_MAX: u64 = 5000;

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
    /// Raft messages can reach this peer, over a new connection. Any earlier connection has ended.
    Connected(MemberId),
    /// Raft messages can no longer reach this peer.
    Disconnected(MemberId),
    /// The first peer that runs etcd was found (`true`), or the last one is gone (`false`).
    EtcdPeers(bool),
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
    /// The WAL has written all appends up to the raft `Ready` numbered `ready`, and has synced the
    /// appends that need a sync.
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

/// The state of raft on this member. RaftNode publishes it after each change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The leader's member id; [`MemberId::NONE`] when no leader is known.
    pub leader: MemberId,
    /// Whether this member leads.
    pub is_leader: bool,
    /// Whether this member is the leader and was elected before its election timeout would have
    /// expired. Such an early election starts when the previous leader is reported as gone.
    pub is_elected_early: bool,
    /// Whether this member leads, and has put off its quorum check for longer than a sync takes.
    pub is_quorum_overdue: bool,
    /// Whether this member is a learner, or otherwise not a voter.
    pub is_learner: bool,
    /// The current term.
    pub term: Term,
    /// The last committed index.
    pub committed: LogIndex,
    /// The last index that the state machine has applied.
    pub applied: LogIndex,
    /// Number of leader elections seen, the first one included.
    pub leader_changes: u64,
    /// Number of voters, as of the last applied membership change.
    pub voters: u64,
    /// Number of learners, as of the last applied membership change.
    pub learners: u64,
    /// Number of read index requests that timed out, plus the number of answers that came too late.
    pub slow_read_indexes: u64,
    /// Number of read index requests that failed because the leader changed.
    pub failed_read_indexes: u64,
    /// Number of append messages dropped because this member's disk or state machine was too
    /// far behind.
    pub refused_appends: u64,
    /// Whether this member, while it was the leader, committed its own removal, and is still
    /// telling a follower about that commit.
    pub is_repeating_removal: bool,
    /// Whether appends wait for this member's disk, and none has finished for a request timeout.
    pub is_stalled: bool,
    /// Whether this member is stalled while the other members commit entries.
    pub is_left_behind: bool,
    /// Whether this member refuses writes, because it is the only voter and its directory is gone.
    pub is_directory_lost: bool,
    /// On the leader, the ids of the leases whose revocation is in its log, but not applied yet.
    pub unapplied_revocations: Arc<BTreeSet<i64>>,
}

impl RaftStatus {
    /// Whether this member has a leader, and its disk lets it learn of the leader's changes.
    pub fn keeps_up_with_leader(&self) -> bool {
        self.leader != MemberId::NONE && !self.is_left_behind
    }

    /// Whether client requests must be refused because too many committed entries wait to be
    /// applied.
    pub fn is_apply_overloaded(&self) -> bool {
        self.committed > self.applied + APPLY_BACKLOG_MAX
    }
}

impl Published<RaftStatus> {
    /// Waits until this member's leader is no longer `leader`. Losing the leader counts as a
    /// change.
    pub(crate) async fn wait_for_leader_change(&self, leader: MemberId) {
        // This cannot fail, because `self` keeps the channel open.
        let _ = self.subscribe().wait_for(|status| status.leader != leader).await;
    }
}

/// The interval between two read index requests while earlier requests are unanswered.
///
/// The interval grows with the number of `unanswered` requests. This limits that number to about 10
/// at a round-trip time of 50 ms, and to about 35 at 600 ms.
pub(crate) fn read_spacing(unanswered: usize) -> Duration {
    const MICROS_PER_REQUEST: u64 = 500;
    const MICROS_MIN: u64 = 4000;
    Duration::from_micros((MICROS_PER_REQUEST * unanswered as u64).max(MICROS_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apply_is_overloaded_when_more_than_5000_committed_entries_wait() {
        let status = |committed| RaftStatus {
            committed: LogIndex::new(committed),
            applied: LogIndex::new(100),
            ..RaftStatus::default()
        };
        assert!(!status(5100).is_apply_overloaded());
        assert!(status(5101).is_apply_overloaded());
    }
}
