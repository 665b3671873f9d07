//! PeerTransport: sends messages to the other members and receives theirs.
//!
//! Owns the links. One [actor](PeerTransport) passes each raft message to the link of the
//! member it is for. A link is an actor with three lanes, each with a bounded queue and a
//! connection of its own, so that large messages never delay urgent ones: heartbeats, elections
//! and read indexes; entries and their acknowledgements; snapshots. The messages that wait in a
//! lane are sent as one parcel. A message is dropped and counted when its queue is full or its
//! lane stays down, and raft is told that the member is unreachable. Raft retransmits; the transport
//! never does.
//!
//! Receives raft messages from RaftNode, the list of members from ApplyLoop, and questions for
//! other members from any actor. Sends the messages of other members to RaftNode: they arrive
//! through [`PeerService`], the gRPC service that members call, and a slow RaftNode blocks their
//! senders. Publishes in [`PeerStatus`] which members are reachable.
//!
//! One direction between two members is enough: a lane that cannot dial uses a connection that the peer
//! opens (`callback`). `directions` tells one-way links and ended peers from the state of both directions.
//!
//! A peer that runs etcd is reached over the same lanes with etcd's protocol; see `rafthttp`.
//!
//! A caller that this member does not know also gets a link for a while: it may have joined
//! meanwhile, and lead.
//!
//! Never decides anything about the cluster, and stores nothing: a link that fails is restarted,
//! and so are all links when the actor panics.

mod actor;
mod ask;
mod callback;
mod callers;
mod connector;
mod dial;
mod dialer;
mod directions;
mod etcd_routes;
pub mod http2;
mod link;
mod link_context;
mod message_lane;
mod messages;
mod metrics;
mod pacing;
mod queue;
mod rafthttp;
mod service;
mod settings;
mod snapshot_lane;
mod snapshot_pace;
mod snapshot_receiver;
#[cfg(test)]
mod tests;
mod unknown_peers;
mod wire;

pub use actor::{PeerEdges, PeerTransport};
pub(crate) use ask::ask_peer;
pub use dialer::{Dialer, HttpConnection};
pub use messages::{CallerMessage, EtcdStream, Notice, PeerMessage, PeerStatus};
pub use metrics::PeerMetrics;
pub use queue::Lane;
pub use rafthttp::{CASTD_VERSION_HEADER, hash_answer, hash_request, peer_error};
pub use service::{PeerService, QuestionHandler, ServiceEdges};
pub use settings::{EtcdLimits, PeerSettings};
pub use snapshot_lane::SnapshotSource;
pub use wire::Refusal;
