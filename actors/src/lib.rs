//! The actors of a castd member: everything behind its network services.
//!
//! | module | what its actor does |
//! |---|---|
//! | [`raft_node`] | raft: elections, replication, read indexes |
//! | [`wal_writer`] | writes the raft log to disk, with one fsync for many entries |
//! | [`apply_loop`] | turns committed entries into operations, in log order |
//! | [`mvcc`] | applies operations to the key-value store and publishes immutable views of it |
//! | [`lease_manager`] | renews and expires leases |
//! | [`watch_hub`] | sends events to watchers |
//! | [`compactor`] | compacts automatically, and frees compacted revisions in small steps |
//! | [`checkpointer`] | writes checkpoints of the store to disk |
//! | [`peer_transport`] | connections to the other members |
//!
//! [`actor_system`] starts the actors and is the API for the network services. [`snapshot`]
//! transfers a store between members. [`shared`] has mailboxes and supervision. The store, the file
//! formats and the other code that needs no actors are in [`castd_storage`]; each module here
//! re-exports its part.
//!
//! Actors share no mutable memory: they send messages through bounded mailboxes, and publish
//! immutable states.

pub mod actor_system;
pub mod apply_loop;
pub mod auth;
pub mod checkpointer;
pub mod compactor;
pub mod lease_manager;
pub mod mvcc;
pub mod peer_transport;
pub mod prefix;
pub mod proposer;
pub mod quota;
pub mod raft_node;
pub mod shared;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod snapshot;
pub mod summary;
pub mod wal_writer;
pub mod watch_hub;

pub use actor_system::{ActorSystem, LeaseInfo};
pub use castd_storage::cluster::{self, ClusterState, MemberInfo};
pub use castd_storage::disk;
pub use castd_storage::{EtcdVersion, block_file, etcd, log_entry, mixed, v2};
pub use mvcc::{Applied, HashKv, Outcome, View};
pub use raft_node::RaftStatus;
pub use shared::{Code, Error, MailboxStats};
pub use wal_writer::Identity;
pub use watch_hub::{Chunk, StreamRequest, WatchStreamHandle};
