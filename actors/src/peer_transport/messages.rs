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

/// Messages to PeerTransport.
#[derive(Debug)]
pub enum PeerMessage {
    /// Raft messages to send, in order. Any of them may be lost. The state for a `MsgSnapshot`
    /// is requested from Mvcc, and may be newer than the index in the message.
    Send(Vec<Message>),
    /// The current members of the cluster, and the removed ones.
    Members(Arc<ClusterState>),
    /// A question to another member. There is always a reply, at the latest after
    /// [`PeerSettings::ask_timeout`](super::PeerSettings): [`Error::NoLeader`] if the question
    /// was not sent, [`Error::Timeout`] if it may have been handled.
    Ask {
        /// Id of the member.
        to: u64,
        /// The question.
        question: Question,
        /// The token of the client that the question is for. etcd checks it for a promotion.
        token: Option<Secret>,
        /// Receives the answer.
        reply: oneshot::Sender<Result<Answer, Error>>,
    },
    /// An event of a link or of [`PeerService`](super::PeerService).
    Notice(Notice),
    /// A member has opened a stream of etcd's protocol for the messages to it.
    EtcdStream(EtcdStream),
    /// An event of the connections that a member running castd opens.
    Caller(CallerMessage),
}

/// An event of the connections that one member opens.
#[derive(Debug)]
pub struct CallerMessage {
    pub(super) peer: u64,
    pub(super) event: CallerEvent,
}

/// What has happened to the connections from one member.
#[derive(Debug)]
pub(super) enum CallerEvent {
    Opened(CallerStream),
    Closed,
    /// A lane wants a connection. The reply is dropped if the member cannot be asked for one.
    CallbackWanted(oneshot::Sender<Box<dyn Socket>>),
    CalledBack(Box<dyn Socket>),
}

impl CallerEvent {
    pub(super) fn about(self, peer: u64) -> PeerMessage {
        PeerMessage::Caller(CallerMessage { peer, event: self })
    }
}

/// A stream of raft messages from another member.
#[derive(Debug)]
pub(super) struct CallerStream {
    /// Takes requests for callbacks. Closed when the stream has ended.
    pub(super) requests: mpsc::Sender<()>,
    pub(super) calls_back: bool,
    pub(super) key_budget: Option<KeyBudget>,
}

/// A stream of etcd's protocol that another member has opened.
#[derive(Debug)]
pub struct EtcdStream {
    pub(super) from: u64,
    /// The peer URLs that the caller claims to have.
    pub(super) urls: Vec<String>,
    pub(super) program: Program,
    pub(super) key_budget: Option<KeyBudget>,
    pub(super) kind: StreamKind,
    /// Takes the body of the response.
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
        peer: u64,
        /// Id of the link: links are replaced.
        link_id: u64,
        /// The program that the member runs.
        program: Program,
        /// Otherwise the member has called back.
        is_dialled: bool,
    },
    /// The urgent lane of a link could not connect.
    DialFailed {
        /// The member that the link leads to.
        peer: u64,
        /// Id of the link: links are replaced.
        link_id: u64,
        /// The connection was refused or reset. Otherwise nothing has answered, or the member has.
        is_turned_away: bool,
    },
    /// The urgent lane of a link lost its connection.
    Disconnected {
        /// The member that the link leads to.
        peer: u64,
        /// Id of the link: links are replaced.
        link_id: u64,
        /// The reason.
        error: String,
    },
    /// The urgent or the bulk lane has got or lost a connection.
    LaneChanged {
        /// The member that the link leads to.
        peer: u64,
        /// Id of the link: links are replaced.
        link_id: u64,
        /// The lane.
        lane: Lane,
        /// `None` without a connection.
        protocol: Option<Protocol>,
    },
    /// The bulk lane got stuck, or works again.
    Stuck {
        /// The member that the link leads to.
        peer: u64,
        /// Id of the link: links are replaced.
        link_id: u64,
        /// The term in which the lane got stuck; `None` if it works again.
        term: Option<u64>,
    },
    /// The bulk lane got stuck, but its link is down only for a while.
    Stalled {
        /// The member that the link leads to.
        peer: u64,
        /// Id of the link: links are replaced.
        link_id: u64,
    },
    /// Another member refused this member's call.
    Refused {
        /// The member that refused.
        peer: u64,
        /// The reason.
        refusal: Refusal,
    },
    /// Another member called this one, so it is reachable. An unknown caller may have joined the
    /// cluster in an entry that this member has not applied yet, and needs a link too.
    IncomingCall {
        /// Id of the caller.
        from: u64,
        /// The peer URLs that the caller claims to have.
        urls: Vec<String>,
    },
    /// This member refused a call.
    CallRefused {
        /// The member id that the caller claimed to have; 0 if missing.
        from: u64,
        /// The cluster id that the caller claimed to have; 0 if missing.
        cluster_id: u64,
        /// The reason.
        refusal: Refusal,
    },
}

/// The reachability of the other members.
#[derive(Clone, Debug, Default)]
pub struct PeerStatus {
    /// The connected members, and when they were connected.
    pub active_since: BTreeMap<u64, Instant>,
    /// The program of each peer when it was last connected. It may decide what is proposed, but never
    /// how an entry is applied.
    pub programs: BTreeMap<u64, Program>,
    /// The memory for keys that each peer named when it last connected.
    pub key_budgets: BTreeMap<u64, KeyBudget>,
    /// The members whose links carry no entries, and the last term in which these links are down.
    pub down_until_term: BTreeMap<u64, u64>,
    /// Another member reported that this one was removed from the cluster.
    pub removed: bool,
}

impl PeerStatus {
    /// Whether a message to `peer` is dropped, because the link is down. The messages of an election have
    /// a higher term, and pass. In etcd's protocol the receiver notices a stuck lane, and drops them too.
    pub(super) fn drops(&self, peer: u64, message: &Message) -> bool {
        self.down_until_term.get(&peer).is_some_and(|term| message.term <= *term)
    }

    /// Whether this peer ran etcd when it was last connected.
    pub fn runs_etcd(&self, peer: u64) -> bool {
        matches!(self.programs.get(&peer), Some(Program::Etcd(_)))
    }

    /// The oldest version of etcd among the peers, if any of them runs etcd.
    pub fn oldest_etcd(&self) -> Option<crate::EtcdVersion> {
        self.programs.values().filter_map(|program| program.etcd_version()).min()
    }
}
