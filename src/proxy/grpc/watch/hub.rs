//! The shared watches: one watch of the cluster for all clients with the same request.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use castd_actors::watch_hub::CreatedRevision;
use castd_client::{Client, Namespace, Watcher};
use castd_proto::etcdserverpb::{RangeRequest, ResponseHeader, WatchCreateRequest, WatchResponse};
use castd_proto::mvccpb::Event;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, OnceCell};
use tonic::Status;

use super::resume;
use super::subscription::{Subscriber, Subscription, subscribe};
use crate::proxy::grpc::caller::Caller;
use crate::proxy::grpc::metrics::Metrics;

/// Interval of checking whether a shared watch still has clients.
const UNUSED_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies a shared watch: the caller, and the encoded create request without `start_revision`
/// and `watch_id`.
pub(super) type Key = (Caller, Bytes);

/// All shared watches.
pub(in crate::proxy::grpc) struct WatchHub {
    pub(super) client: Client,
    pub(super) namespace: Namespace,
    shared: Mutex<HashMap<Key, Weak<SharedWatch>>>,
    /// The header with the highest revision that was received. Go clients need a header in each
    /// response.
    pub(super) latest: Mutex<ResponseHeader>,
    pub(super) metrics: Arc<Metrics>,
}

/// A watch on the cluster that has missed no events. It stays open as long as a client uses it.
#[derive(Default)]
pub(super) struct SharedWatch {
    pub(super) position: Mutex<Position>,
    started: OnceCell<()>,
    /// Wakes the task that asks the cluster for the progress of this watch.
    pub(super) progress: Arc<Notify>,
}

#[derive(Default)]
pub(super) struct Position {
    /// The first revision whose events were not sent.
    pub(super) next: i64,
    /// The clients; `None` after the watch was canceled.
    subscribers: Option<Vec<Subscriber>>,
}

impl Position {
    /// Adds a client, which gets the responses from `next` on. `None` after the watch was canceled.
    pub(super) fn subscribe(&mut self) -> Option<Subscription> {
        let subscribers = self.subscribers.as_mut()?;
        let (subscriber, subscription) = subscribe();
        // A watch without events would never remove the clients that have gone.
        if subscribers.len() == subscribers.capacity() {
            subscribers.retain(|subscriber| !subscriber.is_closed());
            subscribers.reserve(subscribers.len());
        }
        subscribers.push(subscriber);
        Some(subscription)
    }
}

/// A response for all clients of a shared watch.
pub(super) struct Shared {
    pub(super) response: WatchResponse,
    /// The encoded response, without a watch id.
    pub(super) encoded: Bytes,
    /// The first revision whose events are not in this response or in an earlier response.
    pub(super) next: i64,
}

