//! Manages the shared watches. A shared watch is a single watch of the cluster that serves all
//! clients with the same watch request.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_actors::watch_hub::CreatedRevision;
use castd_client::{Client, Namespace};
use castd_proto::etcdserverpb::{RangeRequest, ResponseHeader, WatchResponse};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, OnceCell, oneshot};
use tonic::Status;

use super::catch_up::CatchUps;
use super::resume;
use super::subscription::{Subscriber, Subscription, Subscriptions};
use super::upstream::{Kind, SharedResponse, Target, Upstream, revision};
use crate::proxy::grpc::budget::{Budget, Size};
use crate::proxy::grpc::metrics::Metrics;

/// After a progress response was skipped, the progress requests of clients are dropped for this long.
const DISTRUST_TIME: Duration = Duration::from_secs(1);

/// How long the proxy goes on serving before a stop, so that its watchers get their progress.
const INFORM_TIME: Duration = Duration::from_millis(800);

/// All shared watches.
pub(in crate::proxy::grpc) struct WatchHub {
    pub(super) client: Client,
    pub(super) namespace: Namespace,
    /// Whether all watchers get progress notifications.
    pub(super) notifies_all: bool,
    pub(super) budget: Arc<Budget>,
    pub(super) subscriptions: Subscriptions,
    pub(super) catch_ups: CatchUps,
    shared: Mutex<HashMap<Arc<Target>, Weak<SharedWatch>>>,
    /// The response header with the highest revision that any member has sent so far. The proxy
    /// puts this header into the responses that it builds itself, because Go clients need a header
    /// in every response.
    pub(super) latest: Mutex<ResponseHeader>,
    distrusted_at: Mutex<Option<Instant>>,
    pub(super) metrics: Arc<Metrics>,
}

/// A watch of the cluster whose responses go to all subscribed clients. It begins at the current
/// revision, and passes on every later event. It stays open as long as a client uses it.
#[derive(Default)]
pub(super) struct SharedWatch {
    pub(super) position: Mutex<Position>,
    /// This cell is set when a member has confirmed the creation of the watch. Dropping its sender ends
    /// the task that follows the watch.
    started: OnceCell<oneshot::Sender<()>>,
    /// Notifying this makes the watch send a progress request to the cluster.
    pub(super) progress: Arc<Notify>,
}

/// The next revision of a shared watch, and its subscribers. One lock guards both, so that a new
/// subscriber knows exactly which events it will receive.
#[derive(Default)]
pub(super) struct Position {
    /// The first revision whose events have not been passed to the subscribers yet.
    pub(super) next_revision: i64,
    /// The queues of the subscribed clients; `None` before the watch has started, and after it has
    /// ended.
    subscribers: Option<Vec<Subscriber>>,
}

impl Position {
    /// Subscribes a client, which will receive the events from `next_revision` on. Returns `None`
    /// if the watch has ended.
    pub(super) fn subscribe(&mut self, hub: &WatchHub) -> Option<Subscription> {
        let subscribers = self.subscribers.as_mut()?;
        let (subscriber, subscription) = hub.subscriptions.open();
        // Subscribers whose client has gone are normally removed when a response is sent, but an
        // idle watch sends none. So also remove them here, whenever the `Vec` is full.
        if subscribers.len() == subscribers.capacity() {
            subscribers.retain(|subscriber| !subscriber.is_closed());
            // Leave at least half of the `Vec` free, so that this cleanup stays rare.
            subscribers.reserve(subscribers.len());
        }
        subscribers.push(subscriber);
        Some(subscription)
    }
}

