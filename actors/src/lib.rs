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
//! Five modules have no actor. [`data_dir`] opens a member's data. [`actor_system`] starts the
//! actors, and is the API for the network services. [`framework`] has the mailboxes, and the driver
//! that runs an actor. [`unsent`] and [`kept_views`] limit the memory that slow clients hold.
//!
//! The store, the file formats and the other code that needs no actors are in [`castd_storage`].
//! Each module here re-exports the related items of that crate.
//!
//! Actors send messages through bounded mailboxes, and publish immutable states. Only the holder of
//! a [`framework::Publisher`] can replace such a state. CONCURRENCY.md lists the few other places
//! where threads share memory.

#![forbid(unsafe_code)]

pub mod actor_system;
pub mod apply_loop;
pub mod checkpointer;
pub mod cluster_monitor;
pub mod compactor;
pub mod framework;
pub mod lease_manager;
pub mod mvcc;
pub mod peer_transport;
pub mod raft_node;
pub mod storage_monitor;
pub mod wal_writer;
pub mod watch_hub;
