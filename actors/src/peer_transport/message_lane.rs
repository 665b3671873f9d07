//! The urgent and the bulk lane: each sends raft messages on a stream of its own, and reconnects
//! when that breaks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::castdpb::peer_client::PeerClient;
use castd_proto::castdpb::{Delivered, Parcel};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::dial::{LinkError, dial};
use super::link_context::{CALLS_MAX, LinkContext, PendingQuestion};
use super::messages::{Notice, PeerMessage};
use super::pacing::Backoff;
use super::queue::{Batch, Lane, LaneReceiver, count_appends};
use super::rafthttp::EtcdConnection;
use super::wire::{CallMetadata, from_answer, is_answer_to};
use crate::mixed::Program;
use crate::shared::{Error, Throttle};

/// Minimum interval between log entries about failed connection attempts.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The task of a lane.
pub(super) struct MessageLane {
    context: LinkContext,
    lane: Lane,
    queue: LaneReceiver,
    /// The urgent lane also sends the questions.
    questions: Option<mpsc::Receiver<PendingQuestion>>,
    backoff: Backoff,
    /// Index of the URL for the next connection attempt.
    next_url: usize,
    failure_log: Throttle,
}

/// A lane's connection, in the protocol of the other member.
enum Connection {
    Castd(Box<OpenStream>),
    Etcd(Box<EtcdConnection>),
}

/// A stream that the other member has accepted.
struct OpenStream {
    client: PeerClient<Channel>,
    parcels: mpsc::Sender<Parcel>,
    answers: Streaming<Delivered>,
}

impl MessageLane {
    pub(super) fn urgent(
        context: LinkContext,
        queue: LaneReceiver,
        questions: mpsc::Receiver<PendingQuestion>,
    ) -> Self {
        Self::new(context, Lane::Urgent, queue, Some(questions))
    }

    pub(super) fn bulk(context: LinkContext, queue: LaneReceiver) -> Self {
        Self::new(context, Lane::Bulk, queue, None)
    }

    fn new(
        context: LinkContext,
        lane: Lane,
        queue: LaneReceiver,
        questions: Option<mpsc::Receiver<PendingQuestion>>,
    ) -> Self {
        let backoff = Backoff::new(context.settings.backoff, rand::random());
        let failure_log = Throttle::new(FAILURE_LOG_INTERVAL);
        Self { context, lane, queue, questions, backoff, next_url: 0, failure_log }
    }

    /// Connects and sends until the link is dropped.
    pub(super) async fn run(mut self) {
        while !self.queue.is_closed() {
            match self.connect().await {
                Ok(connection) => {
                    self.backoff.reset();
                    let (peer, link_id) = (self.context.peer, self.context.link_id);
                    let program = match &connection {
                        Connection::Castd(_) => Program::Castd,
                        Connection::Etcd(etcd) => Program::Etcd(etcd.release()),
                    };
                    self.notify(Notice::Connected { peer, link_id, program }).await;
                    let error = match connection {
                        Connection::Castd(stream) => self.send_on(*stream).await,
                        Connection::Etcd(etcd) => {
                            etcd.run(&mut self.queue, self.questions.as_mut()).await
                        }
                    };
                    self.disconnected(&error).await;
                }
                Err(error) => self.connect_failed(&error).await,
            }
            self.wait_for_retry().await;
        }
    }

