//! etcd's peer protocol. It is used with members that run etcd, and between castd members if HTTP/2
//! does not get through.
//!
//! The protocol is HTTP/1.1 on the peer port. The *receiver* of raft messages opens the
//! connections. It sends two GET requests, and the endless response bodies (the *streams*) carry
//! the messages. While the receiver has no stream open, the sender sends its messages as POST
//! requests.
//!
//! A castd member identifies itself as castd: its requests carry the same metadata as its gRPC
//! calls, and its responses carry castd's version. Between two castd members, only the streams
//! follow etcd's protocol. All other requests (posted messages, snapshots, and questions such as
//! lease renewals) use castd's own routes and bodies.
//!
//! | module | job |
//! |---|---|
//! | `connection` | a lane's connection: dials a stream and reads it, posts messages |
//! | `streams` | writes the streams that the peer has dialled |
//! | `intake` | passes the peer's messages to raft |
//! | `client` | requests to the peer, on a limited number of connections |
//! | `questions` | requests about leases, learner promotions and hashes |
//! | `routes` | serves the requests of the peer |
//! | `protocol` | headers, and reasons to refuse a peer |

mod client;
mod connection;
pub(super) mod intake;
pub(super) mod protocol;
pub(super) mod questions;
mod routes;
mod slots;
mod streams;

pub(super) use client::{connect, post_snapshot};
pub(super) use connection::Http1Connection;
pub use protocol::CASTD_VERSION_HEADER;
pub use questions::{hash_answer, hash_request, peer_error};
pub(super) use streams::OutgoingStreams;
