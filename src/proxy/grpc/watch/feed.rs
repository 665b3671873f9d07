//! A [`Feed`] produces the responses for a client's watch. It normally takes them from the shared
//! watch. While the client is behind the shared watch, it takes them from a dedicated watch, which
//! serves only that client.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::Status;

use super::dedicated::DedicatedWatch;
use super::hub::{SharedWatch, WatchHub};
use super::subscription::Subscription;
use super::upstream::{Kind, SharedResponse, Target};

/// The output of a [`Feed`].
pub(super) enum Item {
    /// A response for the client: events, a progress notification, or the end of the watch.
    Response(Arc<SharedResponse>),
    /// The feed has produced all events up to this revision.
    Progress(i64),
    /// The cluster has refused the watch, or has ended its stream with an error.
    Failed(Status),
}

/// Produces the responses for one watch of a client, or for several identical watches of that
/// client.
pub(super) struct Feed {
    hub: Arc<WatchHub>,
    target: Arc<Target>,
    /// The first revision whose events this feed has not produced yet. For a watch without a start
    /// revision, it is 0 until the watch has begun.
    next_revision: i64,
    /// The newest revision that the client was told, by `created`, an event or a notification.
    told_revision: i64,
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
    Dedicated {
        responses: Subscription,
        _task: JoinSet<()>,
    },
}

impl Feed {
    /// Creates a feed whose events begin at `start_revision`. A value of 0 means that the feed
    /// produces only new events.
    pub(super) fn new(hub: Arc<WatchHub>, target: Arc<Target>, start_revision: i64) -> Self {
        Self {
            hub,
            target,
            next_revision: start_revision,
            told_revision: start_revision - 1,
            position: Arc::default(),
            source: Source::None,
            is_ended: false,
            progress: Arc::default(),
        }
    }

    /// Waits for the next item; `None` after the watch has ended. Takes and returns the feed by
    /// value, as `stream::unfold` requires.
    pub(super) async fn next(mut self) -> Option<(Item, Self)> {
        if self.is_ended {
            return None;
        }
        let item = self.receive().await.unwrap_or_else(Item::Failed);
        self.is_ended = match &item {
            Item::Response(response) => response.kind == Kind::End,
            Item::Progress(_) => false,
            Item::Failed(_) => true,
        };
        if let Item::Response(response) = &item {
            self.told_revision = response.next_revision - 1;
        }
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
            let response = match &mut self.source {
                Source::None => None,
                Source::Shared { watch, responses } => tokio::select! {
                    response = responses.next() => response?,
                    () = self.progress.notified() => {
                        watch.progress.notify_one();
                        continue;
                    }
                },
                Source::Dedicated { responses, .. } => responses.next().await?,
            };
            let Some(response) = response else {
                self.replace_source();
                continue;
            };
            if response.kind == Kind::Progress && matches!(self.source, Source::Dedicated { .. }) {
                // The client has caught up.
                let notification = self.accept(response);
                // If the shared watch cannot be started, the feed keeps using the dedicated watch.
                let _ = Box::pin(self.try_join_shared_watch()).await;
                return Ok(match (&self.source, notification) {
                    // After a compaction, a member judges by what it has told the shared watch.
                    (Source::Shared { .. }, Some(item @ Item::Response(_))) => item,
                    _ => Item::Progress(self.next_revision - 1),
                });
            }
            if let Some(item) = self.accept(response) {
                return Ok(item);
            }
        }
    }

    /// Continues after a subscription has ended, because this client was too slow or because the
    /// shared watch has ended.
    fn replace_source(&mut self) {
        if let Source::Shared { responses, .. } | Source::Dedicated { responses, .. } = &self.source
        {
            self.next_revision = self.next_revision.max(responses.first_discarded());
        }
        // Subscribe again if the client has missed no events. That is the case if the shared watch
        // has not yet reached the client's start revision.
        if let Source::Shared { watch, responses } = &mut self.source {
            let mut position = watch.position.lock();
            if self.next_revision >= position.next_revision
                && let Some(resubscribed) = position.subscribe(&self.hub)
            {
                *responses = resubscribed;
                return;
            }
        }
        self.read_from(DedicatedWatch::new(&self.hub, &self.target, self.next_revision));
    }

    fn read_from(&mut self, watch: Box<DedicatedWatch>) {
        let (responses, task) = watch.spawn(&self.hub, &self.target, &self.progress);
        self.source = Source::Dedicated { responses, _task: task };
    }

    /// Converts a response to an item, and leaves out the events before this feed's
    /// `next_revision`. Returns `None` if the response has events and all of them are left out.
    fn accept(&mut self, response: Arc<SharedResponse>) -> Option<Item> {
        let position = self.next_revision;
        self.next_revision = position.max(response.next_revision);
        match response.kind {
            Kind::Progress => {
                // Do not send a progress notification for a revision before the watch's start.
                // After a reconnect, the client would resume from there, and get events that it did
                // not ask for.
                let revision = response.header.unwrap_or_default().revision;
                let has_started = revision + 1 >= position;
                // Go's client before 3.5.8 resumes at a notified revision. So only the periodic
                // notifications that etcd sends too may name a revision again.
                let is_due = revision > self.told_revision || response.is_periodic;
                if self.target.request.progress_notify && has_started && is_due {
                    return Some(Item::Response(response));
                }
                Some(Item::Progress(response.next_revision - 1))
            }
            Kind::Events { .. } if response.next_revision <= position => None,
            Kind::Events { first_revision } if first_revision < position => {
                Some(Item::Response(Arc::new(response.since(position))))
            }
            Kind::Events { .. } | Kind::End => Some(Item::Response(response)),
        }
    }

    /// Joins the shared watch if possible, and makes the feed skip all revisions before `start`.
    /// Returns the first revision whose events the feed will produce.
    pub(super) async fn begin(&mut self, start: i64) -> Result<i64, Status> {
        let begins_now = self.next_revision == 0;
        self.try_join_shared_watch().await?;
        self.next_revision = self.next_revision.max(start);
        if begins_now {
            self.told_revision = self.next_revision - 1;
        }
        self.publish_next_revision();
        Ok(self.next_revision)
    }

    /// Makes the feed read from `watch`, a dedicated watch that was opened at the feed's start
    /// revision. If the feed already uses the shared watch, `watch` is dropped instead. Returns the
    /// first revision that may have events.
    pub(super) fn continue_with(&mut self, watch: Box<DedicatedWatch>) -> i64 {
        self.next_revision = self.next_revision.max(watch.next_revision());
        if matches!(self.source, Source::None) {
            self.read_from(watch);
        }
        self.publish_next_revision();
        self.next_revision
    }

    /// Subscribes to the shared watch, unless the client still needs events from revisions that the
    /// shared watch has already passed. A new watch without a start revision never needs past
    /// events.
    async fn try_join_shared_watch(&mut self) -> Result<(), Status> {
        let watch = self.hub.join(&self.target).await?;
        let responses = {
            let mut position = watch.position.lock();
            let begins_now = self.next_revision == 0;
            if !begins_now && self.next_revision < position.next_revision {
                return Ok(());
            }
            self.next_revision = self.next_revision.max(position.next_revision);
            position.subscribe(&self.hub)
        };
        if let Some(responses) = responses {
            self.source = Source::Shared { watch, responses };
        }
        Ok(())
    }
}
