//! Takes a client's events from the shared watch, or from a dedicated watch while the client is
//! behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use castd_client::Watcher;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use castd_proto::mvccpb::Event;
use prost::Message;
use tokio::sync::Notify;
use tonic::Status;

use super::hub::{Key, Shared, SharedWatch, WatchHub, event_revision, next_revision};
use super::resume;
use super::subscription::Subscription;

/// The output of a [`Feed`].
pub(super) enum Item {
    /// A response without a watch id, and the revision of its last event.
    Response(Bytes, i64),
    /// All events up to this revision were sent.
    Progress(i64),
    /// As `Progress`, with the response for a watch that has `progress_notify`.
    Notification(Bytes, i64),
    /// The last response.
    End(Bytes),
    /// The cluster has refused the watch, or has ended its stream with an error.
    Failed(Status),
}

/// The source of the responses for a group of equal watches of one client.
pub(super) struct Feed {
    hub: Arc<WatchHub>,
    key: Key,
    request: WatchCreateRequest,
    /// The first revision whose events were not sent; 0 if the watch begins now.
    next: i64,
    /// Copy of `next` for the session; 0 while the shared watch is not used.
    pub(super) position: Arc<AtomicI64>,
    source: Source,
    is_ended: bool,
    /// Wakes the feed when its client asks for progress.
    pub(super) progress: Arc<Notify>,
}

enum Source {
    /// The watch has not begun, or begins before the position of the shared watch.
    None,
    Shared {
        watch: Arc<SharedWatch>,
        responses: Subscription,
    },
    Dedicated(Box<DedicatedWatch>),
}

/// A watch on the cluster that serves only one [`Feed`].
pub(super) struct DedicatedWatch {
    watcher: Watcher,
    /// The first response, if it was received and not handled yet.
    created: Option<WatchResponse>,
}

impl DedicatedWatch {
    /// Opens a watch at `start`, and waits for its `created` response. `None` if the request fails,
    /// or the cluster refuses the watch.
    pub(super) async fn open(
        hub: &WatchHub,
        key: &Key,
        request: &WatchCreateRequest,
        start: i64,
    ) -> Option<Box<Self>> {
        let mut watch = Self::new(hub, key, request, start);
        let created = watch.watcher.next().await.ok()?;
        if created.canceled {
            return None;
        }
        watch.created = Some(created);
        Some(watch)
    }

    fn new(hub: &WatchHub, key: &Key, request: &WatchCreateRequest, start: i64) -> Box<Self> {
        let request = WatchCreateRequest { start_revision: start, ..request.clone() };
        Box::new(Self { watcher: key.0.client(&hub.client).watch(request), created: None })
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        match self.created.take() {
            Some(created) => Ok(created),
            None => self.watcher.next().await,
        }
    }
}

impl Feed {
    /// `next` is the start revision, which is not part of `request`.
    pub(super) fn new(
        hub: Arc<WatchHub>,
        key: Key,
        request: WatchCreateRequest,
        next: i64,
    ) -> Self {
        let position = Arc::default();
        let progress = Arc::default();
        Self { hub, key, request, next, position, source: Source::None, is_ended: false, progress }
    }

    pub(super) async fn next(mut self) -> Option<(Item, Self)> {
        if self.is_ended {
            return None;
        }
        let item = self.receive().await.unwrap_or_else(Item::Failed);
        self.is_ended = matches!(item, Item::End(_) | Item::Failed(_));
        self.publish_next_revision();
        Some((item, self))
    }

    fn publish_next_revision(&self) {
        let is_shared = matches!(self.source, Source::Shared { .. });
        self.position.store(if is_shared { self.next } else { 0 }, Ordering::Relaxed);
    }

