//! A watch of the cluster that serves one client, while that client is behind the shared watch.

use std::sync::Arc;

use castd_proto::etcdserverpb::WatchResponse;
use futures_util::future::OptionFuture;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::Status;

use super::hub::WatchHub;
use super::resume;
use super::subscription::{Subscriber, Subscription};
use super::upstream::{Target, Upstream};

/// A dedicated watch whose responses nobody reads yet.
pub(super) struct DedicatedWatch {
    upstream: Upstream,
    /// The `created` response, if [`Self::open`] has received it.
    created: Option<WatchResponse>,
}

impl DedicatedWatch {
    /// Creates a watch that begins at revision `start`, without waiting for its `created` response.
    pub(super) fn new(hub: &WatchHub, target: &Target, start: i64) -> Box<Self> {
        Box::new(Self { upstream: Upstream::new(hub, target, start), created: None })
    }

    /// Opens a watch that begins at revision `start`, and waits for its `created` response. Returns
    /// `None` if the request fails, or the cluster refuses the watch.
    pub(super) async fn open(hub: &WatchHub, target: &Target, start: i64) -> Option<Box<Self>> {
        let mut watch = Self::new(hub, target, start);
        let created = watch.upstream.next(hub).await.ok()?;
        if created.canceled {
            return None;
        }
        watch.created = Some(created);
        Some(watch)
    }

    /// The first revision that may have events. It can be later than the start revision, because a
    /// castd member guarantees that the watch has no events up to the revision of `created`.
    pub(super) fn next_revision(&self) -> i64 {
        self.upstream.watcher.next_revision()
    }

    /// Reads the watch in a task of its own, because a response that is read only in part must not
    /// keep its memory while the client is slow. `progress` makes it send a progress request.
    pub(super) fn spawn(
        mut self: Box<Self>,
        hub: &Arc<WatchHub>,
        target: &Arc<Target>,
        progress: &Arc<Notify>,
    ) -> (Subscription, JoinSet<()>) {
        let (subscriber, subscription) = hub.subscriptions.open();
        let hub = Arc::clone(hub);
        let target = Arc::clone(target);
        let progress = Arc::clone(progress);
        let mut task = JoinSet::new();
        task.spawn(async move {
            // A watch that is already open has allocated its memory, so it needs no permit.
            let turn = self.created.is_none().then(|| hub.catch_ups.acquire(&hub.budget.room));
            let _catch_up = OptionFuture::from(turn).await;
            // Boxed, so that this large future is allocated only after the wait for the permit.
            let passing = Box::pin(self.pass_on(&hub, &target, &subscriber, &progress));
            if let Err(status) = passing.await {
                subscriber.fail(status);
            }
        });
        (subscription, task)
    }

    /// Passes on responses as fast as the client takes them, until its queue is discarded.
    async fn pass_on(
        &mut self,
        hub: &WatchHub,
        target: &Target,
        subscriber: &Subscriber,
        progress: &Notify,
    ) -> Result<(), Status> {
        while subscriber.wait_for_room().await {
            let position = self.next_revision();
            let mut response = self.receive(hub, progress).await?;
            let may_be_behind =
                !response.canceled && (response.created || !response.events.is_empty());
            if may_be_behind {
                // The member answers a progress request only after it has sent all existing
                // events. The answer therefore shows when the client has caught up.
                self.upstream.watcher.request_progress();
            }
            if response.created {
                // The check needs a revision that the cluster is known to have reached.
                // `position - 1` alone is not enough, because a watch may start at a future revision.
                let reached = hub.latest.lock().revision.min(position - 1);
                let client = target.client(hub);
                match Box::pin(resume::check(&client, &target.request.key, response, reached))
                    .await?
                {
                    Some(final_response) => response = final_response,
                    None => continue,
                }
            }
            let is_last = response.canceled;
            subscriber.offer(&self.upstream.share(hub, response, position).await);
            if is_last {
                break;
            }
        }
        Ok(())
    }

    async fn receive(
        &mut self,
        hub: &WatchHub,
        progress: &Notify,
    ) -> Result<WatchResponse, Status> {
        if let Some(created) = self.created.take() {
            return Ok(created);
        }
        loop {
            let is_connected = self.upstream.watcher.is_connected();
            tokio::select! {
                response = self.upstream.next(hub) => return response,
                () = progress.notified(), if is_connected => self.upstream.watcher.request_progress(),
            }
        }
    }
}
