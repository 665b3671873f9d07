//! etcd's peer protocol, for members that run etcd. Members that run castd never use it between them.
//!
//! It is HTTP/1.1 on the peer port. The *receiver* of raft messages dials: it requests two streams,
//! and the endless bodies of the responses carry the messages. A member posts its messages while the
//! receiver has no stream open.
//!
//! | module | job |
//! |---|---|
//! | `connection` | a lane's connection: dials a stream and reads it, posts messages |
//! | `streams` | writes the streams that etcd has dialled |
//! | `intake` | passes etcd's messages to raft |
//! | `client` | requests to etcd, on a limited number of connections |
//! | `questions` | leases, promotions and hashes as requests and responses |
//! | `protocol` | headers, and reasons to refuse a peer |
//!
//! The routes that etcd calls are in `etcd_routes`, beside the gRPC service.

mod client;
mod connection;
pub(super) mod intake;
pub(super) mod protocol;
pub(super) mod questions;
mod slots;
mod streams;

pub(super) use client::post_snapshot;
pub(super) use connection::EtcdConnection;
pub use protocol::CASTD_VERSION_HEADER;
pub use questions::{hash_answer, hash_request, peer_error};
pub(super) use streams::OutgoingStreams;
