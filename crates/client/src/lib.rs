//! A client for etcd 3.4 to 3.7, for castd, and for any other server with etcd's v3 API.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use castd_client::{Client, Op};
//!
//! # #[tokio::main]
//! # async fn main() -> castd_client::Result<()> {
//! let client = Client::builder(["10.0.0.1:2379", "10.0.0.2:2379"]).connect().await?;
//! client.put("greeting", "hello").await?;
//! println!("{:?}", client.get("greeting").await?);
//!
//! // The write succeeds only while this program holds the lock.
//! let session = client.session(Duration::from_secs(10)).await?;
//! let guard = session.lock("job").await?;
//! let result = client.txn().when([guard.fence()]).then([Op::put("result", "42")]).await?;
//! if !result.succeeded() {
//!     eprintln!("the lock was lost, and nothing was written");
//! }
//! session.close().await?;
//!
//! // A refused watch is an error. After a compaction, the keys are listed again.
//! let mut changes = client.follow("config/");
//! while let Some(change) = changes.next().await {
//!     println!("{:?}", change?);
//! }
//! # Ok(()) }
//! ```
//!
//! | task | start with |
//! |---|---|
//! | connect | [`Client::builder`] |
//! | read and write keys | [`Client::get`], [`Client::put`], [`Client::delete`], [`Client::list`], [`Client::txn`] |
//! | change values that others change too | [`Client::update`], [`Client::transaction`] |
//! | learn about changes | [`Client::follow`], [`Client::cache`] |
//! | keep keys while the program runs | [`Client::session`] |
//! | exclude other programs | [`Session::lock`], [`Session::campaign`], [`Client::observe`] |
//! | send any request of etcd's API | [`Client::call`], [`Client::watch`], [`Client::keep_alive`] |
//!
//! # Failures
//!
//! A client stays with one endpoint until its member fails, is slow for a second, is quarantined or has no
//! leader. Then the client moves to the next endpoint. It logs in again when its token has expired.
//!
//! A call is repeated until its timeout while that is safe. A write that may have been applied is not
//! repeated, and returns [`Error::UnknownOutcome`].
//!
//! # Features
//!
//! | feature | default | contents |
//! |---|---|---|
//! | `tls` | yes | `https` endpoints. Building it needs a C compiler |
//! | `srv` | yes | the module `srv`: endpoints from DNS SRV records |
//! | `peer` | yes | the messages between castd's members, in [`proto::castdpb`] |
//! | `v2` | no | the module `v2`: a client of etcd's v2 API |

#![forbid(unsafe_code)]

mod backoff;
mod balancer;
mod builder;
mod cache;
mod claim;
mod client;
mod codec;
mod credentials;
mod cursor;
mod dialer;
mod election;
mod endpoint;
mod error;
mod follow;
mod follower;
mod kv;
mod lease;
mod link;
mod list;
mod lock;
mod login;
mod messages;
mod namespace;
mod options;
mod progress;
#[doc(hidden)]
pub mod relay;
mod retry;
mod route;
mod rpc;
mod session;
#[cfg(feature = "srv")]
pub mod srv;
mod status;
mod stream_links;
mod supervisor;
mod task;
#[cfg(not(feature = "tls"))]
pub mod tls;
mod txn;
mod update;
#[cfg(feature = "v2")]
pub mod v2;
mod watch;
mod watch_stream;

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

pub use bytes::{self, Bytes};
/// The messages of etcd's API.
pub use castd_proto as proto;
pub use castd_proto::etcdserverpb::compare::CompareResult as CompareOp;
pub use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
pub use castd_proto::mvccpb::event::EventType;
pub use castd_proto::mvccpb::{Event, KeyValue};
pub use castd_tcp::Dial;
/// For [`ClientOptions::tls`].
#[cfg(feature = "tls")]
pub use castd_tls as tls;
pub use futures_util::Stream;
pub use {prost, tonic};

pub use builder::ClientBuilder;
pub use cache::{Cache, Snapshot};
pub use client::Client;
pub use credentials::Credentials;
pub use election::{Leadership, Observe};
pub use endpoint::ConnectError;
pub use error::{Error, Result};
pub use follow::{Change, Follow, Reset};
pub use kv::{Delete, Get, Put, Range};
pub use lease::KeepAlive;
pub use list::List;
pub use lock::LockGuard;
pub use namespace::{Namespace, prefix_end};
pub use options::{ClientOptions, PlainUrlError};
pub use rpc::{Rpc, StreamRpc};
pub use session::Session;
pub use status::{connect_error, is_connection_lost};
pub use txn::{Compare, Op, Txn, TxnResult};
pub use update::Transaction;
pub use watch::Watcher;