    async fn receive(&mut self) -> Result<Item, Status> {
        loop {
            match &mut self.source {
                Source::None => self.open_dedicated_watch(),
                Source::Shared { watch, responses } => {
                    let shared = tokio::select! {
                        shared = responses.next() => shared,
                        () = self.progress.notified() => {
                            watch.progress.notify_one();
                            continue;
                        }
                    };
                    let Some(shared) = shared else {
                        // This client was too slow, or the watch has ended.
                        self.next = self.next.max(responses.first_discarded());
                        // A watch that starts at a future revision has missed nothing.
                        let again = {
                            let mut position = watch.position.lock();
                            if self.next >= position.next { position.subscribe() } else { None }
                        };
                        match again {
                            Some(again) => *responses = again,
                            None => self.open_dedicated_watch(),
                        }
                        continue;
                    };
                    if let Some(item) = self.handle_shared_response(&shared) {
                        return Ok(item);
                    }
                }
                Source::Dedicated(watch) => {
                    let is_connected = watch.watcher.is_connected();
                    let response = tokio::select! {
                        response = watch.next() => response?,
                        () = self.progress.notified(), if is_connected => {
                            watch.watcher.request_progress();
                            continue;
                        }
                    };
                    let is_live = !response.canceled;
                    if is_live && (response.created || !response.events.is_empty()) {
                        // The progress response comes after all events that are known now.
                        watch.watcher.request_progress();
                    }
                    if !response.created {
                        return self.handle_dedicated_response(response).await;
                    }
                    // A watch may begin at a revision that the cluster has never had.
                    let reached = self.hub.latest.lock().revision.min(self.next - 1);
                    let client = self.key.0.client(&self.hub.client);
                    let last = resume::check(&client, &self.request.key, response, reached).await?;
                    if let Some(last) = last {
                        return self.handle_dedicated_response(last).await;
                    }
                }
            }
        }
    }

    /// Drops the events that the client has received already.
    fn handle_shared_response(&mut self, shared: &Shared) -> Option<Item> {
        let Shared { response, encoded, next } = shared;
        if response.canceled {
            return Some(Item::End(encoded.clone()));
        }
        if response.events.is_empty() {
            // A notification from before the start revision would make the client resume too early.
            let has_started = *next >= self.next;
            self.next = self.next.max(*next);
            if self.request.progress_notify && has_started {
                return Some(Item::Notification(encoded.clone(), next - 1));
            }
            return Some(Item::Progress(next - 1));
        }
        if *next <= self.next {
            return None;
        }
        let has_received = |event: &Event| event_revision(event) < self.next;
        let item = if response.events.first().is_some_and(has_received) {
            let mut response = response.clone();
            response.events.retain(|event| !has_received(event));
            response.encode_to_vec().into()
        } else {
            encoded.clone()
        };
        self.next = *next;
        Some(Item::Response(item, next - 1))
    }

    /// A progress response means that the client has caught up and may join the shared watch.
    async fn handle_dedicated_response(
        &mut self,
        mut response: WatchResponse,
    ) -> Result<Item, Status> {
        self.hub.record_header(response.header);
        self.next = self.next.max(next_revision(&response));
        if response.events.is_empty() && !response.canceled {
            // If a new shared watch is refused, the dedicated watch continues.
            let _ = self.try_join_shared_watch().await;
            return Ok(Item::Progress(self.next - 1));
        }
        self.hub.namespace.strip_watch(&mut response);
        response.watch_id = 0;
        let encoded = response.encode_to_vec().into();
        if response.canceled {
            Ok(Item::End(encoded))
        } else {
            Ok(Item::Response(encoded, self.next - 1))
        }
    }

    /// Begins the watch at `start` or later, and returns its first revision.
    pub(super) async fn begin(&mut self, start: i64) -> Result<i64, Status> {
        self.try_join_shared_watch().await?;
        self.next = self.next.max(start);
        self.publish_next_revision();
        Ok(self.next)
    }

    /// Continues with a dedicated watch that was opened at the start revision, unless the feed
    /// already uses the shared watch. Returns the first revision that may have events: castd's
    /// `created` response tells up to which revision there are none.
    pub(super) fn continue_with(&mut self, watch: Box<DedicatedWatch>) -> i64 {
        self.hub.record_header(watch.created.as_ref().and_then(|created| created.header));
        self.next = self.next.max(watch.watcher.next_revision());
        if matches!(self.source, Source::None) {
            self.source = Source::Dedicated(watch);
        }
        self.publish_next_revision();
        self.next
    }

    /// Joins the shared watch if the client has all events before the shared watch's position, or
    /// if the client's watch begins now.
    async fn try_join_shared_watch(&mut self) -> Result<(), Status> {
        let watch = self.hub.join(&self.key, &self.request).await?;
        let responses = {
            let mut position = watch.position.lock();
            if self.next != 0 && self.next < position.next {
                return Ok(());
            }
            self.next = self.next.max(position.next);
            position.subscribe()
        };
        if let Some(responses) = responses {
            self.source = Source::Shared { watch, responses };
        }
        Ok(())
    }

    /// Begins a dedicated watch at the client's position.
    fn open_dedicated_watch(&mut self) {
        let watch = DedicatedWatch::new(&self.hub, &self.key, &self.request, self.next);
        self.source = Source::Dedicated(watch);
    }
}
