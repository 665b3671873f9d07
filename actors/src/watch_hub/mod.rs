//! WatchHub: delivers every change to its watchers.
//!
//! The hub is sharded by stream: each shard owns some of the watch streams and their watchers. A
//! shard receives batches of changes from Mvcc, and requests from the gRPC services. It sends
//! encoded responses to the bounded channel of each stream, in batches called *chunks*.
//!
//! A shard never waits for room in a channel. When a channel is full, etcd keeps the unsent events
//! in its list of 'victim' watchers. A shard instead remembers only the next revision of each
//! watcher, and reads the events when the channel has room again.
//!
//! ```text
//!  stream ── watcher group ── watcher group   watchers of one stream with the same range,
//!                  │                │         options and next revision
//!            watched range    watched range   a distinct key range and its event log
//!                   \              /
//!                     range index             key -> watched ranges
//! ```
//! Events are encoded once and appended to the event log of each watched range that contains the
//! key. The watcher groups of these ranges are then queued at their streams. Streams that have
//! something to send, and room in their channel, take *turns*. Each turn sends one chunk.
//!
//! As in etcd, watchers are synced or unsynced. A synced group reads from the event log of its
//! range. An unsynced group needs events that the event log does not have, so it reads a bounded
//! part of the store in each turn. Streams with synced groups and streams with unsynced groups wait
//! in separate run queues, so that reading history does not delay synced watchers.
//!
//! Guarantees for each watcher: the `created` response comes first. Events are ordered by revision,
//! no event is lost or sent twice, and the events of one revision are sent together. When a
//! response is sent, all events up to the revision in its header have been sent. As in etcd, a
//! response contains the events of only one revision, unless its watcher reads history or has
//! fallen far behind.
//!
//! Memory per stream is bounded, even if the client is slow. A stream buffers at most
//! [`STREAM_CAPACITY_CHUNKS`](crate::messages::watch_hub::STREAM_CAPACITY_CHUNKS) chunks, the result of one read of events, and the responses to a
//! bounded number of requests. A chunk exceeds its usual size only if it contains an oversized
//! response. After such a chunk, the shard sends nothing to the stream until the channel is empty.
//!
//! The events and chunks of all streams count in one [budget](crate::framework::UnsentBytes). While it is full,
//! chunks are small, and a large revision is only named: see [`DeferredEvents`](crate::messages::watch_hub::DeferredEvents).

mod actor;
mod core;
mod encode;
mod lag;
mod metrics;
mod notify;
mod options;
mod pace;
mod paged_slab;
mod range_index;
mod recent_reads;
mod requests;
mod run_queue;
mod serve;
mod store_read;
mod stream;
#[cfg(test)]
mod tests;
mod views;
mod watched_range;

pub use actor::{HubEdges, WatchHub};
pub use core::HubSettings;
pub use metrics::HubMetrics;