impl WatchHub {
    pub(in crate::proxy::grpc) fn new(
        client: Client,
        namespace: Namespace,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client,
            namespace,
            shared: Mutex::default(),
            latest: Mutex::default(),
            metrics,
        })
    }

    /// The shared watch for a request.
    pub(super) async fn join(
        self: &Arc<Self>,
        key: &Key,
        request: &WatchCreateRequest,
    ) -> Result<Arc<SharedWatch>, Status> {
        let watch = {
            let mut shared = self.shared.lock();
            match shared.get(key).and_then(Weak::upgrade).filter(|watch| !watch.has_ended()) {
                Some(watch) => watch,
                None => {
                    // Remove unused entries only when the table is full, for amortized constant
                    // cost.
                    if shared.len() == shared.capacity() {
                        shared.retain(|_, watch| watch.strong_count() > 0);
                        let used = shared.len();
                        shared.reserve(used);
                    }
                    let watch = Arc::new(SharedWatch::default());
                    shared.insert(key.clone(), Arc::downgrade(&watch));
                    watch
                }
            }
        };
        if !watch.started.initialized() {
            // Started in a separate task: several clients may wait for the start, and each of them
            // may stop polling at any time.
            let hub = Arc::clone(self);
            let watch = Arc::clone(&watch);
            let caller = key.0.clone();
            let request = request.clone();
            let start = async move {
                watch
                    .started
                    .get_or_try_init(|| hub.start(&watch, caller, request))
                    .await
                    .map(|_| ())
            };
            tokio::spawn(start).await.map_err(|error| Status::internal(error.to_string()))??;
        }
        Ok(watch)
    }

    async fn start(
        self: &Arc<Self>,
        watch: &Arc<SharedWatch>,
        caller: Caller,
        request: WatchCreateRequest,
    ) -> Result<(), Status> {
        let client = caller.client(&self.client);
        let key = request.key.clone();
        let (watcher, revision) = self.open(&caller, request).await?;
        *watch.position.lock() = Position { next: revision + 1, subscribers: Some(Vec::new()) };
        let progress = Arc::clone(&watch.progress);
        tokio::spawn(Arc::clone(self).follow(
            watcher,
            client,
            key,
            Arc::downgrade(watch),
            progress,
        ));
        Ok(())
    }

    /// Creates a watch of the cluster. Returns the watch, and the revision after which it begins.
    async fn open(
        &self,
        caller: &Caller,
        request: WatchCreateRequest,
    ) -> Result<(Watcher, i64), Status> {
        let mut watcher = caller.client(&self.client).watch(request);
        let created = watcher.next().await?;
        self.record_header(created.header);
        if created.canceled {
            return Err(Status::cancelled(created.cancel_reason));
        }
        Ok((watcher, revision(&created)))
    }

    /// Checks that the caller may join an existing watch. Members check permissions only when a
    /// watch is created, and the permissions may have changed since. Returns the member's revision,
    /// or 0 without such a watch.
    pub(super) async fn check_permission(
        &self,
        key: &Key,
        request: &WatchCreateRequest,
    ) -> Result<i64, Status> {
        let Some(next) = self.position(key) else { return Ok(0) };
        let revision = self.read_revision(key, request).await?;
        if revision < next - 1 {
            // The member lags or was restored. The shared watch would skip its next events, so new
            // clients get a new shared watch.
            self.shared.lock().remove(key);
        }
        Ok(revision)
    }

    /// The member's revision, if the caller may read the keys of the watch.
    async fn read_revision(&self, key: &Key, request: &WatchCreateRequest) -> Result<i64, Status> {
        let count = RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        match key.0.client(&self.client).call(count).await {
            Ok(counted) => {
                self.record_header(counted.header);
                Ok(counted.header.unwrap_or_default().revision)
            }
            // Retry with a real watch, which waits for a connection and returns the exact cancel
            // reason.
            Err(_) => self.open(&key.0, request.clone()).await.map(|(_, revision)| revision),
        }
    }

    /// Passes on the responses of a shared watch, until no client needs them.
    async fn follow(
        self: Arc<Self>,
        mut watcher: Watcher,
        client: Client,
        key: Bytes,
        watch: Weak<SharedWatch>,
        progress: Arc<Notify>,
    ) {
        // One future for all checks, so that a check does not interrupt a slow attempt to connect.
        let mut unused = std::pin::pin!(async {
            while watch.strong_count() > 0 {
                tokio::time::sleep(UNUSED_INTERVAL).await;
            }
        });
        loop {
            let response = tokio::select! {
                response = watcher.next() => response,
                () = progress.notified(), if watcher.is_connected() => {
                    watcher.request_progress();
                    continue;
                }
                () = &mut unused => return,
            };
            let Some(watch) = watch.upgrade() else { return };
            let response = match response {
                Ok(created) if created.created => {
                    self.record_header(created.header);
                    let reached = watch.position.lock().next - 1;
                    resume::check(&client, &key, created, reached).await
                }
                other => other.map(Some),
            };
            let Ok(response) = response else {
                // Each client tries a dedicated watch, and gets the error from that watch.
                watch.position.lock().subscribers = None;
                return;
            };
            let Some(response) = response else { continue };
            self.record_header(response.header);
            if !self.pass_on(response, &watch) {
                return;
            }
            // In a burst, the clients' tasks get their turns before their queues fill.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Sends a response to all clients of a watch. Returns false if the response ends the watch.
    fn pass_on(&self, mut response: WatchResponse, watch: &SharedWatch) -> bool {
        self.namespace.strip_watch(&mut response);
        response.watch_id = 0;
        let encoded = response.encode_to_vec().into();
        let is_last = response.canceled;
        let mut position = watch.position.lock();
        let next = position.next.max(next_revision(&response));
        position.next = next;
        if let Some(subscribers) = &mut position.subscribers {
            let shared = Arc::new(Shared { response, encoded, next });
            subscribers.retain(|subscriber| subscriber.offer(&shared));
            if !shared.response.events.is_empty() {
                self.metrics.merged_events.inc_by(subscribers.len().saturating_sub(1) as u64);
            }
        }
        if is_last {
            position.subscribers = None;
        }
        !is_last
    }

    pub(super) fn record_header(&self, header: Option<ResponseHeader>) {
        let mut latest = self.latest.lock();
        if let Some(header) = header
            && header.revision >= latest.revision
        {
            *latest = header;
        }
    }

    /// The next revision that the shared watch for `key` sends; `None` if no such watch is running.
    pub(super) fn position(&self, key: &Key) -> Option<i64> {
        let watch = self.shared.lock().get(key).and_then(Weak::upgrade)?;
        let position = watch.position.lock();
        position.subscribers.is_some().then_some(position.next)
    }

    /// The `created` response for a watch that gets events from `next` on.
    pub(super) fn created(&self, next: i64, revision: CreatedRevision) -> Bytes {
        let latest = *self.latest.lock();
        let header =
            Some(ResponseHeader { revision: revision.of(next, latest.revision), ..latest });
        let created = WatchResponse { header, created: true, ..WatchResponse::default() };
        created.encode_to_vec().into()
    }

    /// The `canceled` response for a watch that has ended, or was refused.
    pub(super) fn canceled(&self, created: bool, reason: &str) -> Bytes {
        let response = WatchResponse {
            header: Some(*self.latest.lock()),
            created,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        };
        response.encode_to_vec().into()
    }
}

impl SharedWatch {
    fn has_ended(&self) -> bool {
        self.started.initialized() && self.position.lock().subscribers.is_none()
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

pub(super) fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The first revision whose events are not in this response or in an earlier response.
pub(super) fn next_revision(response: &WatchResponse) -> i64 {
    match response.events.last().map(event_revision) {
        // The rest of the revision follows.
        Some(revision) if response.fragment => revision,
        Some(revision) => revision + 1,
        None => revision(response) + 1,
    }
}
