//! Handles that the gRPC services use to open watch streams and to send requests to the hub.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use castd_storage::Error;
use futures_util::future::try_join_all;
use tokio::sync::mpsc::{Receiver, channel};
use tokio::sync::{Semaphore, oneshot};

use super::lag::{LAGGING_MAX, LaggingWatchers};
use super::{
    Chunk, HubMessage, ReaderThread, STREAM_CAPACITY_CHUNKS, StreamId, StreamRequest,
    UNANSWERED_REQUESTS_MAX,
};
use crate::framework::{Mailbox, SendError};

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
    ) -> Result<(WatchStreamHandle, Receiver<Box<Chunk>>), Error> {
        let stream = self.next_stream_id.fetch_add(1, Relaxed);
        let shard_index = (stream % self.shards.len() as u64) as usize;
        let hub = self.shards[shard_index].clone();
        let (chunks, receiver) = channel(STREAM_CAPACITY_CHUNKS);
        let connection = self.connection;
        let reader = ReaderThread::current();
        let open = HubMessage::Open { stream, chunks, client, connection, reader };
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
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let hub = self.hub.clone();
            runtime.spawn(async move { hub.send(close).await });
        }
    }
}
