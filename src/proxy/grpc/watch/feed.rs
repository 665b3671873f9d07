//! A [`Feed`] produces the responses for a client's watch. It normally takes them from the shared
//! watch. While the client is behind the shared watch, it takes them from a dedicated watch, which
//! serves only that client.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use castd_client::Watcher;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use castd_proto::mvccpb::Event;
use prost::Message;
use tokio::sync::Notify;
use tonic::Status;

use super::hub::{SharedResponse, SharedWatch, WatchHub, WatchKey, event_revision, next_revision};
use super::resume;
use super::subscription::Subscription;

/// The output of a [`Feed`].
pub(super) enum Item {
    /// An encoded response with events, and the revision of its last event. The response has no
    /// watch id yet.
    Response(Bytes, i64),
    /// The feed has produced all events up to this revision.
    Progress(i64),
    /// An encoded progress notification for a watch with `progress_notify`, and its revision. The
    /// feed has produced all events up to that revision.
    Notification(Bytes, i64),
    /// An encoded `canceled` response, which ends the watch.
    End(Bytes),
    /// The cluster has refused the watch, or has ended its stream with an error.
    Failed(Status),
}

/// Produces the responses for one watch of a client, or for several identical watches of that
/// client.
pub(super) struct Feed {
    hub: Arc<WatchHub>,
    key: WatchKey,
    request: WatchCreateRequest,
    /// The first revision whose events this feed has not produced yet. For a watch without a start
    /// revision, it is 0 until the watch has begun.
    next_revision: i64,
    /// A copy of `next_revision` for the task that serves the client's stream. It is 0 while this
    /// feed is not subscribed to the shared watch.
    pub(super) position: Arc<AtomicI64>,
    source: Source,
    is_ended: bool,
    /// Wakes the feed when its client asks for progress.
    pub(super) progress: Arc<Notify>,
}

/// Where a [`Feed`] currently takes its responses from.
enum Source {
    /// The feed has no source yet, for one of two reasons. Either it has not begun, or the shared
    /// watch has already passed its start revision and no dedicated watch is open yet.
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
    /// The `created` response, if [`Self::open`] has received it and [`Self::next`] has not
    /// returned it yet.
    created: Option<WatchResponse>,
}

impl DedicatedWatch {
    /// Opens a watch that begins at revision `start`, and waits for its `created` response. Returns
    /// `None` if the request fails, or the cluster refuses the watch.
    pub(super) async fn open(
        hub: &WatchHub,
        key: &WatchKey,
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

    /// Creates a watch that begins at revision `start`, without waiting for its `created` response.
    fn new(hub: &WatchHub, key: &WatchKey, request: &WatchCreateRequest, start: i64) -> Box<Self> {
        let request = WatchCreateRequest { start_revision: start, ..request.clone() };
        let watcher = hub.watch(&key.caller, request);
        Box::new(Self { watcher, created: None })
    }

    async fn next(&mut self, hub: &WatchHub) -> Result<WatchResponse, Status> {
        match self.created.take() {
            Some(created) => Ok(created),
            None => hub.next_response(&mut self.watcher).await,
        }
    }
}

impl Feed {
    /// Creates a feed whose events begin at `start_revision`. A value of 0 means that the feed
    /// produces only new events. `request.start_revision` must be 0, because `request` is also used
    /// for the shared watch.
    pub(super) fn new(
        hub: Arc<WatchHub>,
        key: WatchKey,
        request: WatchCreateRequest,
        start_revision: i64,
    ) -> Self {
        let position = Arc::default();
        let progress = Arc::default();
        Self {
            hub,
            key,
            request,
            next_revision: start_revision,
            position,
            source: Source::None,
            is_ended: false,
            progress,
        }
    }

    /// Waits for the next item; `None` after the watch has ended. Takes and returns the feed by
    /// value, as `stream::unfold` requires.
    pub(super) async fn next(mut self) -> Option<(Item, Self)> {
        if self.is_ended {
            return None;
        }
        let item = self.receive().await.unwrap_or_else(Item::Failed);
        self.is_ended = matches!(item, Item::End(_) | Item::Failed(_));
        self.publish_next_revision();
        Some((item, self))
    }

    /// Copies `next_revision` to `position`. Stores 0 instead if the feed is not subscribed to the
    /// shared watch.
    fn publish_next_revision(&self) {
        let is_shared = matches!(self.source, Source::Shared { .. });
        let position = if is_shared { self.next_revision } else { 0 };
        self.position.store(position, Ordering::Relaxed);
    }

