//! The gRPC service that the other members call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::Router;
use castd_proto::castdpb::peer_server::{Peer, PeerServer};
use castd_proto::castdpb::{
    Answer, Delivered, Parcel, Question, SnapshotPiece, SnapshotReceived, question,
};
use castd_storage::mvcc::View;
use castd_storage::{ClusterId, Error, EtcdVersion, MemberId, Term};
use futures_util::future::BoxFuture;
use futures_util::{Stream, stream};
use prost::Message as _;
use raft::eraftpb::Message;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tower::util::MapRequestLayer;

use super::arrivals::Arrivals;
use super::snapshot_parts::PartReceiver;
use crate::framework::{Mailbox, Published};
use crate::messages::peer_transport::PeerStatus;
use crate::messages::raft_node::{RaftInbound, SnapshotHold};
use crate::peer_transport::link::queue::count_appends;
use crate::peer_transport::link::stall::REPORT_INTERVAL;
use crate::peer_transport::messages::{CallerEvent, CallerStream, LinkMessage, Notice};
use crate::peer_transport::metrics::{CallerMetrics, PeerMetrics};
use crate::peer_transport::settings::{FRAME_BYTES_MAX, PeerSettings};
use crate::peer_transport::snapshot::receiver::IncomingSnapshot;
use crate::peer_transport::wire::{
    Refusal, StreamOption, check_call, claimed_ids, claimed_key_budget, claimed_urls, is_valid,
    to_answer,
};

/// Maximum number of callback requests that can be queued on one stream. Such a request asks the
/// peer to open a connection to this member. Each of a link's three lanes needs one such
/// connection.
const CALLBACK_REQUESTS_MAX: usize = 3;

/// Answers questions: requests from other members, such as lease renewals.
pub trait QuestionHandler: Send + Sync + 'static {
    /// Answers a question of the member `from`. The `Info` question never reaches this method,
    /// because [`PeerService`] answers it.
    ///
    /// # Errors
    /// Any error. The asking member receives the same error.
    fn answer(&self, from: MemberId, question: Question) -> BoxFuture<'_, Result<Answer, Error>>;

    /// A lower version that is reported to peers instead of this member's real version, so that the
    /// leader does not raise the cluster version. `None` reports the real version.
    fn held_version(&self) -> Option<EtcdVersion> {
        None
    }
}

/// The mailboxes that [`PeerService`] sends to, and the states that it reads.
#[derive(Clone)]
pub(crate) struct ServiceEdges {
    /// Receives the raft messages. A full mailbox blocks the sending members.
    pub raft: Mailbox<RaftInbound>,
    /// PeerTransport's mailbox. The service reports incoming calls and streams to it.
    pub transport: Mailbox<LinkMessage>,
    /// The latest published state of the store. The service reads the membership and the applied
    /// index from it.
    pub view: Published<View>,
    /// Shows which links to peers are down. The service drops messages that arrive in etcd's
    /// protocol from those peers.
    pub status: Published<PeerStatus>,
    /// Answers requests from other members, such as lease renewals.
    pub questions: Arc<dyn QuestionHandler>,
}

/// The service `castdpb.Peer`. Clones share their state.
#[derive(Clone)]
pub struct PeerService {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) settings: PeerSettings,
    pub(crate) edges: ServiceEdges,
    pub(crate) metrics: PeerMetrics,
    /// Ensures that only one snapshot is received at a time.
    snapshot: Semaphore,
    /// The term of the most recently started incoming snapshot.
    snapshot_term: watch::Sender<Term>,
    pub(crate) snapshot_parts: PartReceiver,
}

impl std::fmt::Debug for PeerService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let settings = &self.inner.settings;
        f.debug_struct("PeerService").field("settings", settings).finish_non_exhaustive()
    }
}

type DeliveredStream = Pin<Box<dyn Stream<Item = Result<Delivered, Status>> + Send>>;

