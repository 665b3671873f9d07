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
    /// Raft messages to send, in order. Any of them may be lost. For a `MsgSnapshot`, the link gets
    /// the snapshot's data from Mvcc, so the data may be newer than the index in the message.
    Send(Vec<Message>),
    /// The current and the removed members of the cluster.
    Members(Arc<ClusterState>),
    /// Sends a request, such as a lease renewal, to another member.
    ///
    /// `reply` always gets a result, at the latest after
    /// [`PeerSettings::ask_timeout`](super::PeerSettings). Only a hash request to a peer that runs
    /// etcd may take longer. If the member does not answer, the result is [`Error::NoLeader`] if
    /// the question was never sent, and [`Error::Timeout`] if the member may have handled the
    /// question.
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
    /// Reports an event on the connections that a castd peer opens to this member.
    Caller(CallerMessage),
}

/// An event on the connections that one peer opens to this member, such as a new gRPC stream.
#[derive(Debug)]
pub struct CallerMessage {
    pub(super) peer: MemberId,
    pub(super) event: CallerEvent,
}

/// The kind of event in a [`CallerMessage`].
#[derive(Debug)]
pub(super) enum CallerEvent {
    /// The peer has opened a gRPC stream of raft messages to this member.
    Opened(CallerStream),
    /// One of the peer's gRPC streams has ended.
    Closed,
    /// A lane wants a callback: a connection that the peer opens to this member. The lane gets the
    /// connection through this channel. The channel is closed instead if the peer has no open
    /// stream on which the callback could be requested.
    CallbackWanted(oneshot::Sender<Box<dyn Socket>>),
    /// The peer has opened this connection as a callback.
    CalledBack(Box<dyn Socket>),
}

impl CallerEvent {
    /// Wraps this event in a message to PeerTransport that names the peer.
    pub(super) fn about(self, peer: MemberId) -> PeerMessage {
        PeerMessage::Caller(CallerMessage { peer, event: self })
    }
}

/// A stream of raft messages from another member.
#[derive(Debug)]
pub(super) struct CallerStream {
    /// Sending `()` asks the peer for a callback: a new connection to this member. The channel
    /// closes when the stream ends.
    pub(super) requests: mpsc::Sender<()>,
    /// Whether the peer accepts requests for callbacks on this stream.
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
    /// castd's protocol: gRPC over HTTP/2.
    Grpc,
    /// etcd's protocol, over HTTP/1.1.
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
        /// True if this member opened the connection. False if the peer opened the connection at
        /// this member's request (a callback).
        is_dialled: bool,
    },
    /// The urgent lane of a link could not connect.
    DialFailed {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
        /// True if the TCP connection was refused or reset, which suggests that the peer's process
        /// has exited. False if the attempt timed out, or if the peer is running and rejected this
        /// member's call.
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
    /// The bulk lane has become *stuck* (it is connected, but entries do not arrive), or has
    /// recovered. A stuck lane takes its link down until the lane recovers or a new term begins.
    Stuck {
        /// The member that the link leads to.
        peer: MemberId,
        /// Tells the link apart from earlier links to the same member.
        link_id: u64,
        /// The term in which the lane got stuck; `None` if the lane has recovered.
        term: Option<Term>,
    },
    /// The bulk lane has *stalled*: it is connected, but this member's proposals do not reach the
    /// peer, or the entries of a peer that runs etcd do not reach this member. A stall takes the
    /// link down only long enough for an election, whereas [`Self::Stuck`] can take the link down
    /// for the rest of the term.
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
    /// A peer has sent a request to this member, so the peer is running. If the caller is not in
    /// the list of members, PeerTransport starts a link to it, because this member may not yet have
    /// applied the entry that added the caller.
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
    /// The members that are reachable ("active"), each with the time at which it became active.
    pub active_since: BTreeMap<MemberId, Instant>,
    /// The program (castd or etcd) that each peer ran when it was last connected. Code may use this
    /// map to decide what to propose. It must never use the map while applying an entry, because
    /// all members must apply an entry in the same way.
    pub programs: BTreeMap<MemberId, Program>,
    /// The memory limit for keys that each peer announced when it last connected.
    pub key_budgets: BTreeMap<MemberId, KeyBudget>,
    /// The members whose links are down because entries do not get through, each with a term. Raft
    /// messages to or from the member are dropped if they have that term or an older term.
    pub down_until_term: BTreeMap<MemberId, Term>,
    /// Whether a peer has reported that this member was removed from the cluster.
    pub removed: bool,
}

impl PeerStatus {
    /// Whether a message to or from `peer` must be dropped because the link to `peer` is down. The
    /// messages of a new election are not dropped, because they have a higher term.
    ///
    /// Incoming messages are checked too if they use etcd's protocol. In that protocol only the
    /// receiver notices that entries do not arrive, so the sender keeps sending heartbeats.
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