    /// Connects to the next of the member's URLs. Any attempt may find another program there.
    async fn connect(&mut self) -> Result<Connection, LinkError> {
        let urls = self.context.dial_urls.get();
        let url = urls.get(self.next_url % urls.len().max(1)).ok_or(LinkError::NoUrl)?.clone();
        self.next_url += 1;
        match self.open_stream(&url).await {
            Ok(stream) => Ok(Connection::Castd(stream.into())),
            // etcd answers a gRPC call with an error at once.
            Err(error @ (LinkError::Connect { .. } | LinkError::Disconnected(_))) => {
                let etcd = EtcdConnection::open(&self.context, url, self.lane).await?;
                etcd.map(|etcd| Connection::Etcd(etcd.into())).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    async fn open_stream(&mut self, url: &str) -> Result<OpenStream, LinkError> {
        let settings = &self.context.settings;
        let open = async {
            let mut client = dial(url, settings, settings.keepalive_timeout).await?;
            let (parcels, body) = mpsc::channel(1);
            let request = self.context.call_metadata.request(ReceiverStream::new(body));
            let answers = client.deliver(request).await?.into_inner();
            Ok(OpenStream { client, parcels, answers })
        };
        let result = timeout(settings.connect_timeout, open).await;
        result.unwrap_or_else(|_| Err(LinkError::Timeout { url: url.to_owned() }))
    }

    /// Sends messages and questions until the stream breaks; returns the reason.
    async fn send_on(&mut self, stream: OpenStream) -> LinkError {
        let OpenStream { client, parcels, mut answers } = stream;
        let start = Instant::now();
        let mut calls: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut probes = interval(self.context.settings.probe_interval);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(delivered)) => self.observe_round_trip(start, &delivered),
                    Ok(None) => {
                        return LinkError::Disconnected("the peer closed the stream".to_owned());
                    }
                    Err(status) => return status.into(),
                },
                sent = send_next(&parcels, &mut self.queue, &self.context) => {
                    if sent.is_err() { return close_reason(&mut answers).await }
                }
                question = next_question(&mut self.questions), if calls.len() < CALLS_MAX => {
                    let context = &self.context;
                    let limit = context.settings.ask_timeout;
                    let call = ask(client.clone(), context.call_metadata.clone(), question, limit);
                    calls.push(Box::pin(call));
                }
                Some(()) = calls.next(), if !calls.is_empty() => {}
                _ = probes.tick(), if self.lane == Lane::Urgent => {
                    let probe = u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX);
                    let parcel = Parcel { messages: Vec::new(), probe: probe.max(1) };
                    // Skipped while the stream is busy.
                    let _ = parcels.try_send(parcel);
                }
            }
        }
    }

    fn observe_round_trip(&self, start: Instant, delivered: &Delivered) {
        let sent = Duration::from_nanos(delivered.probe);
        let round_trip = start.elapsed().saturating_sub(sent);
        self.context.metrics.round_trip.observe(round_trip.as_secs_f64());
    }

    /// Handles a broken stream. Messages in flight may be lost.
    async fn disconnected(&mut self, error: &LinkError) {
        self.context.loss_reporter.report();
        self.context.metrics.send_failures.inc();
        let notice = Notice::Disconnected {
            peer: self.context.peer,
            link_id: self.context.link_id,
            error: error.to_string(),
        };
        self.notify(notice).await;
        self.notify_refusal(error).await;
    }

    /// Handles a failed connection attempt. The queued messages are outdated by now.
    async fn connect_failed(&mut self, error: &LinkError) {
        self.drop_queued();
        self.notify_refusal(error).await;
        if self.lane == Lane::Urgent && self.failure_log.pass(Instant::now()) {
            let peer = format!("{:x}", self.context.peer);
            tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to connect to peer");
        }
    }

    async fn notify_refusal(&self, error: &LinkError) {
        if let LinkError::Refused(refusal) = *error {
            self.notify(Notice::Refused { peer: self.context.peer, refusal }).await;
        }
    }

    /// Waits for the next connection attempt. Messages that arrive meanwhile are dropped.
    async fn wait_for_retry(&mut self) {
        let reconnect = Arc::clone(&self.context.reconnect);
        let delay = sleep(self.backoff.delay());
        tokio::pin!(delay);
        loop {
            tokio::select! {
                () = &mut delay => return,
                () = reconnect.notified() => return,
                batch = self.queue.recv() => match batch {
                    Some(batch) => self.count_dropped(batch.messages.len()),
                    None => return,
                },
                question = next_question(&mut self.questions) => question.refuse(),
            }
        }
    }

    fn drop_queued(&mut self) {
        let dropped = self.queue.clear();
        if dropped > 0 {
            self.count_dropped(dropped);
        }
        while let Some(question) = self.questions.as_mut().and_then(|all| all.try_recv().ok()) {
            question.refuse();
        }
    }

    fn count_dropped(&self, messages: usize) {
        let metrics = &self.context.metrics;
        let dropped = match self.lane {
            Lane::Urgent => &metrics.dropped_urgent,
            Lane::Bulk | Lane::Snapshot => &metrics.dropped_bulk,
        };
        dropped.inc_by(messages as u64);
        metrics.send_failures.inc_by(messages as u64);
        self.context.loss_reporter.report();
    }

    /// Notifies PeerTransport. The urgent lane alone determines whether a peer is active.
    async fn notify(&self, notice: Notice) {
        if self.lane == Lane::Urgent || matches!(notice, Notice::Refused { .. }) {
            // Fails only if PeerTransport has stopped, and the lane will stop too.
            let _ = self.context.transport.send(PeerMessage::Notice(notice)).await;
        }
    }
}

/// The stream is closed for sending.
struct Closed;

/// Sends the queued messages as one parcel as soon as the stream accepts one. Cancel safe.
async fn send_next(
    parcels: &mpsc::Sender<Parcel>,
    queue: &mut LaneReceiver,
    context: &LinkContext,
) -> Result<(), Closed> {
    let permit = parcels.reserve().await.map_err(|_| Closed)?;
    let Batch { messages, bytes } = queue.recv().await.ok_or(Closed)?;
    context.metrics.appends_sent.inc_by(count_appends(&messages));
    permit.send(Parcel { messages, probe: 0 });
    context.metrics.sent_bytes.inc_by(bytes as u64);
    Ok(())
}

/// Why the stream was closed for sending: the status arrives on the receiving side.
async fn close_reason(answers: &mut Streaming<Delivered>) -> LinkError {
    let status_timeout = Duration::from_millis(100);
    match timeout(status_timeout, answers.message()).await {
        Ok(Err(status)) => status.into(),
        _ => LinkError::Disconnected("the stream is closed".to_owned()),
    }
}

/// Waits for the next question: forever on the bulk lane, and when the link is being dropped.
async fn next_question(questions: &mut Option<mpsc::Receiver<PendingQuestion>>) -> PendingQuestion {
    if let Some(questions) = questions
        && let Some(question) = questions.recv().await
    {
        return question;
    }
    std::future::pending().await
}

async fn ask(
    mut client: PeerClient<Channel>,
    metadata: CallMetadata,
    pending: PendingQuestion,
    limit: Duration,
) {
    let request = metadata.request(pending.question.clone());
    let result = match timeout(limit, client.ask(request)).await {
        Ok(Ok(answer)) if is_answer_to(&pending.question, answer.get_ref()) => {
            from_answer(answer.into_inner())
        }
        // The question may have been handled.
        _ => Err(Error::Timeout),
    };
    pending.answer(result);
}
