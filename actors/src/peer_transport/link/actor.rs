//! The link to another member: an actor with three lanes.

use std::sync::Arc;
use std::time::Instant;

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, WrapFuture};
use raft::eraftpb::MessageType;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::context::{CALLS_MAX, LinkContext, LossReporter, PendingQuestion};
use super::directions::Directions;
use super::lane_states::LaneStates;
use super::message_lane::MessageLane;
use super::queue::{BULK_QUEUE, Lane, LaneReceiver, LaneSender, URGENT_QUEUE, lane_queue};
use crate::framework::Publisher;
use crate::mixed::Program;
use crate::peer_transport::messages::Protocol;
use crate::peer_transport::metrics::LinkMetrics;
use crate::peer_transport::rafthttp::OutgoingStreams;
use crate::peer_transport::snapshot::lane::{OutgoingSnapshot, SnapshotLane, SnapshotSource};

/// Maximum number of queued questions.
const QUESTION_QUEUE: usize = CALLS_MAX;

/// PeerTransport's handle of a link. Dropping it stops the link.
#[derive(Debug)]
pub(crate) struct LinkHandle {
    pub(crate) link_id: u64,
    /// The member's peer URLs in the cluster.
    pub(crate) urls: Vec<String>,
    /// The member's previous URLs, and the URLs that it claims to have.
    old_urls: Vec<String>,
    claimed_urls: Vec<String>,
    dial_urls: Publisher<Vec<String>>,
    /// The streams of etcd's protocol that the member has opened.
    pub(crate) etcd_streams: OutgoingStreams,
    /// The member's program, while heartbeats could reach it.
    pub(crate) connected_to: Option<Program>,
    pub(crate) lanes: LaneStates,
    pub(crate) directions: Directions,
    pub(crate) urgent: LaneSender,
    pub(crate) bulk: LaneSender,
    pub(crate) snapshots: mpsc::Sender<OutgoingSnapshot>,
    pub(crate) questions: mpsc::Sender<PendingQuestion>,
    pub(crate) metrics: LinkMetrics,
    pub(crate) loss_reporter: LossReporter,
    _stop: oneshot::Sender<()>,
}

impl LinkHandle {
    /// Changes the member's URLs. Existing connections stay open, and the old URLs are still
    /// tried: the member listens on them until it is restarted.
    pub(crate) fn set_urls(&mut self, urls: Vec<String>) {
        self.old_urls = std::mem::replace(&mut self.urls, urls);
        self.update_dial_urls();
    }

    /// Also tries the URLs that the member claims to have: a member that has moved needs the cluster
    /// to record its new URLs.
    pub(crate) fn set_claimed_urls(&mut self, urls: Vec<String>) {
        self.claimed_urls = urls;
        self.update_dial_urls();
    }

    fn update_dial_urls(&self) {
        let mut dial_urls = self.urls.clone();
        let others = self.claimed_urls.iter().chain(&self.old_urls);
        dial_urls.extend(others.filter(|url| !self.urls.contains(url)).cloned());
        self.dial_urls.set(dial_urls.into());
    }

    /// Ends the delay before the next attempt to connect.
    pub(crate) fn reconnect(&self) {
        self.dial_urls.set(self.dial_urls.get());
    }

    /// The stream that carries a message of this lane, if the lane itself does not.
    pub(crate) fn stream_for(&self, lane: Lane, message: MessageType) -> Option<&LaneSender> {
        let is_preferred = match self.lanes.protocol(lane) {
            _ if self.etcd_streams.program() != Some(Program::Castd) => true,
            Some(protocol) => protocol == Protocol::Http1,
            // A castd also opens streams in attempts that it then cancels.
            None => self.directions.relies_on_streams,
        };
        self.etcd_streams.queue_for(message).filter(|_| is_preferred)
    }

    /// Whether the link has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.urgent.is_closed()
    }
}

/// Starts a link on the current arbiter.
pub(crate) fn start(
    context: LinkContext,
    dial_urls: Publisher<Vec<String>>,
    source: Arc<dyn SnapshotSource>,
) -> LinkHandle {
    let (urgent, urgent_queue) = lane_queue(URGENT_QUEUE, context.settings.ask_timeout);
    let (bulk, bulk_queue) = lane_queue(BULK_QUEUE, context.settings.ask_timeout);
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
        connected_to: None,
        lanes: LaneStates::new(Instant::now()),
        directions: Directions::default(),
        urgent,
        bulk,
        snapshots,
        questions,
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
        let lane = |lane, queue, questions| {
            MessageLane::new(self.context.clone(), lane, queue, questions).run()
        };
        lanes.spawn_local(lane(Lane::Urgent, urgent, Some(questions)));
        lanes.spawn_local(lane(Lane::Bulk, bulk, None));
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
