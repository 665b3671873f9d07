//! The messages to PeerTransport, and the status that it publishes.
//!
//! | message | sent by | when the mailbox is full |
//! |---|---|---|
//! | `Send` | RaftNode | the raft messages are dropped, and raft sends them again |
//! | `Members` | the member's startup, and then ApplyLoop | ApplyLoop sends the newest members once there is room |
//! | `Ask` | LeaseManager, ClusterMonitor, and the services | the question fails with `TooManyRequests` |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use castd_proto::castdpb::{Answer, Question, question};
use castd_storage::auth::Secret;
use castd_storage::cluster::ClusterState;
use castd_storage::mixed::Program;
use castd_storage::mvcc::KeyBudget;
use castd_storage::{Error, EtcdVersion, MemberId, Term};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::oneshot;

use crate::framework::Mailbox;

/// Messages to PeerTransport.
#[derive(Debug)]
pub enum PeerMessage {
    /// Raft messages to send, in order. Any of them may be lost. The data of a `MsgSnapshot` is
    /// exported from the store (Mvcc) only when the snapshot is sent, so the data may be newer than
    /// the index in the message.
    Send(Vec<Message>),
    /// The current and the removed members of the cluster.
    Members(Arc<ClusterState>),
    /// Sends a request, such as a lease renewal, to another member.
    ///
    /// `reply` always gets a result, at the latest after the request timeout. Only a hash request to
    /// a peer that runs etcd may take longer. If the member does not answer, the result is:
    ///
    /// - [`Error::NoLeader`] if the request was never sent;
    /// - [`Error::Timeout`] if the member may have handled the request.
    Ask {
        /// The member that should answer.
        to: MemberId,
        /// The request, such as a lease renewal.
        question: Question,
        /// The auth token of the client on whose behalf the request is sent. etcd checks the token
        /// before it promotes a learner.
        token: Option<Secret>,
        /// Receives the answer.
        reply: oneshot::Sender<Result<Answer, Error>>,
    },
}

/// Sends a request (`question`) to the member `to` through PeerTransport, and waits for the answer.
/// `token` is the client's auth token, if the request is made on behalf of a client.
pub(crate) async fn ask_peer(
    transport: &Mailbox<PeerMessage>,
    to: MemberId,
    question: question::Question,
    token: Option<Secret>,
) -> Result<Answer, Error> {
    // Wrap the `oneof` value in its protobuf message.
    let question = Question { question: Some(question) };
    transport.try_ask(|reply| PeerMessage::Ask { to, question, token, reply }).await?
}

/// A class of raft messages with its own queue and connection, so that large messages never delay
/// urgent messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Heartbeats, elections, read indexes, and their responses. These messages are small, and are
    /// useless if they arrive late.
    Urgent,
    /// Entries and their acknowledgements.
    Bulk,
    /// Snapshots.
    Snapshot,
}

impl Lane {
    /// The lane of a message type; `None` for messages that raft only sends to itself.
    pub fn of(kind: MessageType) -> Option<Self> {
        match kind {
            MessageType::MsgAppend | MessageType::MsgAppendResponse | MessageType::MsgPropose => {
                Some(Self::Bulk)
            }
            MessageType::MsgSnapshot => Some(Self::Snapshot),
            MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp => Some(Self::Urgent),
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgTransferLeader
            | MessageType::MsgCheckQuorum => None,
        }
    }
}

/// The reachability of the other members.
#[derive(Clone, Debug, Default)]
pub struct PeerStatus {
    /// The members that are reachable ("active"), each with the time at which it became active.
    pub active_since: BTreeMap<MemberId, Instant>,
    /// The program (castd or etcd) that each peer ran when it was last connected. This map may
    /// influence which entries are proposed. It must never influence how an entry is applied,
    /// because all members must apply an entry in the same way.
    pub programs: BTreeMap<MemberId, Program>,
    /// The memory limit for keys that each peer has announced last.
    pub key_budgets: BTreeMap<MemberId, KeyBudget>,
    /// The peers whose links are down because entries do not get through. The value is a term: raft
    /// messages to or from that peer are dropped if their term is the same or older.
    pub down_until_term: BTreeMap<MemberId, Term>,
    /// Whether a peer has reported that this member was removed from the cluster.
    pub removed: bool,
}

impl PeerStatus {
    /// Whether a message to or from `peer` must be dropped because the link to `peer` is down. The
    /// messages of a new election are not dropped, because they have a higher term.
    ///
    /// Of the incoming messages, only those in etcd's protocol are checked. In that protocol, only
    /// the receiver notices that entries do not arrive, so the sender keeps sending heartbeats.
    pub(crate) fn drops(&self, peer: MemberId, message: &Message) -> bool {
        let Some(down_until_term) = self.down_until_term.get(&peer) else { return false };
        Term::new(message.term) <= *down_until_term
    }

    /// Whether this peer ran etcd when it was last connected.
    pub fn runs_etcd(&self, peer: MemberId) -> bool {
        matches!(self.programs.get(&peer), Some(Program::Etcd(_)))
    }

    /// The oldest version of etcd among the peers, if any of them runs etcd.
    pub fn oldest_etcd(&self) -> Option<EtcdVersion> {
        self.programs.values().filter_map(|program| program.etcd_version()).min()
    }
}
