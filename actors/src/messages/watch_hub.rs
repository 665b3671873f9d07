//! The messages to a shard of WatchHub, and the [`Chunk`]s in which it sends responses.
//!
//! A shard has one mailbox for Mvcc and one for clients. Each sender waits while its mailbox is full.
//! The shard itself never waits: it skips a stream whose channel of chunks is full.
//!
//! | message | sent by |
//! |---|---|
//! | `Events`, `Replaced` | Mvcc, to each shard |
//! | `Open`, `Requests`, `Close` | the task of a watch stream, through a [`WatchStreamHandle`] |
//! | `Lagging`, `Count` | the diagnostics, to each shard |
//! | `Stopping` | the member's shutdown, to each shard |

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;

use bytes::{Buf, Bytes};
use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use castd_storage::auth::Access;
use castd_storage::mvcc::{EventFilter, Record, View};
use castd_storage::prefix::KeyPrefix;
use castd_storage::{Error, KeyRange};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use prost::Message;
use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::framework::{Mailbox, SendError};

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
pub(crate) const PREFIX_BYTES: usize = 5;

/// Maximum number of streams in a report.
pub(crate) const LAGGING_MAX: usize = 20;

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
        /// Limits the stream's watchers.
        limit: Option<Box<dyn WatcherLimit>>,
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

/// Counts the watchers of one stream against the limits of its client. Dropping it ends the count.
pub trait WatcherLimit: std::fmt::Debug + Send {
    /// Counts the watcher that `request` creates. Returns false if a limit refuses the watcher.
    fn try_add(&mut self, request: &WatchCreateRequest) -> bool;

    /// Reports that a watcher has ended.
    fn remove(&mut self);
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

/// The changes of one batch, for the watch hub.
#[derive(Clone, Debug)]
pub struct EventBatch {
    /// The store after the batch.
    pub view: Arc<View>,
    /// The changes. Empty if they are too large to keep in memory. The watch hub then reads them
    /// from `view`.
    pub block: Arc<EventBlock>,
}

impl EventBatch {
    /// Creates a batch from `records`, the changes that led to `view`.
    pub fn new(view: Arc<View>, records: Vec<Record>) -> Self {
        Self { view, block: Arc::new(EventBlock::new(records)) }
    }
}

/// The records of one batch and their encoded events, shared by all shards.
#[derive(Debug)]
pub struct EventBlock {
    /// The records, in the order of their revisions.
    pub records: Vec<Record>,
    /// The event of each record, without `prev_kv`.
    pub(crate) plain: Box<[OnceLock<Bytes>]>,
    /// The event of each record, with `prev_kv`. An element is `None` if the previous key-value
    /// pair could not be copied.
    pub(crate) with_prev_kv: Box<[OnceLock<Option<Bytes>>]>,
    /// Approximate total size of the previous key-value pairs that were copied into `with_prev_kv`.
    pub(crate) copied_bytes: AtomicUsize,
}

impl EventBlock {
    /// Creates a block from these records. Their events are encoded on first use.
    pub fn new(records: Vec<Record>) -> Self {
        let plain = records.iter().map(|_| OnceLock::new()).collect();
        let with_prev_kv = records.iter().map(|_| OnceLock::new()).collect();
        Self { plain, with_prev_kv, records, copied_bytes: AtomicUsize::new(0) }
    }
}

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

/// Has the newest view with the events of certain revisions. Events that wait for a client refer to
/// a slot instead of a view, so that the shard can replace or drop the view meanwhile.
#[derive(Clone, Debug)]
pub struct ViewSlot(Arc<Mutex<Option<Arc<View>>>>);

impl ViewSlot {
    pub(crate) fn new(view: Arc<View>) -> Self {
        Self(Arc::new(Mutex::new(Some(view))))
    }

    /// The view; `None` if it has expired after a compaction.
    pub fn get(&self) -> Option<Arc<View>> {
        self.0.lock().clone()
    }

    pub(crate) fn set(&self, view: Option<Arc<View>>) {
        // The previous view is freed outside the lock.
        let _previous = std::mem::replace(&mut *self.0.lock(), view);
    }

