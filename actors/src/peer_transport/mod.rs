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
//! All lanes reach a peer by the same rules (`connect`): with gRPC, on a connection that the peer opens, or
//! with etcd's protocol (`rafthttp`), which is the only way to a peer that runs etcd. So one direction
//! between two members is enough. A link that carries no entries is down, heartbeats included (`link`).
//!
//! A caller that this member does not know also gets a link for a while: it may have joined
//! meanwhile, and lead.
//!
//! Never decides anything about the cluster, and stores nothing: a link that fails is restarted,
//! and so are all links when the actor panics.

mod actor;
mod ask;
mod connect;
mod link;
mod messages;
mod metrics;
mod rafthttp;
mod serve;
mod settings;
mod snapshot;
#[cfg(test)]
mod tests;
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
pub use settings::{EtcdLimits, PeerSettings, SILENCE_TIMEOUT};
pub use snapshot::lane::SnapshotSource;
pub use wire::{ASK_PATH, Refusal};
