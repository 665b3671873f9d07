//! The link to another member: an actor with three lanes (urgent, bulk and snapshot). Each lane is
//! a queue with its own connection.
//!
//! The actor receives the member's URLs and [`Reconnect`]. Raft's messages bypass the actor:
//! PeerTransport puts them directly into the queues of the lanes.

use std::sync::Arc;

use actix::{
    Actor, ActorContext, ActorFutureExt, Addr, AsyncContext, Context, Handler, Message,
    StreamHandler, WrapFuture,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::WatchStream;

use super::context::{CALLS_MAX, LinkContext, LossReporter, PendingQuestion};
use super::message_lane::MessageLane;
use super::queue::{BULK_QUEUE, LaneReceiver, LaneSender, URGENT_QUEUE, lane_queue};
use crate::framework::Publisher;
use crate::messages::peer_transport::Lane;
use crate::peer_transport::metrics::LinkMetrics;
use crate::peer_transport::rafthttp::OutgoingStreams;
use crate::peer_transport::snapshot::lane::{OutgoingSnapshot, SnapshotLane, SnapshotSource};

/// Maximum number of questions (requests to the peer) that wait to be sent.
const QUESTION_QUEUE: usize = CALLS_MAX;

/// PeerTransport's handle of a link. Dropping it stops the link.
#[derive(Debug)]
pub(crate) struct LinkHandle {
    pub(crate) link_id: u64,
    /// The member's peer URLs, as recorded in the cluster's membership.
    pub(crate) urls: Vec<String>,
    /// The other member's previous peer URLs, from before their last change.
    old_urls: Vec<String>,
    /// The peer URLs that the other member announces in its requests to this member.
    claimed_urls: Vec<String>,
    /// Passes the list of all URLs to dial to the link's actor. The link stops when this sender is
    /// dropped.
    dial_urls: watch::Sender<Vec<String>>,
    link: Addr<Link>,
    /// The streams that the other member has opened to this member with etcd's protocol (rafthttp).
    pub(crate) etcd_streams: OutgoingStreams,
    pub(crate) urgent: LaneSender,
    pub(crate) bulk: LaneSender,
    pub(crate) snapshots: mpsc::Sender<OutgoingSnapshot>,
    pub(crate) questions: mpsc::Sender<PendingQuestion>,
    pub(crate) metrics: LinkMetrics,
    pub(crate) loss_reporter: LossReporter,
}

impl LinkHandle {
    /// Changes the member's URLs. Existing connections stay open. The link keeps dialling the old
    /// URLs too, because the member listens on the old URLs until it is restarted.
    pub(crate) fn set_urls(&mut self, urls: Vec<String>) {
        self.old_urls = std::mem::replace(&mut self.urls, urls);
        self.update_dial_urls();
    }

    /// Makes the link also dial the URLs that the other member announces in its requests. A member
    /// that has moved then stays reachable, even before the cluster has recorded its new address.
    pub(crate) fn set_claimed_urls(&mut self, urls: Vec<String>) {
        self.claimed_urls = urls;
        self.update_dial_urls();
    }

    /// Passes the URLs to dial to the link's actor: first the current URLs, then the URLs that the
    /// peer has announced, then its previous URLs.
    fn update_dial_urls(&self) {
        let mut dial_urls = self.urls.clone();
        let others = self.claimed_urls.iter().chain(&self.old_urls);
        dial_urls.extend(others.filter(|url| !self.urls.contains(url)).cloned());
        if *self.dial_urls.borrow() != dial_urls {
            self.dial_urls.send_replace(dial_urls);
        }
    }

    /// Makes the lanes without a connection skip their backoff delay and try again now.
    pub(crate) fn reconnect(&self) {
        // If the mailbox is full, it already holds a `Reconnect`.
        let _ = self.link.try_send(Reconnect);
    }

    /// Whether the link has stopped by itself. A stopped link has dropped the receiving ends of its
    /// queues.
    pub(crate) fn has_failed(&self) -> bool {
        self.urgent.is_closed()
    }
}

/// Starts a link on the current actix arbiter. The link passes changed URLs to its lanes through
/// `lane_urls`. So `context.dial_urls` must be a reader of `lane_urls`.
pub(crate) fn start(
    context: LinkContext,
    lane_urls: Publisher<Vec<String>>,
    source: Arc<dyn SnapshotSource>,
) -> LinkHandle {
    let (urgent, urgent_queue) = lane_queue(URGENT_QUEUE, context.settings.ask_timeout);
    let (bulk, bulk_queue) = lane_queue(BULK_QUEUE, context.settings.ask_timeout);
    let (snapshots, snapshot_queue) = mpsc::channel(1);
    let (questions, question_queue) = mpsc::channel(QUESTION_QUEUE);
    let (dial_urls, url_changes) = watch::channel(lane_urls.get().to_vec());
    let queues = LinkQueues {
        urgent: urgent_queue,
        bulk: bulk_queue,
        snapshots: snapshot_queue,
        questions: question_queue,
        source,
    };
    let link = Link::create(|actor_context| {
        // The only message is `Reconnect`, and one queued copy is enough.
        actor_context.set_mailbox_capacity(1);
        actor_context.add_stream(WatchStream::from_changes(url_changes));
        Link { context: context.clone(), lane_urls, queues: Some(queues) }
    });
    LinkHandle {
        link_id: context.link_id,
        urls: context.dial_urls.get().to_vec(),
        old_urls: Vec::new(),
        claimed_urls: Vec::new(),
        dial_urls,
        link,
        etcd_streams: OutgoingStreams::default(),
        urgent,
        bulk,
        snapshots,
        questions,
        metrics: context.metrics,
        loss_reporter: context.loss_reporter,
    }
}

/// The receiving ends of the link's queues, and the source of snapshots. The actor hands them to
/// its lanes when it starts.
struct LinkQueues {
    urgent: LaneReceiver,
    bulk: LaneReceiver,
    snapshots: mpsc::Receiver<OutgoingSnapshot>,
    questions: mpsc::Receiver<PendingQuestion>,
    source: Arc<dyn SnapshotSource>,
}

/// The link's actor. It owns one task for each lane, and aborts these tasks when it stops. If one
/// lane's task ends, the whole link stops, and PeerTransport starts a new link.
struct Link {
    context: LinkContext,
    lane_urls: Publisher<Vec<String>>,
    queues: Option<LinkQueues>,
}

impl Actor for Link {
    type Context = Context<Self>;

    /// Starts the tasks of the three lanes, and stops the link as soon as one of them ends.
    fn started(&mut self, context: &mut Self::Context) {
        let LinkQueues { urgent, bulk, snapshots, questions, source } =
            self.queues.take().expect("an actor starts once");
        let mut lanes = JoinSet::new();
        let run_lane = |lane, queue, questions| {
            MessageLane::new(self.context.clone(), lane, queue, questions).run()
        };
        lanes.spawn_local(run_lane(Lane::Urgent, urgent, Some(questions)));
        lanes.spawn_local(run_lane(Lane::Bulk, bulk, None));
        lanes.spawn_local(SnapshotLane::new(self.context.clone(), snapshots, source).run());
        // The future owns the JoinSet, so the lanes are aborted when the actor stops.
        let first_lane_ended = async move { lanes.join_next().await };
        let stop_link = first_lane_ended.into_actor(self).map(|result, link, context| {
            if let Some(Err(error)) = result {
                let peer = link.context.peer.to_string();
                tracing::error!({ "remote-peer-id" = peer, %error }, "link to peer failed");
            }
            context.stop();
        });
        context.spawn(stop_link);
    }
}

/// Tells a link that its peer is reachable now, so that lanes without a connection try again at
/// once.
#[derive(Message)]
#[rtype(result = "()")]
struct Reconnect;

impl Handler<Reconnect> for Link {
    type Result = ();

    fn handle(&mut self, _: Reconnect, _: &mut Self::Context) {
        self.context.retries.send_replace(());
    }
}

impl StreamHandler<Vec<String>> for Link {
    /// Passes changed URLs to the lanes, and makes the lanes retry at once.
    fn handle(&mut self, urls: Vec<String>, _: &mut Self::Context) {
        self.lane_urls.set(urls.into());
        self.context.retries.send_replace(());
    }

    /// Stops the link, because its [`LinkHandle`] was dropped.
    fn finished(&mut self, context: &mut Self::Context) {
        context.stop();
    }
}
