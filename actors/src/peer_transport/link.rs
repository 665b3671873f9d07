//! The link to another member: an actor with three lanes.

use std::sync::Arc;

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, WrapFuture};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;

use super::directions::Directions;
use super::link_context::{CALLS_MAX, LinkContext, LossReporter, PendingQuestion};
use super::message_lane::MessageLane;
use super::metrics::LinkMetrics;
use super::queue::{BULK_QUEUE, LaneReceiver, LaneSender, URGENT_QUEUE, lane_queue};
use super::rafthttp::OutgoingStreams;
use super::snapshot_lane::{OutgoingSnapshot, SnapshotLane, SnapshotSource};
use crate::mixed::EtcdRelease;
use crate::shared::Publisher;

/// Maximum number of queued questions.
const QUESTION_QUEUE: usize = CALLS_MAX;

/// PeerTransport's handle of a link. Dropping it stops the link.
#[derive(Debug)]
pub(super) struct LinkHandle {
    pub(super) link_id: u64,
    /// The member's peer URLs in the cluster.
    pub(super) urls: Vec<String>,
    /// The member's previous URLs, and the URLs that it claims to have.
    old_urls: Vec<String>,
    claimed_urls: Vec<String>,
    dial_urls: Publisher<Vec<String>>,
    /// The streams that the member has opened, if it runs etcd. They take precedence over the lanes.
    pub(super) etcd_streams: OutgoingStreams,
    /// The release of etcd that has opened the last stream.
    pub(super) etcd_release: Option<EtcdRelease>,
    pub(super) directions: Directions,
    pub(super) urgent: LaneSender,
    pub(super) bulk: LaneSender,
    pub(super) snapshots: mpsc::Sender<OutgoingSnapshot>,
    pub(super) questions: mpsc::Sender<PendingQuestion>,
    reconnect: Arc<Notify>,
    pub(super) metrics: LinkMetrics,
    pub(super) loss_reporter: LossReporter,
    _stop: oneshot::Sender<()>,
}

impl LinkHandle {
    /// Changes the member's URLs. Existing connections stay open, and the old URLs are still
    /// tried: the member listens on them until it is restarted.
    pub(super) fn set_urls(&mut self, urls: Vec<String>) {
        self.old_urls = std::mem::replace(&mut self.urls, urls);
        self.update_dial_urls();
    }

    /// Also tries the URLs that the member claims to have: a member that has moved needs the cluster
    /// to record its new URLs.
    pub(super) fn set_claimed_urls(&mut self, urls: Vec<String>) {
        self.claimed_urls = urls;
        self.update_dial_urls();
    }

    fn update_dial_urls(&self) {
        let mut dial_urls = self.urls.clone();
        let others = self.claimed_urls.iter().chain(&self.old_urls);
        dial_urls.extend(others.filter(|url| !self.urls.contains(url)).cloned());
        self.dial_urls.set(dial_urls.into());
        self.reconnect();
    }

    /// Ends the delay before the next attempt to connect.
    pub(super) fn reconnect(&self) {
        self.reconnect.notify_waiters();
    }

    /// Whether the link has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.urgent.is_closed()
    }
}

/// Starts a link on the current arbiter.
pub(super) fn start(
    context: LinkContext,
    dial_urls: Publisher<Vec<String>>,
    source: Arc<dyn SnapshotSource>,
) -> LinkHandle {
    let (urgent, urgent_queue) = lane_queue(URGENT_QUEUE.0, URGENT_QUEUE.1);
    let (bulk, bulk_queue) = lane_queue(BULK_QUEUE.0, BULK_QUEUE.1);
    let (snapshots, snapshot_queue) = mpsc::channel(1);
    let (questions, question_queue) = mpsc::channel(QUESTION_QUEUE);
    let (stop, stopped) = oneshot::channel();
    let handle = LinkHandle {
        link_id: context.link_id,
        urls: context.dial_urls.get().to_vec(),
        old_urls: Vec::new(),
        claimed_urls: Vec::new(),
        dial_urls,
        etcd_streams: OutgoingStreams::default(),
        etcd_release: None,
        directions: Directions::default(),
        urgent,
        bulk,
        snapshots,
        questions,
        reconnect: Arc::clone(&context.reconnect),
        metrics: context.metrics.clone(),
        loss_reporter: context.loss_reporter.clone(),
        _stop: stop,
    };
    let queues = LinkQueues {
        urgent: urgent_queue,
        bulk: bulk_queue,
        snapshots: snapshot_queue,
        questions: question_queue,
        stopped,
        source,
    };
    Link { context, queues: Some(queues) }.start();
    handle
}

/// What the link's actor passes to its lanes when it starts.
struct LinkQueues {
    urgent: LaneReceiver,
    bulk: LaneReceiver,
    snapshots: mpsc::Receiver<OutgoingSnapshot>,
    questions: mpsc::Receiver<PendingQuestion>,
    /// Completes when the handle is dropped.
    stopped: oneshot::Receiver<()>,
    source: Arc<dyn SnapshotSource>,
}

/// The actor. It owns the tasks of the lanes, which stop with it. When a lane ends, the whole
/// link stops, and PeerTransport starts another one.
struct Link {
    context: LinkContext,
    queues: Option<LinkQueues>,
}

impl Actor for Link {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        let LinkQueues { urgent, bulk, snapshots, questions, stopped, source } =
            self.queues.take().expect("an actor starts once");
        let mut lanes = JoinSet::new();
        lanes.spawn_local(MessageLane::urgent(self.context.clone(), urgent, questions).run());
        lanes.spawn_local(MessageLane::bulk(self.context.clone(), bulk).run());
        lanes.spawn_local(SnapshotLane::new(self.context.clone(), snapshots, source).run());
        // The future owns the JoinSet, so the lanes are aborted when the actor stops.
        let ended = async move {
            tokio::select! {
                _ = stopped => None,
                result = lanes.join_next() => result,
            }
        };
        context.spawn(ended.into_actor(self).map(|result, link, context| {
            if let Some(Err(error)) = result {
                let peer = format!("{:x}", link.context.peer);
                tracing::error!({ "remote-peer-id" = peer, %error }, "link to peer failed");
            }
            context.stop();
        }));
    }
}
