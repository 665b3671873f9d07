//! The gRPC service that the other members call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use castd_proto::castdpb::peer_server::{Peer, PeerServer};
use castd_proto::castdpb::{
    Answer, Delivered, Parcel, Question, SnapshotPiece, SnapshotReceived, question,
};
use futures::Stream;
use futures::future::BoxFuture;
use futures::stream;
use prost::Message as _;
use raft::eraftpb::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::callback;
use super::callers::{CallerEvent, CallerStream};
use super::messages::{Notice, PeerMessage};
use super::metrics::{CallerMetrics, PeerMetrics};
use super::queue::{Lane, count_appends};
use super::settings::{FRAME_BYTES_MAX, PeerSettings};
use super::snapshot_receiver;
use super::wire::{Refusal, StreamOption, check_call, claimed_ids, claimed_urls, to_answer};
use crate::EtcdVersion;
use crate::mvcc::View;
use crate::raft_node::{RaftInbound, SnapshotHold};
use crate::shared::{Error, Mailbox, Published};
use crate::snapshot::ReceivedSnapshot;

/// A quarter of the shortest silence after which a caller closes its connection.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(500);
/// One for each lane.
const CALLBACK_REQUESTS_MAX: usize = 3;

/// Answers the questions of other members.
pub trait QuestionHandler: Send + Sync + 'static {
    /// Answers a question of the member `from`. [`PeerService`] answers `Info` itself.
    ///
    /// # Errors
    /// Any error; the caller receives the same one.
    fn answer(&self, from: u64, question: Question) -> BoxFuture<'_, Result<Answer, Error>>;

    /// The version to report to peers, if it is lower than this member's.
    fn held_version(&self) -> Option<EtcdVersion> {
        None
    }
}

/// What [`PeerService`] sends to and reads of other actors.
#[derive(Clone)]
pub struct ServiceEdges {
    /// Receives the raft messages. A full mailbox blocks the sending members.
    pub raft: Mailbox<RaftInbound>,
    /// PeerTransport's mailbox, for notices of calls.
    pub transport: Mailbox<PeerMessage>,
    /// The latest view, for the members and the applied index.
    pub view: Published<View>,
    /// Answers the questions.
    pub questions: Arc<dyn QuestionHandler>,
}

/// The service `castdpb.Peer`. Clones share their state.
#[derive(Clone)]
pub struct PeerService {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) settings: PeerSettings,
    pub(super) edges: ServiceEdges,
    pub(super) metrics: PeerMetrics,
    /// Limits the snapshots being received to one.
    snapshot: Arc<Semaphore>,
}

impl std::fmt::Debug for PeerService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let settings = &self.inner.settings;
        f.debug_struct("PeerService").field("settings", settings).finish_non_exhaustive()
    }
}

type DeliveredStream = Pin<Box<dyn Stream<Item = Result<Delivered, Status>> + Send>>;

impl PeerService {
    /// The service of the member in `settings`.
    pub fn new(settings: PeerSettings, edges: ServiceEdges, metrics: PeerMetrics) -> Self {
        let snapshot = Arc::new(Semaphore::new(1));
        let inner = Inner { settings, edges, metrics, snapshot };
        Self { inner: Arc::new(inner) }
    }

    /// A tower service for requests to `/castdpb.Peer/*`.
    pub fn server(&self) -> PeerServer<Self> {
        PeerServer::new(self.clone())
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .max_encoding_message_size(FRAME_BYTES_MAX)
    }

    /// The routes for HTTP/1.1: callbacks, and [`Self::etcd_routes`].
    pub fn http_routes(&self) -> Router {
        let callbacks = Router::new().route(callback::PATH, get(callback::accept));
        callbacks.with_state(self.clone()).merge(self.etcd_routes())
    }
}

impl Inner {
    /// Checks whether a call is allowed; returns the caller's id.
    pub(super) fn check_call(&self, metadata: &MetadataMap) -> Result<u64, Status> {
        let view = self.edges.view.get();
        let checked =
            check_call(metadata, self.settings.identity, &self.settings.version, view.cluster());
        checked.map_err(|refusal| {
            let (from, cluster_id) = claimed_ids(metadata);
            self.refuse(from, cluster_id, refusal)
        })
    }

    fn refuse(&self, from: u64, cluster_id: u64, refusal: Refusal) -> Status {
        self.notify(Notice::CallRefused { from, cluster_id, refusal });
        refusal.status()
    }

    fn notify_call(&self, from: u64, metadata: &MetadataMap) {
        self.notify(Notice::IncomingCall { from, urls: claimed_urls(metadata) });
    }

    pub(super) fn notify(&self, notice: Notice) {
        // Lost if PeerTransport is busy: the next call is reported too.
        let _ = self.edges.transport.try_send(PeerMessage::Notice(notice));
    }

    /// Refuses further messages of a member that was removed since it opened its stream.
    fn check_not_removed(&self, from: u64) -> Result<(), Status> {
        if self.edges.view.get().cluster().removed.contains(&from) {
            return Err(self.refuse(from, self.settings.identity.cluster_id, Refusal::Removed));
        }
        Ok(())
    }

    /// Whether a message may be passed to raft: it has the caller as its sender and this member as
    /// its receiver, and is neither a snapshot nor a local message.
    fn is_valid(&self, from: u64, message: &Message) -> bool {
        let lane = Lane::of(message.msg_type());
        matches!(lane, Some(Lane::Urgent | Lane::Bulk))
            && message.from == from
            && message.to == self.settings.identity.member_id
    }
}

/// An incoming stream of parcels.
struct IncomingParcels {
    service: Arc<Inner>,
    parcels: Streaming<Parcel>,
    from: u64,
    metrics: CallerMetrics,
}

