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
//! | [`cluster_monitor`] | compares versions and hashes with the other members |
//! | [`storage_monitor`] | decides whether a failure of the storage ends the member |
//! | [`peer_transport`] | connections to the other members |
//!
//! The crate has three floors, and a test checks their imports:
//!
//! | floor | has | may import |
//! |---|---|---|
//! | [`actor_system`] | the wiring, the start, the data directory, and the API for the network services | all below |
//! | the eleven actors | each actor's core, its `step` and its tests | the floor below |
//! | [`messages`], [`framework`] | what actors send and publish; the mailboxes, and the driver that runs an actor | no actor |
//!
//! So `messages/` and one folder are enough to understand an actor. The store, the file formats and
//! the other code that needs no actors are in [`castd_storage`], which every floor may import.
//!
//! CONCURRENCY.md lists the few places where threads share memory.

#![forbid(unsafe_code)]

pub mod actor_system;
pub mod apply_loop;
pub mod checkpointer;
pub mod cluster_monitor;
pub mod compactor;
#[cfg(test)]
mod floors_tests;
pub mod framework;
pub mod lease_manager;
pub mod messages;
pub mod mvcc;
pub mod peer_transport;
pub mod raft_node;
pub mod storage_monitor;
pub mod wal_writer;
pub mod watch_hub;