    pub(crate) fn has_other_holders(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// The thread that reads a stream's chunks.
#[derive(Clone, Debug)]
pub struct ReaderThread {
    pub(crate) id: ThreadId,
    pub(crate) runtime: Handle,
}

impl ReaderThread {
    /// The calling thread. `None` outside a tokio runtime, as in the simulator.
    pub(crate) fn current() -> Option<Self> {
        let runtime = Handle::try_current().ok()?;
        Some(Self { id: thread::current().id(), runtime })
    }
}

/// Reports how far the watchers of one stream are behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaggingWatchers {
    /// The name of the stream's client.
    pub client: Arc<str>,
    /// The key range that the slowest watcher watches.
    pub range: KeyRange,
    /// Number of the stream's watchers that have unsent events.
    pub watchers: usize,
    /// Number of revisions that the slowest watcher is behind.
    pub revisions: i64,
    /// Age of the slowest watcher's oldest unsent revision, measured from its arrival at the hub.
    pub age: Duration,
    /// True if the stream waits for its client to read, or for a disk read. False if the stream
    /// only waits while the hub serves other streams.
    pub is_blocked: bool,
}

/// Opens watch streams. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WatchHubHandle {
    shards: Arc<[Mailbox<HubMessage>]>,
    next_stream_id: Arc<AtomicU64>,
    /// Identifies the client connection of the streams that this handle opens.
    connection: u64,
}

impl WatchHubHandle {
    /// Creates a handle to the hub with these shards. Panics if there is no shard.
    pub fn new(shards: Vec<Mailbox<HubMessage>>) -> Self {
        assert!(!shards.is_empty(), "a hub has a shard");
        Self { shards: shards.into(), next_stream_id: Arc::new(AtomicU64::new(1)), connection: 0 }
    }

    /// Returns a handle for the streams of one client connection. The hub serves these streams
    /// consecutively, so that their responses can share one write to the socket.
    pub fn for_connection(&self) -> Self {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(1);
        Self { connection: CONNECTIONS.fetch_add(1, Relaxed), ..self.clone() }
    }

    /// Opens a stream. The receiver yields its responses, in order.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the hub has stopped.
    pub async fn open(
        &self,
        client: Arc<str>,
        limit: Option<Box<dyn WatcherLimit>>,
    ) -> Result<(WatchStreamHandle, Receiver<Box<Chunk>>), Error> {
        let stream = self.next_stream_id.fetch_add(1, Relaxed);
        let shard_index = (stream % self.shards.len() as u64) as usize;
        let hub = self.shards[shard_index].clone();
        let (chunks, receiver) = channel(STREAM_CAPACITY_CHUNKS);
        let connection = self.connection;
        let reader = ReaderThread::current();
        let open = HubMessage::Open { stream, chunks, client, connection, reader, limit };
        hub.send(open).await.map_err(|_| Error::Stopped)?;
        let permits = Arc::new(Semaphore::new(UNANSWERED_REQUESTS_MAX));
        Ok((WatchStreamHandle { stream, hub, permits }, receiver))
    }

    /// Returns the watchers that are furthest behind, across all shards. The slowest come first.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the hub has stopped.
    pub async fn lagging(&self) -> Result<Vec<LaggingWatchers>, Error> {
        let mut lagging = self.ask_shards(HubMessage::Lagging).await?;
        lagging.sort_by_key(|watchers| Reverse(watchers.revisions));
        lagging.truncate(LAGGING_MAX);
        Ok(lagging)
    }

    /// Returns the client name and the number of watchers of each stream. Streams without watchers
    /// are omitted.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the hub has stopped.
    pub async fn count(&self) -> Result<Vec<(Arc<str>, u64)>, Error> {
        self.ask_shards(HubMessage::Count).await
    }

    /// Tells the synced watchers their progress before a stop.
    ///
    /// # Errors
    /// [`Error::Stopped`] when the hub has stopped.
    pub async fn inform(&self) -> Result<(), Error> {
        let informing = self.shards.iter().map(|shard| shard.ask(HubMessage::Stopping));
        try_join_all(informing).await.map(drop)
    }

    /// Sends a request to each shard, and concatenates the replies. `question` builds the request
    /// from a reply channel.
    async fn ask_shards<T>(
        &self,
        question: fn(oneshot::Sender<Vec<T>>) -> HubMessage,
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        for shard in self.shards.iter() {
            all.extend(shard.ask(question).await?);
        }
        Ok(all)
    }
}

/// A watch stream. Dropping the handle closes the stream.
#[derive(Debug)]
pub struct WatchStreamHandle {
    stream: StreamId,
    hub: Mailbox<HubMessage>,
    /// Each unanswered [`HubMessage::Requests`] holds a permit.
    permits: Arc<Semaphore>,
}

impl WatchStreamHandle {
    /// Sends requests to the hub, which handles them in order. Returns false when the stream or the
    /// hub has ended.
    ///
    /// If [`UNANSWERED_REQUESTS_MAX`] earlier calls are still unanswered, this call waits. So a
    /// client that stops reading its responses cannot send further requests.
    pub async fn ask(&self, requests: Vec<StreamRequest>) -> bool {
        let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else { return false };
        let message = HubMessage::Requests { stream: self.stream, requests, permit };
        self.hub.send(message).await.is_ok()
    }
}

impl Drop for WatchStreamHandle {
    fn drop(&mut self) {
        let close = HubMessage::Close { stream: self.stream };
        let Err(SendError::Full(close)) = self.hub.try_send(close) else { return };
        // The mailbox is full and `drop` cannot await, so a spawned task sends the message.
        if let Ok(runtime) = Handle::try_current() {
            let hub = self.hub.clone();
            runtime.spawn(async move { hub.send(close).await });
        }
    }
}