impl PeerService {
    /// Creates the service for the member whose ids are in `settings`.
    pub(crate) fn new(settings: PeerSettings, edges: ServiceEdges, metrics: PeerMetrics) -> Self {
        let snapshot = Semaphore::new(1);
        let snapshot_term = watch::Sender::new(Term::ZERO);
        let snapshot_parts = PartReceiver::default();
        let inner = Inner { settings, edges, metrics, snapshot, snapshot_term, snapshot_parts };
        Self { inner: Arc::new(inner) }
    }

    /// A tower service for requests to `/castdpb.Peer/*`.
    pub fn server(&self) -> PeerServer<Self> {
        PeerServer::new(self.clone())
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .max_encoding_message_size(FRAME_BYTES_MAX)
    }

    /// Returns the gRPC service ([`Self::server`]) as routes. The routes also track whether the
    /// bytes of each request keep arriving, so that the service can tell a caller when its data no
    /// longer gets through.
    pub fn grpc_routes(&self) -> Routes {
        let routes = Routes::new(self.server()).into_axum_router();
        routes.layer(MapRequestLayer::new(Arrivals::watch)).with_state(()).into()
    }

    /// All HTTP/1.1 routes: castd's own routes, and [`Self::etcd_routes`].
    pub fn http_routes(&self) -> Router {
        self.castd_routes().merge(self.etcd_routes())
    }

    /// The settings of the links.
    pub fn settings(&self) -> &PeerSettings {
        &self.inner.settings
    }
}

impl Inner {
    /// Checks whether a call is allowed; returns the caller's id.
    pub(crate) fn check_call(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let view = self.edges.view.get();
        let checked =
            check_call(metadata, self.settings.identity, &self.settings.version, view.cluster());
        match checked {
            Ok(from) => Ok(from),
            Err(refusal) => {
                let claimed = claimed_ids(metadata);
                Err(self.refuse(claimed.member_id, claimed.cluster_id, refusal))
            }
        }
    }

    /// Reports the refused call to PeerTransport, and returns the status for the caller.
    fn refuse(&self, from: MemberId, cluster_id: ClusterId, refusal: Refusal) -> Status {
        self.notify(Notice::CallRefused { from, cluster_id, refusal });
        refusal.status()
    }

    pub(crate) fn notify_call(&self, from: MemberId, metadata: &MetadataMap) {
        let key_budget = claimed_key_budget(metadata.as_ref());
        self.notify(Notice::IncomingCall { from, urls: claimed_urls(metadata), key_budget });
    }

    pub(crate) fn notify(&self, notice: Notice) {
        // The notice is lost if PeerTransport's mailbox is full. The peer's next call causes
        // another notice.
        let _ = self.edges.transport.try_send(LinkMessage::Notice(notice));
    }

    /// Refuses further messages of a member that was removed since it opened its stream.
    fn check_not_removed(&self, from: MemberId) -> Result<(), Status> {
        if self.edges.view.get().cluster().removed.contains(&from) {
            return Err(self.refuse(from, self.settings.identity.cluster_id, Refusal::Removed));
        }
        Ok(())
    }

    /// Passes the valid messages to raft, and counts the invalid messages as failures. Waits while
    /// raft's mailbox is full.
    pub(in crate::peer_transport) async fn pass_to_raft(
        &self,
        from: MemberId,
        mut messages: Vec<Message>,
        metrics: &CallerMetrics,
    ) -> Result<(), Status> {
        self.check_not_removed(from)?;
        let bytes: usize = messages.iter().map(Message::encoded_len).sum();
        metrics.received_bytes.inc_by(bytes as u64);
        metrics.appends_received.inc_by(count_appends(&messages));
        let received_count = messages.len();
        let own_id = self.settings.identity.member_id;
        messages.retain(|message| is_valid(message, from, own_id));
        let invalid_count = received_count - messages.len();
        if invalid_count > 0 {
            metrics.receive_failures.inc_by(invalid_count as u64);
        }
        if messages.is_empty() {
            return Ok(());
        }
        self.edges.raft.send(RaftInbound::Step(messages)).await.map_err(|_| stopped())
    }
}

