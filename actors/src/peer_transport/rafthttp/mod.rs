//! etcd's peer protocol. It is used with members that run etcd, and between castd members if HTTP/2
//! does not get through.
//!
//! It is HTTP/1.1 on the peer port. The *receiver* of raft messages dials: it requests two streams,
//! and the endless bodies of the responses carry the messages. A member posts its messages while
//! the receiver has no stream open.
//!
//! A castd member identifies itself: its requests have the metadata of a gRPC call, and its
//! responses have castd's version. Two castd members use only the streams of etcd's protocol. Their
//! posts, questions and snapshots have castd's own routes and bodies.
//!
//! | module | job |
//! |---|---|
//! | `connection` | a lane's connection: dials a stream and reads it, posts messages |
//! | `streams` | writes the streams that the peer has dialled |
//! | `intake` | passes the peer's messages to raft |
//! | `client` | requests to the peer, on a limited number of connections |
//! | `questions` | leases, promotions and hashes as requests and responses |
//! | `protocol` | headers, and reasons to refuse a peer |
//!
//! The routes that etcd calls are in `serve`.

mod client;
mod connection;
pub(super) mod intake;
pub(super) mod protocol;
pub(super) mod questions;
mod slots;
mod streams;

pub(super) use client::{connect, post_snapshot};
pub(super) use connection::Http1Connection;
pub use protocol::CASTD_VERSION_HEADER;
pub use questions::{hash_answer, hash_request, peer_error};
pub(super) use streams::OutgoingStreams;
