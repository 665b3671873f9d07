//! The messages that the links and the service send to the actor. No other actor sees them.

use bytes::Bytes;
use castd_storage::etcd::StreamKind;
use castd_storage::mixed::Program;
use castd_storage::mvcc::KeyBudget;
use castd_storage::{ClusterId, MemberId, Term};
use tokio::sync::{mpsc, oneshot};

use super::connect::dialer::Socket;
use super::wire::Refusal;
use crate::messages::peer_transport::Lane;

/// A message to the actor's private mailbox.
#[derive(Debug)]
pub(crate) enum LinkMessage {
    /// Reports an event, such as a lost connection or a refused call. Sent by the links to the
    /// peers, and by [`PeerService`](super::PeerService).
    Notice(Notice),
    /// A peer has opened a stream in etcd's peer protocol, in order to receive this member's raft
    /// messages.
    EtcdStream(EtcdStream),
    /// Reports an event on the connections that a castd peer opens to this member.
    Caller(CallerMessage),
}

/// An event on the connections that one peer opens to this member, such as a new gRPC stream.
#[derive(Debug)]
pub(crate) struct CallerMessage {
    pub(super) peer: MemberId,
    pub(super) event: CallerEvent,
}

/// The kind of event in a [`CallerMessage`].
#[derive(Debug)]
pub(crate) enum CallerEvent {
    /// The peer has opened a gRPC stream of raft messages to this member.
    Opened(CallerStream),
    /// One of the peer's gRPC streams has ended.
    Closed,
    /// Asks for a callback: a connection that the peer opens to this member. The requester receives
    /// the new connection through this channel. If the peer has no open stream on which the
    /// callback could be requested, the channel is closed instead.
    CallbackWanted(oneshot::Sender<Box<dyn Socket>>),
    /// The peer has opened this connection at this member's request (a callback).
    CalledBack(Box<dyn Socket>),
}

impl CallerEvent {
    /// Wraps this event and the id of its peer in a message for PeerTransport.
    pub(super) fn about(self, peer: MemberId) -> LinkMessage {
        LinkMessage::Caller(CallerMessage { peer, event: self })
    }
}

/// A stream of raft messages from another member.
#[derive(Debug)]
pub(crate) struct CallerStream {
    /// Sending `()` asks the peer for a callback: a new connection to this member. The channel
    /// closes when the stream ends.
    pub(super) requests: mpsc::Sender<()>,
    /// Whether this member may use the stream to ask the peer for a new connection (a callback).
    pub(super) calls_back: bool,
    pub(super) key_budget: Option<KeyBudget>,
}

/// A peer's request for a stream in etcd's peer protocol. This member writes its raft messages for
/// the peer into the response body.
#[derive(Debug)]
pub(crate) struct EtcdStream {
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
pub(crate) enum Protocol {
    /// castd's protocol: gRPC over HTTP/2.
    Grpc,
    /// etcd's protocol, over HTTP/1.1.
    Http1,
}

/// An event that a link or [`PeerService`](super::PeerService) reports to PeerTransport.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The urgent lane, which carries the heartbeats, has connected to the peer.
    Connected {
        /// The peer at the other end of the link.
        peer: MemberId,
        /// Distinguishes this link from earlier links to the same peer.
        link_id: u64,
        /// The program that the peer runs: castd, or a release of etcd.
        program: Program,
        /// True if this member opened the connection. False if the peer opened the connection at
        /// this member's request (a callback).
        is_dialled: bool,
    },
    /// The urgent lane, which carries the heartbeats, could not connect to the peer.
    DialFailed {
        /// The peer at the other end of the link.
        peer: MemberId,
        /// Distinguishes this link from earlier links to the same peer.
        link_id: u64,
        /// True if the TCP connection was refused or reset, which suggests that the peer's process
        /// has exited. False if the attempt timed out, or if the peer is running and rejected this
        /// member's call.
        is_turned_away: bool,
    },
    /// The urgent lane, which carries the heartbeats, has lost its connection to the peer.
    Disconnected {
        /// The peer at the other end of the link.
        peer: MemberId,
        /// Distinguishes this link from earlier links to the same peer.
        link_id: u64,
        /// The reason.
        error: String,
    },
    /// The urgent lane (heartbeats) or the bulk lane (entries) has connected or disconnected.
    LaneChanged {
        /// The peer at the other end of the link.
        peer: MemberId,
        /// Distinguishes this link from earlier links to the same peer.
        link_id: u64,
        /// The lane that has connected or disconnected.
        lane: Lane,
        /// The protocol of the new connection; `None` if the lane has disconnected.
        protocol: Option<Protocol>,
    },
    /// The bulk lane has become *stuck* (it is connected, but its entries do not arrive), or has
    /// recovered. The whole link then counts as down until the lane recovers or a new term begins.
    Stuck {
        /// The peer at the other end of the link.
        peer: MemberId,
        /// Distinguishes this link from earlier links to the same peer.
        link_id: u64,
        /// The term in which the lane got stuck; `None` if the lane has recovered.
        term: Option<Term>,
    },
    /// The bulk lane has *stalled*. It is connected, but one of these faults has occurred:
    ///
    /// - This member's proposals do not reach the peer.
    /// - The peer runs etcd, and its entries do not reach this member.
    ///
    /// After a stall, the link is down only long enough for an election. After [`Self::Stuck`], the
    /// link can be down for the rest of the term.
    Stalled {
        /// The peer at the other end of the link.
        peer: MemberId,
        /// Distinguishes this link from earlier links to the same peer.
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
        /// The caller's memory limit for keys, if it names one.
        key_budget: Option<KeyBudget>,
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