/// An incoming gRPC stream of parcels (batches of raft messages) from one member.
struct IncomingParcels {
    service: Arc<Inner>,
    parcels: Streaming<Parcel>,
    from: MemberId,
    metrics: CallerMetrics,
}

impl IncomingParcels {
    /// Passes incoming messages to raft until the caller asks for an acknowledgement, which it does
    /// with a parcel whose `probe` is not 0. Returns the acknowledgement, which echoes `probe`, and
    /// returns `self` for the next call. Returns `None` when the stream ends.
    async fn next(mut self) -> Result<Option<(Delivered, Self)>, Status> {
        loop {
            let parcel = match self.parcels.message().await {
                Ok(Some(parcel)) => parcel,
                Ok(None) => return Ok(None),
                Err(status) => {
                    self.metrics.receive_failures.inc();
                    return Err(status);
                }
            };
            let probe = parcel.probe;
            self.service.pass_to_raft(self.from, parcel.messages, &self.metrics).await?;
            if probe != 0 {
                let echo = Delivered { probe, ..Delivered::default() };
                return Ok(Some((echo, self)));
            }
        }
    }
}

/// The response stream of the `Deliver` RPC, in which a peer streams raft messages to this member.
/// It ends when the peer's stream ends.
struct Responses {
    from: MemberId,
    transport: Mailbox<LinkMessage>,
    /// The acknowledgements that the caller has asked for. Polling this stream also passes the
    /// caller's messages to raft.
    answers: DeliveredStream,
    /// Each item makes this stream ask the caller to open a new connection to this member (a
    /// callback).
    callbacks: mpsc::Receiver<()>,
    /// The timer for the periodic reports that tell the caller whether its bytes are arriving.
    /// `None` unless the stream carries entries (the bulk lane).
    report_timer: Option<Interval>,
    arrivals: Arrivals,
}

impl Stream for Responses {
    type Item = Result<Delivered, Status>;

    /// Yields the next response. Requests for a callback come first, then the periodic report on
    /// whether the caller's bytes arrive, and then acknowledgements.
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.callbacks.poll_recv(context) == Poll::Ready(Some(())) {
            let request = Delivered { probe: 0, call_back: true, is_starved: false };
            return Poll::Ready(Some(Ok(request)));
        }
        if let Some(ticks) = &mut self.report_timer
            && ticks.poll_tick(context).is_ready()
        {
            let is_starved = self.arrivals.check_starved();
            let report = Delivered { probe: 0, call_back: false, is_starved };
            return Poll::Ready(Some(Ok(report)));
        }
        self.answers.as_mut().poll_next(context)
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.callbacks.close();
        // The event is lost if PeerTransport's mailbox is full. PeerTransport then notices the
        // closed stream later, after the next attempt to connect to this peer.
        let _ = self.transport.try_send(CallerEvent::Closed.about(self.from));
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type DeliverStream = DeliveredStream;

