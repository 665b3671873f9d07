//! PeerTransport: sends messages to the other members, and receives their messages.
//!
//! Owns one *link* per peer. The [actor](PeerTransport) passes each raft message to the link to the
//! message's recipient. A link is an actor with three *lanes*. Each lane has its own bounded queue
//! and its own connection, so that large messages never delay urgent messages:
//!
//! - the urgent lane: heartbeats, elections and read indexes;
//! - the bulk lane: entries, their acknowledgements, and proposals;
//! - the snapshot lane.
//!
//! The messages that wait in a lane are sent as one batch, a *parcel*. If a message's queue is
//! full, or its lane stays disconnected, the message is dropped and counted in a metric, and raft
//! is told that the member is unreachable. Raft retransmits; the transport never does.
//!
//! Receives raft messages from RaftNode, and the list of members from ApplyLoop. Any actor can send
//! PeerTransport a *question*: a request to another member, such as a lease renewal.
//!
//! Sends the raft messages of other members to RaftNode. These messages arrive through
//! [`PeerService`], the gRPC service that members call. If RaftNode is slow, the sending members
//! are blocked. Publishes in [`PeerStatus`](crate::messages::peer_transport::PeerStatus) which members are reachable, as decided by the module
//! `reachability`, and sends RaftNode each change.
//!
//! All lanes connect by the same rules (see `connect`). A lane uses one of these connections:
//!
//! - gRPC (see `grpc`) on a connection that this member dials;
//! - gRPC on a connection that the peer opens (a *callback*);
//! - etcd's protocol (see `rafthttp`), which is the only choice if the peer runs etcd.
//!
//! So two members can communicate even if only one of them can dial the other. A link that cannot
//! carry entries counts as *down*, and drops heartbeats too (see `link`).
//!
//! A caller that is not in this member's list of members also gets a link for a while (see
//! `unknown_peers`). Such a caller may have joined the cluster recently, and may even be the
//! leader.
//!
//! Never changes the membership, and stores nothing. A link that fails is restarted. If the actor
//! panics, all links are restarted.

mod actor;
mod ask;
mod connect;
mod grpc;
mod link;
mod messages;
mod metrics;
mod rafthttp;
mod reachability;
mod reporter;
mod settings;
mod snapshot;
#[cfg(test)]
mod tests;
mod unknown_links;
mod unknown_peers;
mod wire;

pub use actor::{PeerEdges, PeerParts, PeerTransport};
pub use connect::dialer::{Dialer, HttpConnection};
pub use connect::http2;
pub use grpc::service::{PeerService, QuestionHandler};
pub use metrics::PeerMetrics;
pub use rafthttp::{CASTD_VERSION_HEADER, hash_answer, hash_request, peer_error};
pub use reporter::StatusReporter;
pub use settings::{BackoffLimits, EtcdLimits, PeerSettings, SILENCE_TIMEOUT};
pub use snapshot::lane::SnapshotSource;
pub(crate) use snapshot::lane::StoreSnapshots;
pub use wire::{ASK_PATH, Refusal};
