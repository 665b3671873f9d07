//! The messages to PeerTransport, and the status that it publishes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use castd_proto::castdpb::{Answer, Question};
use raft::eraftpb::Message;
use tokio::sync::{mpsc, oneshot};

use super::connect::dialer::Socket;
use super::link::queue::Lane;
use super::wire::Refusal;
use crate::auth::Secret;
use crate::cluster::ClusterState;
use crate::etcd::StreamKind;
use crate::framework::Error;
use crate::mixed::Program;
use crate::mvcc::KeyBudget;
use crate::{ClusterId, MemberId, Term};

/// Messages to PeerTransport.
#[derive(Debug)]
pub enum PeerMessage {
    /// Raft messages to send, in order. Any of them may be lost. The state for a `MsgSnapshot`
    /// is requested from Mvcc, and may be newer than the index in the message.
    Send(Vec<Message>),
    /// The current and the removed members of the cluster.
    Members(Arc<ClusterState>),
    /// A request to another member. There is always a reply, at the latest after
    /// [`PeerSettings::ask_timeout`](super::PeerSettings); only a hash from etcd may take longer.
    /// Without an answer, the reply is [`Error::NoLeader`] if the question was not sent, and
    /// [`Error::Timeout`] if the member may have handled it.
    Ask {
        /// Id of the member.
        to: MemberId,
        /// The question.
        question: Question,
        /// The token of the client on whose behalf the question is asked. etcd checks the token
        /// before it promotes a learner.
        token: Option<Secret>,
        /// Receives the answer.
        reply: oneshot::Sender<Result<Answer, Error>>,
    },
    /// An event of a link or of [`PeerService`](super::PeerService).
    Notice(Notice),
    /// A peer has opened a stream of etcd's protocol, on which it receives raft messages.
    EtcdStream(EtcdStream),
    /// An event of the incoming connections from a peer that runs castd.
    Caller(CallerMessage),
}

/// An event of the incoming connections from one peer.
#[derive(Debug)]
pub struct CallerMessage {
    pub(super) peer: MemberId,
    pub(super) event: CallerEvent,
}

/// The kind of event in a [`CallerMessage`].
#[derive(Debug)]
pub(super) enum CallerEvent {
    Opened(CallerStream),
    Closed,
    /// A lane wants the peer to open a connection to this member. The reply is dropped if the peer
    /// has no stream on which it can be asked.
    CallbackWanted(oneshot::Sender<Box<dyn Socket>>),
    CalledBack(Box<dyn Socket>),
}

impl CallerEvent {
    pub(super) fn about(self, peer: MemberId) -> PeerMessage {
        PeerMessage::Caller(CallerMessage { peer, event: self })
    }
}

/// A stream of raft messages from another member.
#[derive(Debug)]
pub(super) struct CallerStream {
    /// Each message asks the peer for a callback. The channel closes when the stream ends.
    pub(super) requests: mpsc::Sender<()>,
    pub(super) calls_back: bool,
    pub(super) key_budget: Option<KeyBudget>,
}

/// A stream of etcd's protocol that another member has opened.
#[derive(Debug)]
pub struct EtcdStream {
    pub(super) from: MemberId,
    /// The peer URLs that the caller claims to have.
    pub(super) urls: Vec<String>,
    pub(super) program: Program,
    pub(super) key_budget: Option<KeyBudget>,
    pub(super) kind: StreamKind,
    /// Bytes sent here become the body of the HTTP response.
    pub(super) body: mpsc::Sender<Bytes>,
}

/// The protocol of a lane's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// castd's protocol, over HTTP/2.
    Grpc,
    /// etcd's protocol.
    Http1,
}

/// An event that a link or [`PeerService`](super::PeerService) reports to PeerTransport.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The urgent lane of a link is connected.
    Connected {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
        /// The program that the member runs.
        program: Program,
        /// True if this member opened the connection, and false if the peer called back.
        is_dialled: bool,
    },
    /// The urgent lane of a link could not connect.
    DialFailed {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
        /// True if the connection was refused or reset. False if nothing answered, or if the peer
        /// answered with a refusal.
        is_turned_away: bool,
    },
    /// The urgent lane of a link lost its connection.
    Disconnected {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
        /// The reason.
        error: String,
    },
    /// The urgent or the bulk lane has connected or disconnected.
    LaneChanged {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
        /// The lane.
        lane: Lane,
        /// The protocol of the new connection; `None` if the lane has disconnected.
        protocol: Option<Protocol>,
    },
    /// The bulk lane got stuck, so that entries do not reach the peer; or the lane works again.
    Stuck {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
        /// The term in which the lane got stuck; `None` if it works again.
        term: Option<Term>,
    },
    /// The bulk lane cannot carry proposals, or the entries of an etcd peer. Unlike
    /// [`Self::Stuck`], this takes the link down only long enough for an election.
    Stalled {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
    },
    /// Another member refused this member's call.
    Refused {
        /// The member that refused.
        peer: MemberId,
        /// The reason.
        refusal: Refusal,
    },
    /// A peer has sent a request to this member, so the peer is running. An unknown caller needs a
    /// link too: it may have joined in an entry that this member has not applied yet.
    IncomingCall {
        /// Id of the caller.
        from: MemberId,
        /// The peer URLs that the caller claims to have.
        urls: Vec<String>,
    },
    /// This member refused a call.
    CallRefused {
        /// The member id that the caller claimed to have; [`MemberId::NONE`] if missing.
        from: MemberId,
        /// The cluster id that the caller claimed to have; 0 if missing.
        cluster_id: ClusterId,
        /// The reason.
        refusal: Refusal,
    },
}

/// The reachability of the other members.
#[derive(Clone, Debug, Default)]
pub struct PeerStatus {
    /// The connected members, and when they were connected.
    pub active_since: BTreeMap<MemberId, Instant>,
    /// The program (castd or etcd) that each peer ran when it was last connected. The programs may
    /// decide what is proposed, but never how an entry is applied.
    pub programs: BTreeMap<MemberId, Program>,
    /// The memory limit for keys that each peer announced when it last connected.
    pub key_budgets: BTreeMap<MemberId, KeyBudget>,
    /// For each member whose link cannot carry entries, the last term whose messages are dropped.
    pub down_until_term: BTreeMap<MemberId, Term>,
    /// Whether a peer has reported that this member was removed from the cluster.
    pub removed: bool,
}

impl PeerStatus {
    /// Whether a message to or from `peer` is dropped, because the link is down. Election messages
    /// have a higher term, so they pass. In etcd's protocol only the receiver notices a stuck lane,
    /// so incoming messages are dropped too.
    pub(super) fn drops(&self, peer: MemberId, message: &Message) -> bool {
        self.down_until_term.get(&peer).is_some_and(|term| Term::new(message.term) <= *term)
    }

    /// Whether this peer ran etcd when it was last connected.
    pub fn runs_etcd(&self, peer: MemberId) -> bool {
        matches!(self.programs.get(&peer), Some(Program::Etcd(_)))
    }

    /// The oldest version of etcd among the peers, if any of them runs etcd.
    pub fn oldest_etcd(&self) -> Option<crate::EtcdVersion> {
        self.programs.values().filter_map(|program| program.etcd_version()).min()
    }
}