    /// Accepts a peer's stream of raft messages, and reports the new stream to PeerTransport. The
    /// messages are passed to raft while the returned response stream is polled.
    async fn deliver(
        &self,
        request: Request<Streaming<Parcel>>,
    ) -> Result<Response<DeliveredStream>, Status> {
        let from = self.inner.check_call(request.metadata())?;
        self.inner.notify_call(from, request.metadata());
        let option = StreamOption::of(request.metadata());
        let key_budget = claimed_key_budget(request.metadata().as_ref());
        let arrivals = request.extensions().get::<Arrivals>().cloned().unwrap_or_default();
        let incoming = IncomingParcels {
            service: Arc::clone(&self.inner),
            parcels: request.into_inner(),
            from,
            metrics: self.inner.metrics.caller(from),
        };
        let (requests, callbacks) = mpsc::channel(CALLBACK_REQUESTS_MAX);
        let transport = self.inner.edges.transport.clone();
        let calls_back = option == Some(StreamOption::CallsBack);
        let stream = CallerStream { requests, calls_back, key_budget };
        let opened = CallerEvent::Opened(stream).about(from);
        transport.send(opened).await.map_err(|_| stopped())?;
        let mut report_timer = None;
        if option == Some(StreamOption::Bulk) {
            let mut ticks = interval(REPORT_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            report_timer = Some(ticks);
        }
        let answers = Box::pin(stream::try_unfold(incoming, IncomingParcels::next));
        let responses = Responses { from, transport, answers, callbacks, report_timer, arrivals };
        Ok(Response::new(Box::pin(responses)))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<SnapshotPiece>>,
    ) -> Result<Response<SnapshotReceived>, Status> {
        let from = self.inner.check_call(request.metadata())?;
        let incoming =
            IncomingSnapshot::from_grpc(request.into_inner(), &self.inner.settings).await?;
        self.receive_snapshot(from, incoming).await?;
        Ok(Response::new(SnapshotReceived {}))
    }

    async fn ask(&self, request: Request<Question>) -> Result<Response<Answer>, Status> {
        let from = self.inner.check_call(request.metadata())?;
        self.inner.notify_call(from, request.metadata());
        let answer = self.answer(from, request.into_inner()).await;
        Ok(Response::new(answer))
    }
}

fn stopped() -> Status {
    Status::unavailable(Error::Stopped.to_string())
}

impl PeerService {
    /// Receives a snapshot, and waits until it is installed or raft has rejected it.
    ///
    /// Snapshots are received one at a time, because each snapshot holds a complete copy of the
    /// state in memory. If a snapshot of a newer term arrives meanwhile, this transfer is aborted,
    /// because its sender may be a dead leader that would block the newer snapshot.
    pub(crate) async fn receive_snapshot(
        &self,
        from: MemberId,
        incoming: IncomingSnapshot,
    ) -> Result<(), Status> {
        let term = incoming.checked_term(from, &self.inner.settings)?;
        self.inner.snapshot_term.send_replace(term);
        let mut terms = self.inner.snapshot_term.subscribe();
        let receiving = async {
            let permit = self.inner.snapshot.acquire().await.map_err(|_| stopped())?;
            let metrics_guard = self.inner.metrics.caller(from).snapshots.begin();
            let started = Instant::now();
            let (message, state) = incoming.receive(&self.inner.settings).await?;
            Ok::<_, Status>((permit, metrics_guard, started, message, state))
        };
        let (_permit, metrics_guard, started, message, state) = tokio::select! {
            received = receiving => received?,
            _ = terms.wait_for(|newest| *newest > term) => {
                return Err(Status::aborted("the snapshot of a newer leader replaces this one"));
            }
        };
        let (hold, released) = SnapshotHold::new();
        let inbound = RaftInbound::Snapshot { message, state, hold };
        self.inner.edges.raft.send(inbound).await.map_err(|_| stopped())?;
        metrics_guard.arrived();
        // `hold` is dropped when the snapshot is installed or rejected, which ends this wait. No
        // value is ever sent on the channel, so the result is always an error.
        let _ = released.await;
        self.inner.metrics.snapshot_save_seconds.observe(started.elapsed().as_secs_f64());
        Ok(())
    }

    /// Answers a peer's question. `Info` is answered here, and all other questions by the
    /// [`QuestionHandler`].
    pub(crate) async fn answer(&self, from: MemberId, question: Question) -> Answer {
        let Inner { settings, edges, .. } = &*self.inner;
        match question.question {
            Some(question::Question::Info(_)) => {
                settings.info(edges.questions.held_version(), edges.view.get().applied_index())
            }
            _ => to_answer(edges.questions.answer(from, question).await),
        }
    }
}
