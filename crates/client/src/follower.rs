//! The task behind a [`Follow`](crate::Follow): it lists, watches, and decides whether a watch may resume.

use std::time::Duration;

use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use futures_util::TryStreamExt;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::watch_stream::WatchStream;
use crate::{Change, Client, Error, Event, EventType, KeyValue, Reset, Result};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A change, and the header that belongs to a list or to events.
#[derive(Debug)]
pub(crate) struct Update {
    pub(crate) change: Change,
    pub(crate) header: Option<ResponseHeader>,
}

/// What the application has received. A restored cluster is recognized by disagreeing with it.
#[derive(Debug, Default)]
struct Received {
    /// With the revision of the newest list, events or progress. `None` before the first ones.
    header: Option<ResponseHeader>,
    /// Number of keys at that revision. `None` if the stream began without a list.
    count: Option<i64>,
    /// The pair that was written last, unless it was deleted since.
    newest: Option<KeyValue>,
}

impl Received {
    fn record(&mut self, event: &Event) {
        let Some(pair) = &event.kv else { return };
        let mut added = 0;
        match event.r#type() {
            EventType::Put => {
                added += i64::from(pair.version == 1);
                self.newest = Some(pair.clone());
            }
            EventType::Delete => {
                added -= 1;
                self.newest.take_if(|newest| newest.key == pair.key);
            }
        }
        self.count = self.count.map(|count| count + added);
    }
}

pub(crate) struct Follower {
    client: Client,
    /// Its start revision is that of the next events, or 0 if the keys have to be listed.
    request: WatchCreateRequest,
    received: Received,
    /// The application was told of an interruption, and not yet of its end.
    is_interrupted: bool,
    updates: mpsc::Sender<Result<Update>>,
}

impl Follower {
    pub(crate) fn new(
        client: Client,
        request: WatchCreateRequest,
        updates: mpsc::Sender<Result<Update>>,
    ) -> Self {
        Self { client, request, received: Received::default(), is_interrupted: false, updates }
    }

    pub(crate) async fn run(mut self) {
        loop {
            match self.watch().await {
                Ok(()) => self.reset(Reset::Restored).await,
                Err(Error::Compacted) => self.reset(Reset::Compacted).await,
                // A restore has overtaken the list.
                Err(Error::FutureRevision) => {}
                Err(error) if error.is_temporary() => {
                    if !self.is_interrupted {
                        self.is_interrupted = true;
                        self.send(Change::Interrupted(error)).await;
                    }
                }
                Err(error) => {
                    let _ = self.updates.send(Err(error)).await;
                    return;
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Passes on events until the watch fails. Returns `Ok` if the cluster has another history.
    async fn watch(&mut self) -> Result<()> {
        let is_resuming = self.request.start_revision != 0;
        if !is_resuming {
            self.list().await?;
        }
        let mut stream = WatchStream::open_with_leader(&self.client, self.request.clone()).await?;
        // After the watch was opened, so that no restore can come between the comparison and the watch.
        if is_resuming && !self.has_same_history().await? {
            return Ok(());
        }
        if self.is_interrupted {
            self.is_interrupted = false;
            self.send(Change::Resumed).await;
        }
        loop {
            let response = stream.update().await?;
            if response.events.is_empty() {
                self.advance(response.header.unwrap_or_default().revision, response.header);
            } else {
                self.pass_on(response).await;
            }
        }
    }

    /// Makes the next watch begin after `revision`. Returns false if it does so already.
    fn advance(&mut self, revision: i64, header: Option<ResponseHeader>) -> bool {
        if revision < self.request.start_revision {
            return false;
        }
        self.request.start_revision = revision + 1;
        let header = self.received.header.or(header).unwrap_or_default();
        self.received.header = Some(ResponseHeader { revision, ..header });
        true
    }

    async fn list(&mut self) -> Result<()> {
        let mut list = self.client.list(&self.request.key).range_end(&self.request.range_end);
        let pairs: Vec<KeyValue> = (&mut list).try_collect().await?;
        let revision = list.header().unwrap_or_default().revision;
        self.received = Received {
            header: list.header(),
            count: Some(pairs.len() as i64),
            newest: pairs.iter().max_by_key(|pair| pair.mod_revision).cloned(),
        };
        self.request.start_revision = revision + 1;
        self.is_interrupted = false;
        self.send(Change::Listed { revision, pairs }).await;
        Ok(())
    }

    /// Whether the cluster's past agrees with what the application has received.
    async fn has_same_history(&mut self) -> Result<bool> {
        let keys = self.client.get(&self.request.key).range_end(&self.request.range_end);
        let count = keys.count_only();
        let Some(header) = self.received.header else {
            // There is nothing to compare yet. A stream may also begin at a future revision.
            let revision = self.request.start_revision - 1;
            let header = count.await?.header.filter(|now| now.revision >= revision);
            self.received.header = header.map(|now| ResponseHeader { revision, ..now });
            return Ok(true);
        };
        let counted = match count.revision(header.revision).await {
            Err(Error::FutureRevision) => return Ok(false),
            // The watch may still begin right at the compaction. After a list, the keys are listed again
            // instead, because old etcd releases omit the deletions of that revision.
            Err(Error::Compacted) if self.received.count.is_none() => return Ok(true),
            result => result?,
        };
        let is_same_cluster = counted.header.unwrap_or_default().cluster_id == header.cluster_id;
        if !is_same_cluster || self.received.count.is_some_and(|count| count != counted.count) {
            return Ok(false);
        }
        let Some(newest) = &self.received.newest else { return Ok(true) };
        let stored = self.client.get(&newest.key).revision(header.revision).await?;
        Ok(stored.as_ref() == Some(newest))
    }

    async fn pass_on(&mut self, response: WatchResponse) {
        let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |pair| pair.mod_revision);
        for events in response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            let revision = revision_of(&events[0]);
            // etcd's gRPC proxy may repeat events.
            if !self.advance(revision, response.header) {
                continue;
            }
            for event in events.iter() {
                self.received.record(event);
            }
            self.send(Change::Events { revision, events: events.to_vec() }).await;
        }
    }

    async fn reset(&mut self, cause: Reset) {
        // A list that was overtaken is repeated without notice.
        if self.request.start_revision != 0 {
            self.request.start_revision = 0;
            self.send(Change::Reset(cause)).await;
        }
    }

    async fn send(&self, change: Change) {
        // Fails only when the stream was dropped, which also cancels this task.
        let _ = self.updates.send(Ok(Update { change, header: self.received.header })).await;
    }
}