impl WatchHub {
    pub(in crate::proxy::grpc) fn new(
        client: Client,
        namespace: Namespace,
        notifies_all: bool,
        budget: Arc<Budget>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client,
            namespace,
            notifies_all,
            budget,
            subscriptions: Subscriptions::default(),
            catch_ups: CatchUps::default(),
            shared: Mutex::default(),
            latest: Mutex::default(),
            distrusted_at: Mutex::default(),
            metrics,
        })
    }

    /// Takes the memory of slow clients for the responses that wait.
    pub(in crate::proxy::grpc) async fn evict_slow_clients(&self) -> ! {
        tokio::select! {
            never = self.subscriptions.evict_slow_clients(&self.budget, Size::Small) => never,
            never = self.subscriptions.evict_slow_clients(&self.budget, Size::Large) => never,
        }
    }

    /// Tells the synced watchers their progress before a stop, so that they can resume from there.
    pub(in crate::proxy::grpc) async fn inform_watchers(&self) {
        let mut has_asked = false;
        for (target, watch) in self.shared.lock().iter() {
            if target.request.progress_notify
                && let Some(watch) = watch.upgrade()
            {
                watch.progress.notify_one();
                has_asked = true;
            }
        }
        if has_asked {
            tokio::time::sleep(INFORM_TIME).await;
        }
    }

    /// Returns the shared watch for `target`. Starts it if it is not running.
    pub(super) async fn join(
        self: &Arc<Self>,
        target: &Arc<Target>,
    ) -> Result<Arc<SharedWatch>, Status> {
        let watch = {
            let mut shared = self.shared.lock();
            let existing = shared.get(target).and_then(Weak::upgrade);
            match existing.filter(|watch| !watch.has_ended()) {
                Some(watch) => watch,
                None => {
                    // Remove the entries of dropped watches only when the map is full, so that the
                    // cost per insertion stays constant on average.
                    if shared.len() == shared.capacity() {
                        shared.retain(|_, watch| watch.strong_count() > 0);
                        let used = shared.len();
                        shared.reserve(used);
                    }
                    let watch = Arc::new(SharedWatch::default());
                    shared.insert(Arc::clone(target), Arc::downgrade(&watch));
                    watch
                }
            }
        };
        if !watch.started.initialized() {
            // Start the watch in a separate task. Several clients may be waiting for the start, and
            // it has to continue even if this client's future is no longer polled.
            let hub = Arc::clone(self);
            let watch = Arc::clone(&watch);
            let target = Arc::clone(target);
            let start = async move {
                watch.started.get_or_try_init(|| hub.start(&watch, target)).await.map(|_| ())
            };
            let joined = tokio::spawn(start).await;
            let started = joined.map_err(|error| Status::internal(error.to_string()))?;
            started?;
        }
        Ok(watch)
    }

    /// Creates the watch at a member, and spawns the task that passes its responses on to the
    /// clients.
    async fn start(
        self: &Arc<Self>,
        watch: &Arc<SharedWatch>,
        target: Arc<Target>,
    ) -> Result<oneshot::Sender<()>, Status> {
        let (upstream, revision) = self.open(&target).await?;
        *watch.position.lock() =
            Position { next_revision: revision + 1, subscribers: Some(Vec::new()) };
        let progress = Arc::clone(&watch.progress);
        let (in_use, unused) = oneshot::channel();
        tokio::spawn(Arc::clone(self).follow(
            upstream,
            target,
            Arc::downgrade(watch),
            progress,
            unused,
        ));
        Ok(in_use)
    }

    /// Records that a member has answered a progress request too early.
    pub(super) fn distrust_progress(&self) {
        *self.distrusted_at.lock() = Some(Instant::now());
    }

    /// Whether the member has just given an answer to a progress request that may be too early.
    pub(super) fn distrusts_progress(&self) -> bool {
        self.distrusted_at.lock().is_some_and(|at| at.elapsed() < DISTRUST_TIME)
    }

    /// Creates a watch of the cluster. Returns the watch, and the revision after which it begins.
    async fn open(&self, target: &Target) -> Result<(Upstream, i64), Status> {
        let mut upstream = Upstream::new(self, target, 0);
        let created = upstream.next(self).await?;
        if created.canceled {
            return Err(Status::cancelled(created.cancel_reason));
        }
        Ok((upstream, revision(&created)))
    }

    /// Checks that the caller may join the existing shared watch for `target`. Members check
    /// permissions only when a watch is created, and the caller may have lost its permissions since
    /// the shared watch was created.
    ///
    /// Returns the member's current revision. If no shared watch exists for `target`, checks nothing
    /// and returns 0.
    pub(super) async fn check_permission(&self, target: &Target) -> Result<i64, Status> {
        let Some(next_revision) = self.position(target) else { return Ok(0) };
        let revision = self.read_revision(target).await?;
        if revision < next_revision - 1 {
            // The member is behind the shared watch, because the member lags or was restored from a
            // backup. The shared watch would skip the member's next events. Remove it from the map,
            // so that new clients get a new shared watch.
            self.shared.lock().remove(target);
        }
        Ok(revision)
    }

    /// Returns the member's current revision. Fails if the caller may not read the keys that
    /// `target` watches.
    async fn read_revision(&self, target: &Target) -> Result<i64, Status> {
        let count_request = RangeRequest {
            key: target.request.key.clone(),
            range_end: target.request.range_end.clone(),
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        match target.client(self).call(count_request).await {
            Ok(counted) => {
                self.record_header(counted.header);
                Ok(counted.header.unwrap_or_default().revision)
            }
            // If the read fails, try creating the watch instead. Unlike the read, a watch waits for
            // a connection. And if the watch is refused, the client gets the exact `cancel_reason`
            // of the member.
            Err(_) => {
                let (_, revision) = self.open(target).await?;
                Ok(revision)
            }
        }
    }

    /// Passes the responses of a shared watch on to its clients, until the watch ends or no client
    /// uses it any more.
    async fn follow(
        self: Arc<Self>,
        mut upstream: Upstream,
        target: Arc<Target>,
        watch: Weak<SharedWatch>,
        progress: Arc<Notify>,
        mut unused: oneshot::Receiver<()>,
    ) {
        loop {
            let is_connected = upstream.watcher.is_connected();
            let response = tokio::select! {
                response = upstream.next(&self) => response,
                () = progress.notified(), if is_connected => {
                    upstream.watcher.request_progress();
                    continue;
                }
                _ = &mut unused => return,
            };
            let Some(watch) = watch.upgrade() else { return };
            let next_revision = watch.position.lock().next_revision;
            let response = match response {
                // Another `created` response means that the watch was created again, for example
                // after a lost connection.
                Ok(created) if created.created => {
                    let client = target.client(&self);
                    Box::pin(resume::check(
                        &client,
                        &target.request.key,
                        created,
                        next_revision - 1,
                    ))
                    .await
                }
                other => other.map(Some),
            };
            let Ok(response) = response else {
                // End all subscriptions. Each client then opens a dedicated watch, which reports
                // the error to the client if the problem persists.
                watch.position.lock().subscribers = None;
                return;
            };
            let Some(response) = response else { continue };
            if !self.pass_on(&upstream.share(&self, response, next_revision).await, &watch) {
                return;
            }
            // Yield from time to time, so that during a burst of events the clients' tasks can
            // empty their queues before the queues overflow.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Sends a response to all clients of a watch. Returns false if the response ends the watch.
    fn pass_on(&self, shared: &Arc<SharedResponse>, watch: &SharedWatch) -> bool {
        let is_last = shared.kind == Kind::End;
        let mut position = watch.position.lock();
        position.next_revision = shared.next_revision;
        if let Some(subscribers) = &mut position.subscribers {
            // Queue the response for each client, and remove the clients that have left or are too
            // far behind.
            subscribers.retain(|subscriber| subscriber.offer(shared));
            if matches!(shared.kind, Kind::Events { .. }) {
                self.metrics.merged_events.inc_by(subscribers.len().saturating_sub(1) as u64);
            }
        }
        if is_last {
            position.subscribers = None;
        }
        !is_last
    }

    /// Stores `header` as the latest header, unless its revision is lower than that of the stored
    /// header.
    pub(super) fn record_header(&self, header: Option<ResponseHeader>) {
        let mut latest = self.latest.lock();
        if let Some(header) = header
            && header.revision >= latest.revision
        {
            *latest = header;
        }
    }

    /// The next revision that the shared watch for `target` sends; `None` if no such watch is running.
    pub(super) fn position(&self, target: &Target) -> Option<i64> {
        let watch = self.shared.lock().get(target).and_then(Weak::upgrade)?;
        let position = watch.position.lock();
        position.subscribers.is_some().then_some(position.next_revision)
    }

    /// Builds an encoded `created` response for a watch whose events begin at `next_revision`.
    /// `header_rule` selects the revision in the response's header.
    pub(super) fn created(&self, next_revision: i64, header_rule: CreatedRevision) -> Bytes {
        let latest = *self.latest.lock();
        let revision = header_rule.header_revision(next_revision, latest.revision);
        let header = Some(ResponseHeader { revision, ..latest });
        let created = WatchResponse { header, created: true, ..WatchResponse::default() };
        created.encode_to_vec().into()
    }

    /// Builds an encoded `canceled` response. Pass `created` as true to refuse a create request,
    /// and as false to end a running watch.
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