impl IncomingParcels {
    /// Passes messages to raft until a parcel has a probe; returns the response to it.
    async fn next(mut self) -> Result<Option<(Delivered, Self)>, Status> {
        loop {
            let parcel = self.parcels.message().await;
            let Some(parcel) = parcel.inspect_err(|_| self.metrics.receive_failures.inc())? else {
                return Ok(None);
            };
            let probe = parcel.probe;
            self.pass_to_raft(parcel.messages).await?;
            if probe != 0 {
                return Ok(Some((Delivered { probe, call_back: false }, self)));
            }
        }
    }

    async fn pass_to_raft(&self, mut messages: Vec<Message>) -> Result<(), Status> {
        self.service.check_not_removed(self.from)?;
        let bytes: usize = messages.iter().map(Message::encoded_len).sum();
        self.metrics.received_bytes.inc_by(bytes as u64);
        self.metrics.appends_received.inc_by(count_appends(&messages));
        let received = messages.len();
        messages.retain(|message| self.service.is_valid(self.from, message));
        if messages.len() < received {
            self.metrics.receive_failures.inc_by((received - messages.len()) as u64);
        }
        if messages.is_empty() {
            return Ok(());
        }
        let sent = self.service.edges.raft.send(RaftInbound::Step(messages)).await;
        sent.map_err(|_| stopped())
    }
}

/// The responses of an incoming stream. They end with its parcels.
struct Responses {
    from: u64,
    transport: Mailbox<PeerMessage>,
    /// The answers to probes. Polling them passes the messages to raft.
    answers: DeliveredStream,
    callbacks: mpsc::Receiver<()>,
    signs_of_life: Option<Interval>,
}

impl Stream for Responses {
    type Item = Result<Delivered, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let call_back = self.callbacks.poll_recv(context) == Poll::Ready(Some(()));
        let is_due = |ticks: &mut Interval| ticks.poll_tick(context).is_ready();
        if call_back || self.signs_of_life.as_mut().is_some_and(is_due) {
            return Poll::Ready(Some(Ok(Delivered { probe: 0, call_back })));
        }
        self.answers.as_mut().poll_next(context)
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.callbacks.close();
        // Lost if PeerTransport is busy, which then notices it with the next attempt to connect.
        let _ = self.transport.try_send(CallerEvent::Closed.about(self.from));
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type DeliverStream = DeliveredStream;

    async fn deliver(
        &self,
        request: Request<Streaming<Parcel>>,
    ) -> Result<Response<DeliveredStream>, Status> {
        let from = self.inner.check_call(request.metadata())?;
        self.inner.notify_call(from, request.metadata());
        let option = StreamOption::of(request.metadata());
        let incoming = IncomingParcels {
            service: Arc::clone(&self.inner),
            parcels: request.into_inner(),
            from,
            metrics: self.inner.metrics.caller(from),
        };
        let (requests, callbacks) = mpsc::channel(CALLBACK_REQUESTS_MAX);
        let transport = self.inner.edges.transport.clone();
        let stream = CallerStream { requests, calls_back: option == Some(StreamOption::CallsBack) };
        transport.send(CallerEvent::Opened(stream).about(from)).await.map_err(|_| stopped())?;
        let signs_of_life = (option == Some(StreamOption::Bulk)).then(|| {
            let mut ticks = interval(SIGN_OF_LIFE_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        let answers = Box::pin(stream::try_unfold(incoming, IncomingParcels::next));
        let responses = Responses { from, transport, answers, callbacks, signs_of_life };
        Ok(Response::new(Box::pin(responses)))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<SnapshotPiece>>,
    ) -> Result<Response<SnapshotReceived>, Status> {
        let from = self.inner.check_call(request.metadata())?;
        let receiving =
            snapshot_receiver::receive(request.into_inner(), from, &self.inner.settings);
        self.receive_snapshot(from, receiving).await?;
        Ok(Response::new(SnapshotReceived {}))
    }

    async fn ask(&self, request: Request<Question>) -> Result<Response<Answer>, Status> {
        let from = self.inner.check_call(request.metadata())?;
        self.inner.notify_call(from, request.metadata());
        let question = request.into_inner();
        if let Some(question::Question::Info(_)) = question.question {
            return Ok(Response::new(self.info()));
        }
        let result = self.inner.edges.questions.answer(from, question).await;
        Ok(Response::new(to_answer(result)))
    }
}

fn stopped() -> Status {
    Status::unavailable(Error::Stopped.to_string())
}

impl PeerService {
    /// Receives a snapshot, and waits until it is installed or raft has rejected it. Snapshots are
    /// received one at a time, since each is a complete state in memory.
    pub(super) async fn receive_snapshot(
        &self,
        from: u64,
        receiving: impl Future<Output = Result<(Message, ReceivedSnapshot), Status>>,
    ) -> Result<(), Status> {
        let _permit = self.inner.snapshot.acquire().await.map_err(|_| stopped())?;
        let guard = self.inner.metrics.caller(from).snapshots.begin();
        let started = std::time::Instant::now();
        let (message, state) = receiving.await?;
        let (hold, released) = SnapshotHold::new();
        let inbound = RaftInbound::Snapshot { message, state, hold };
        self.inner.edges.raft.send(inbound).await.map_err(|_| stopped())?;
        guard.arrived();
        // Always an error: the hold is dropped without a message.
        let _ = released.await;
        self.inner.metrics.snapshot_save_seconds.observe(started.elapsed().as_secs_f64());
        Ok(())
    }

    fn info(&self) -> Answer {
        let edges = &self.inner.edges;
        self.inner.settings.info(edges.questions.held_version(), edges.view.get().applied_index())
    }
}
