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
//! [`STREAM_CAPACITY_CHUNKS`] chunks, the result of one read of events, and the responses to a
//! bounded number of requests. A chunk exceeds its usual size only if it contains an oversized
//! response. After such a chunk, the shard sends nothing to the stream until the channel is empty.
//!
//! The events and chunks of all streams count in one [budget](crate::framework::UnsentBytes). While it is full,
//! chunks are small, and a large revision is only named: see [`DeferredEvents`].

mod actor;
mod core;
mod encode;
mod handle;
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

use std::sync::Arc;

use bytes::{Buf, Bytes};
use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use castd_storage::auth::Access;
use castd_storage::mvcc::{EventFilter, View};
use castd_storage::prefix::KeyPrefix;
use prost::Message;
use smallvec::SmallVec;
use tokio::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::mvcc::EventBatch;

pub use actor::{HubEdges, WatchHub};
pub use core::HubSettings;
pub use encode::EventBlock;
pub use handle::{WatchHubHandle, WatchStreamHandle};
pub use lag::LaggingWatchers;
pub use metrics::HubMetrics;
pub use pace::ReaderThread;
pub use views::ViewSlot;

/// Identifies a watch stream.
pub type StreamId = u64;

/// Maximum number of [`Chunk`]s in the response channel of a stream.
pub const STREAM_CAPACITY_CHUNKS: usize = 4;

/// Maximum number of requests in one [`HubMessage::Requests`].
pub const REQUEST_BATCH_MAX: usize = 64;

/// Maximum number of unanswered [`HubMessage::Requests`] messages per stream.
pub const UNANSWERED_REQUESTS_MAX: usize = 8;

/// Size of the prefix that gRPC puts before each message: a compression flag (1 byte) and the
/// message's length (4 bytes).
const PREFIX_BYTES: usize = 5;

/// Encoded responses of one stream, each with its gRPC prefix.
#[derive(Clone, Debug, Default)]
pub struct Chunk {
    /// The encoded responses, in consecutive buffers. A response may span several buffers.
    pub parts: Vec<Bytes>,
    /// Number of responses.
    pub responses: u32,
    /// Events that were too large for the hub to encode. The receiver of this chunk must read them
    /// from the store, and send them after the responses in `parts`.
    pub deferred: Option<Box<DeferredEvents>>,
    /// For metrics: the number of events in this chunk, including deferred events, grouped by the
    /// key prefix of the watched range.
    pub events: EventCounts,
}

/// The number of events for each key prefix. Most chunks have only one prefix, which is stored
/// inline.
pub type EventCounts = SmallVec<(KeyPrefix, u32), 1>;

/// Describes events that the hub does not encode, because their total size is too large. They all
/// belong to one watcher and one revision. The task that receives the stream's chunks reads these
/// events from the store while it sends them to the client.
#[derive(Clone, Debug)]
pub struct DeferredEvents {
    /// The header of the response.
    pub header: ResponseHeader,
    /// The watcher's id.
    pub watch_id: i64,
    /// Specifies which events to read from the store.
    pub filter: EventFilter,
    /// Has the view to read them from.
    pub view: ViewSlot,
    /// The maximum size of a response fragment. `None` if the watcher did not set `fragment`.
    pub fragment_bytes: Option<usize>,
}

impl Chunk {
    /// Creates a chunk from encoded responses that contain no watch events.
    pub fn new(parts: Vec<Bytes>, responses: u32) -> Self {
        Self { parts, responses, ..Self::default() }
    }

    /// Decodes the responses. Returns `None` if `parts` is malformed, which is never the case for a
    /// chunk from the hub.
    pub fn decode(&self) -> Option<Vec<WatchResponse>> {
        let mut bytes = Bytes::from(self.parts.concat());
        let mut responses = Vec::with_capacity(self.responses as usize);
        while !bytes.is_empty() {
            // The prefix is a compression flag of one byte, followed by the message's length.
            let length_bytes = bytes.get(1..PREFIX_BYTES)?;
            let length = u32::from_be_bytes(length_bytes.try_into().ok()?);
            let end = PREFIX_BYTES.checked_add(length as usize)?;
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
    /// A snapshot replaced the store. The hub receives no events for the revisions that the
    /// snapshot skipped, so watchers read these events from the new view.
    Replaced(Arc<View>),
    /// A stream was opened.
    Open {
        /// The new stream.
        stream: StreamId,
        /// Channel for the stream's responses. Chunks are boxed to save memory: tokio allocates
        /// more slots than a channel's capacity, and each stream has a channel.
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
    /// Asks how many watchers each stream has. The reply lists (client name, number of watchers),
    /// and omits streams without watchers.
    Count(oneshot::Sender<Vec<(Arc<str>, u64)>>),
    /// The member is about to stop. The reply comes when the synced watchers have been told their
    /// progress.
    Stopping(oneshot::Sender<()>),
    /// Requests of a stream.
    Requests {
        /// The stream.
        stream: StreamId,
        /// At most [`REQUEST_BATCH_MAX`] requests, in order.
        requests: Vec<StreamRequest>,
        /// The hub holds this permit until it has sent the responses. The permits keep responses
        /// from piling up when a client does not read them.
        permit: OwnedSemaphorePermit,
    },
    /// A stream was closed.
    Close {
        /// The stream.
        stream: StreamId,
    },
}

/// Selects which revision the header of a watcher's `created` response contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CreatedRevision {
    /// A revision before the watcher's first event, as recent as possible. If the stream ends
    /// before the first event, some clients resume after the revision of the `created` response.
    /// This choice ensures that they miss no events.
    #[default]
    BeforeFirstEvent,
    /// The store's newest revision, as in etcd.
    Newest,
}

impl CreatedRevision {
    /// Returns the revision for the header of the `created` response. `next_event_revision` is the
    /// earliest revision at which the watcher may have an event.
    pub fn header_revision(self, next_event_revision: i64, store_revision: i64) -> i64 {
        match self {
            Self::BeforeFirstEvent => store_revision.min(next_event_revision - 1),
            Self::Newest => store_revision,
        }
    }
}

/// A request of a watch stream.
#[derive(Clone, Debug)]
pub enum StreamRequest {
    /// Create a watcher. [`Access`] holds the client's permissions.
    Create(WatchCreateRequest, Access, CreatedRevision),
    /// Cancel the watcher with this id.
    Cancel(i64),
    /// Report the revision that all watchers of the stream have reached. The request is dropped
    /// while a watcher of the stream has a start revision in the future.
    Progress,
}