    /// Waits for the next item from the current source, and switches the source when necessary.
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
                        // The subscription has ended, because this client was too slow or because
                        // the shared watch has ended.
                        self.next_revision = self.next_revision.max(responses.first_discarded());
                        // Subscribe again if the client has missed no events. That is the case if
                        // the shared watch has not yet reached the client's start revision.
                        let resubscribed = {
                            let mut position = watch.position.lock();
                            let has_missed_nothing = self.next_revision >= position.next_revision;
                            if has_missed_nothing { position.subscribe() } else { None }
                        };
                        match resubscribed {
                            Some(resubscribed) => *responses = resubscribed,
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
                        response = watch.next(&self.hub) => response?,
                        () = self.progress.notified(), if is_connected => {
                            watch.watcher.request_progress();
                            continue;
                        }
                    };
                    let may_be_behind =
                        !response.canceled && (response.created || !response.events.is_empty());
                    if may_be_behind {
                        // The member answers a progress request only after it has sent all existing
                        // events. The answer therefore shows when this feed has caught up.
                        watch.watcher.request_progress();
                    }
                    if !response.created {
                        return self.handle_dedicated_response(response).await;
                    }
                    // This is a `created` response, so check that the watch can continue. The check
                    // needs a revision that the cluster is known to have reached.
                    // `next_revision - 1` alone is not enough, because a watch may start at a
                    // future revision.
                    let reached = self.hub.latest.lock().revision.min(self.next_revision - 1);
                    let client = self.key.caller.client(&self.hub.client);
                    let final_response =
                        Box::pin(resume::check(&client, &self.request.key, response, reached))
                            .await?;
                    if let Some(final_response) = final_response {
                        return self.handle_dedicated_response(final_response).await;
                    }
                }
            }
        }
    }

    /// Converts a response of the shared watch to an item, and leaves out the events before this
    /// feed's `next_revision`. Returns `None` if the response has events and all of them are left
    /// out.
    fn handle_shared_response(&mut self, shared: &SharedResponse) -> Option<Item> {
        let SharedResponse { response, encoded, .. } = shared;
        if response.canceled {
            return Some(Item::End(encoded.clone()));
        }
        let last_revision = shared.next_revision - 1;
        if response.events.is_empty() {
            // Do not send a progress notification for a revision before the watch's start. After a
            // reconnect, the client would resume from there, and get events that it did not ask
            // for.
            let has_started = next_revision(response) >= self.next_revision;
            self.next_revision = self.next_revision.max(shared.next_revision);
            if self.request.progress_notify && has_started {
                return Some(Item::Notification(encoded.clone(), last_revision));
            }
            return Some(Item::Progress(last_revision));
        }
        if shared.next_revision <= self.next_revision {
            return None;
        }
        let is_old = |event: &Event| event_revision(event) < self.next_revision;
        let new_events = if response.events.first().is_some_and(is_old) {
            let mut response = response.clone();
            response.events.retain(|event| !is_old(event));
            response.encode_to_vec().into()
        } else {
            encoded.clone()
        };
        self.next_revision = shared.next_revision;
        Some(Item::Response(new_events, last_revision))
    }

    /// Converts a response of the dedicated watch to an item. A response without events reports
    /// progress, which means that the client has caught up. The feed then tries to switch to the
    /// shared watch.
    async fn handle_dedicated_response(
        &mut self,
        mut response: WatchResponse,
    ) -> Result<Item, Status> {
        self.hub.record_header(response.header);
        self.next_revision = self.next_revision.max(next_revision(&response));
        if response.events.is_empty() && !response.canceled {
            // If the shared watch cannot be started, the feed keeps using the dedicated watch.
            let _ = Box::pin(self.try_join_shared_watch()).await;
            return Ok(Item::Progress(self.next_revision - 1));
        }
        self.hub.namespace.strip_watch(&mut response);
        response.watch_id = 0;
        let encoded = response.encode_to_vec().into();
        if response.canceled {
            Ok(Item::End(encoded))
        } else {
            Ok(Item::Response(encoded, self.next_revision - 1))
        }
    }

    /// Joins the shared watch if possible, and makes the feed skip all revisions before `start`.
    /// Returns the first revision whose events the feed will produce.
    pub(super) async fn begin(&mut self, start: i64) -> Result<i64, Status> {
        self.try_join_shared_watch().await?;
        self.next_revision = self.next_revision.max(start);
        self.publish_next_revision();
        Ok(self.next_revision)
    }

    /// Makes the feed read from `watch`, a dedicated watch that was opened at the feed's start
    /// revision. If the feed already uses the shared watch, `watch` is dropped instead.
    ///
    /// Returns the first revision that may have events. It can be later than the start revision,
    /// because a castd member guarantees that the watch has no events up to the revision in its
    /// `created` response.
    pub(super) fn continue_with(&mut self, watch: Box<DedicatedWatch>) -> i64 {
        let created_header = watch.created.as_ref().and_then(|created| created.header);
        self.hub.record_header(created_header);
        self.next_revision = self.next_revision.max(watch.watcher.next_revision());
        if matches!(self.source, Source::None) {
            self.source = Source::Dedicated(watch);
        }
        self.publish_next_revision();
        self.next_revision
    }

    /// Subscribes to the shared watch, unless the client still needs events from revisions that the
    /// shared watch has already passed. A new watch without a start revision never needs past
    /// events.
    async fn try_join_shared_watch(&mut self) -> Result<(), Status> {
        let watch = self.hub.join(&self.key, &self.request).await?;
        let responses = {
            let mut position = watch.position.lock();
            let begins_now = self.next_revision == 0;
            if !begins_now && self.next_revision < position.next_revision {
                return Ok(());
            }
            self.next_revision = self.next_revision.max(position.next_revision);
            position.subscribe()
        };
        if let Some(responses) = responses {
            self.source = Source::Shared { watch, responses };
        }
        Ok(())
    }

    /// Switches to a new dedicated watch that begins at `next_revision`.
    fn open_dedicated_watch(&mut self) {
        let watch = DedicatedWatch::new(&self.hub, &self.key, &self.request, self.next_revision);
        self.source = Source::Dedicated(watch);
    }
}
