//! WatchHub: delivers every change to its watchers.
//!
//! The hub is sharded by stream. A shard owns its watch streams and their watchers. It receives
//! batches of changes from Mvcc and requests from the gRPC services, and sends encoded responses,
//! one chunk at a time, to the bounded channel of each stream. A shard never waits for a channel.
//! Unlike etcd with its victim watchers, it queues no events for a full channel: for a blocked
//! stream it keeps only each watcher's next revision.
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
//! range. An unsynced group is too far behind for the event log, and reads a bounded part of the
//! store in each turn. Each kind has its own run queue of streams, so that reading history does not
//! delay synced watchers.
//!
//! Guarantees for each watcher: `created` comes first; events are ordered by revision, none is lost
//! or sent twice, and the events of one revision are sent together. When a response is sent, all
//! events up to the revision in its header have been sent. As in etcd, a response has one revision,
//! unless its watcher reads history or has fallen far behind.
//!
//! A stream buffers at most [`STREAM_CAPACITY_CHUNKS`] chunks, one read of events, and the
//! responses to a bounded number of requests, however slow its client is. A chunk is larger than
//! usual only if a single response is. The next chunk then waits until the channel is empty.

mod actor;
mod core;
mod encode;
mod handle;
mod lag;
mod metrics;
mod options;
mod pace;
mod paged_slab;
pub mod prefix;
mod range_index;
mod recent_reads;
mod requests;
mod run_queue;
mod serve;
mod store_read;
mod stream;
#[cfg(test)]
mod tests;
mod watched_range;

use std::sync::Arc;

use bytes::{Buf, Bytes};
use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use prost::Message;
use smallvec::SmallVec;
use tokio::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

pub use actor::{HubEdges, WatchHub};
pub use core::HubSettings;
pub use encode::EventBlock;
pub use handle::{WatchHubHandle, WatchStreamHandle};
pub use lag::LaggingWatchers;
pub use metrics::HubMetrics;
pub use pace::ReaderThread;

use crate::auth::Access;
use crate::mvcc::{EventBatch, EventFilter, View};
use crate::prefix::KeyPrefix;

/// Identifies a watch stream.
pub type StreamId = u64;

/// Capacity of a stream's channel, in chunks.
pub const STREAM_CAPACITY_CHUNKS: usize = 4;

/// Maximum number of requests in one [`HubMessage::Requests`].
pub const REQUEST_BATCH_MAX: usize = 64;

/// Maximum number of [`HubMessage::Requests`] of a stream that are not answered yet.
pub const UNANSWERED_REQUESTS_MAX: usize = 8;

/// gRPC's prefix of a message: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// Encoded responses of one stream, each with its gRPC prefix.
#[derive(Clone, Debug, Default)]
pub struct Chunk {
    /// The encoded responses. A response may continue in the next part.
    pub parts: Vec<Bytes>,
    /// Number of responses.
    pub responses: u32,
    /// Events that the receiver must read from the store, and send after the responses.
    pub deferred: Option<Box<DeferredEvents>>,
    /// Number of events, including deferred events, for each prefix of a watched range.
    pub events: EventCounts,
}

/// Numbers of events by prefix. Most chunks have one prefix.
pub type EventCounts = SmallVec<[(KeyPrefix, u32); 1]>;

/// A watcher's events that are too large for the hub to encode. The receiver of the stream reads
/// them from the store while it sends them.
#[derive(Clone, Debug)]
pub struct DeferredEvents {
    /// The header of the response.
    pub header: ResponseHeader,
    /// The watcher's id.
    pub watch_id: i64,
    /// Selects the events in the store.
    pub filter: EventFilter,
    /// The size of fragments, if the watcher accepts them.
    pub fragment_bytes: Option<usize>,
}

impl Chunk {
    /// A chunk without events.
    pub fn new(parts: Vec<Bytes>, responses: u32) -> Self {
        Self { parts, responses, ..Self::default() }
    }

    /// Decodes the responses. Returns `None` if the parts are malformed. The hub never sends such a
    /// chunk.
    pub fn decode(&self) -> Option<Vec<WatchResponse>> {
        let mut bytes = Bytes::from(self.parts.concat());
        let mut responses = Vec::with_capacity(self.responses as usize);
        while !bytes.is_empty() {
            let length = bytes.get(1..PREFIX_BYTES)?.try_into().ok()?;
            let end = PREFIX_BYTES.checked_add(u32::from_be_bytes(length) as usize)?;
            let message = bytes.get(PREFIX_BYTES..end)?;
            responses.push(WatchResponse::decode(message).ok()?);
            bytes.advance(end);
        }
        Some(responses)
    }

    /// Size of the responses without their gRPC prefixes.
    pub fn message_bytes(&self) -> usize {
        let framed_bytes: usize = self.parts.iter().map(Bytes::len).sum();
        framed_bytes.saturating_sub(self.responses as usize * PREFIX_BYTES)
    }
}

/// Messages to WatchHub.
#[derive(Debug)]
pub enum HubMessage {
    /// A batch of changes was applied.
    Events(EventBatch),
    /// A snapshot replaced the store. The events up to its revision are read from the new view.
    Replaced(Arc<View>),
    /// A stream was opened.
    Open {
        /// The new stream.
        stream: StreamId,
        /// Channel for the stream's responses. Chunks are boxed because tokio allocates more slots
        /// for a channel than its capacity, and there are many channels.
        chunks: Sender<Box<Chunk>>,
        /// The client's name, for diagnostics.
        client: Arc<str>,
        /// Identifies the client's connection.
        connection: u64,
        /// The thread that reads the channel.
        reader: Option<ReaderThread>,
    },
    /// Asks for the watchers that are furthest behind.
    Lagging(oneshot::Sender<Vec<LaggingWatchers>>),
    /// Asks for the client and the number of watchers of each stream that has watchers.
    Count(oneshot::Sender<Vec<(Arc<str>, u64)>>),
    /// Requests of a stream.
    Requests {
        /// The stream.
        stream: StreamId,
        /// At most [`REQUEST_BATCH_MAX`] requests, in order.
        requests: Vec<StreamRequest>,
        /// Released when the responses have been sent, which bounds the responses held for a
        /// client that does not read them.
        permit: OwnedSemaphorePermit,
    },
    /// A stream was closed.
    Close {
        /// The stream.
        stream: StreamId,
    },
}

/// The revision in the header of a watcher's `created` response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CreatedRevision {
    /// The newest revision up to which the watcher is known to have no event. Some clients resume
    /// after this revision if the stream ends before the first event.
    #[default]
    BeforeFirstEvent,
    /// The store's newest revision, as in etcd.
    Newest,
}

impl CreatedRevision {
    /// Returns the header's revision. The watcher has no event before revision `next`, and `newest`
    /// is the store's revision.
    pub fn of(self, next: i64, newest: i64) -> i64 {
        match self {
            Self::BeforeFirstEvent => newest.min(next - 1),
            Self::Newest => newest,
        }
    }
}

/// A request of a watch stream.
#[derive(Clone, Debug)]
pub enum StreamRequest {
    /// Create a watcher for a client with these permissions.
    Create(WatchCreateRequest, Access, CreatedRevision),
    /// Cancel the watcher with this id.
    Cancel(i64),
    /// Report the revision that all watchers of the stream have reached. The request is dropped
    /// while a watcher of the stream has a start revision in the future.
    Progress,
}
