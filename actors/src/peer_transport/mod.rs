//! PeerTransport: sends messages to the other members and receives theirs.
//!
//! Owns the links. The [actor](PeerTransport) passes each raft message to the *link* of its
//! receiver. A link is an actor with three *lanes*. Each lane has its own bounded queue and its own
//! connection, so that large messages never delay urgent messages:
//!
//! - the urgent lane: heartbeats, elections and read indexes;
//! - the bulk lane: entries, their acknowledgements, and proposals;
//! - the snapshot lane.
//!
//! The messages that wait in a lane are sent as one batch, a *parcel*. A message is dropped and
//! counted when its queue is full or its lane stays down, and raft is told that the member is
//! unreachable. Raft retransmits; the transport never does.
//!
//! Receives raft messages from RaftNode, and the list of members from ApplyLoop. Any actor can send
//! it a *question*: a request to another member, such as a lease renewal. Sends the messages of
//! other members to RaftNode. They arrive through [`PeerService`], the gRPC service that members
//! call, and a slow RaftNode blocks their senders. Publishes in [`PeerStatus`] which members are
//! reachable; the core in `reachability` decides that.
//!
//! All lanes connect by the same rules (`connect`): with gRPC on a connection that this member
//! dials, with gRPC on a connection that the peer opens, or with etcd's protocol (`rafthttp`). So
//! it suffices if one of two members can dial the other. A peer that runs etcd supports only etcd's
//! protocol. A link that cannot carry entries counts as down, and drops heartbeats too (`link`).
//!
//! A caller that this member does not know also gets a link for a while (`unknown_peers`): it may
//! have joined the cluster meanwhile, and may be the leader.
//!
//! Never changes the membership, and stores nothing. A link that fails is restarted. If the actor
//! panics, all links are restarted.

mod actor;
mod ask;
mod connect;
mod link;
mod messages;
mod metrics;
mod rafthttp;
mod reachability;
mod serve;
mod settings;
mod snapshot;
#[cfg(test)]
mod tests;
mod unknown_links;
mod unknown_peers;
mod wire;

pub use actor::{PeerEdges, PeerTransport};
pub(crate) use ask::ask_peer;
pub use connect::dialer::{Dialer, HttpConnection};
pub use connect::http2;
pub use link::queue::Lane;
pub use messages::{CallerMessage, EtcdStream, Notice, PeerMessage, PeerStatus, Protocol};
pub use metrics::PeerMetrics;
pub use rafthttp::{CASTD_VERSION_HEADER, hash_answer, hash_request, peer_error};
pub use serve::service::{PeerService, QuestionHandler, ServiceEdges};
pub use settings::{BackoffLimits, EtcdLimits, PeerSettings, SILENCE_TIMEOUT};
pub use snapshot::lane::SnapshotSource;
pub use wire::{ASK_PATH, Refusal};
