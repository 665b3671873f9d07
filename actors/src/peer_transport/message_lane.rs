//! The urgent and the bulk lane: each sends raft messages on a stream of its own, and reconnects
//! when that breaks. While a lane cannot dial, it uses a connection that the peer opens for it.

use std::time::{Duration, Instant};

use castd_proto::castdpb::peer_client::PeerClient;
use castd_proto::castdpb::{Delivered, Parcel};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

use super::callback;
use super::connector::{Connection, Connector, OpenStream, request_callback};
use super::dial::LinkError;
use super::link_context::{CALLS_MAX, LinkContext, PendingQuestion};
use super::messages::Notice;
use super::queue::{Batch, Lane, LaneReceiver, count_appends};
use super::wire::{CallMetadata, from_answer, is_answer_to};
use crate::mixed::Program;
use crate::shared::Error;

/// The most open callbacks to one peer. Its lanes need three, but dead ones stay open until they time out.
const CALLBACKS_MAX: usize = 12;

/// The task of a lane.
pub(super) struct MessageLane {
    context: LinkContext,
    lane: Lane,
    queue: LaneReceiver,
    /// The urgent lane also sends the questions.
    questions: Option<mpsc::Receiver<PendingQuestion>>,
    /// The connections that the peer has asked for, because it cannot dial.
    callbacks: JoinSet<()>,
    /// The last connection was a callback.
    is_one_way: bool,
}

impl MessageLane {
    pub(super) fn urgent(
        context: LinkContext,
        queue: LaneReceiver,
        questions: mpsc::Receiver<PendingQuestion>,
    ) -> Self {
        Self { lane: Lane::Urgent, questions: Some(questions), ..Self::bulk(context, queue) }
    }

    pub(super) fn bulk(context: LinkContext, queue: LaneReceiver) -> Self {
        let callbacks = JoinSet::new();
        Self { context, lane: Lane::Bulk, queue, questions: None, callbacks, is_one_way: false }
    }

    /// Connects and sends until the link is dropped.
    pub(super) async fn run(mut self) {
        let mut connector = Connector::new(self.context.clone(), self.lane);
        while !self.queue.is_closed() {
            let Some(connection) = self.connect(&mut connector).await else { return };
            let connected_at = Instant::now();
            let error = self.use_connection(connection, &mut connector).await;
            self.disconnected(&error).await;
            connector.backoff.reset();
            // The next attempt shows whether the peer has ended, which may be the leader.
            let delay = connector.backoff.delay().saturating_sub(connected_at.elapsed());
            if !delay.is_zero() {
                self.wait_for_retry(delay).await;
            }
        }
    }

    /// Dials, and after a failure also asks for a callback. Returns `None` when the link is dropped.
    async fn connect(&mut self, connector: &mut Connector) -> Option<Connection> {
        let (context, lane, dial_failed) = (self.context.clone(), self.lane, Notify::new());
        let is_one_way = self.is_one_way;
        if is_one_way {
            dial_failed.notify_one();
        }
        let calling_back = async {
            loop {
                tokio::select! {
                    () = dial_failed.notified() => {}
                    () = context.reconnect.notified(), if is_one_way => {}
                }
                if let Some(stream) = request_callback(&context, lane).await {
                    return Connection::Callback(stream.into());
                }
            }
        };
        // Messages survive a fault that is too short for an election.
        let outdated_at = Instant::now() + context.settings.keepalive_timeout / 2;
        let dialling = async {
            while !self.queue.is_closed() {
                match connector.dial().await {
                    Ok(connection) => return Some(connection),
                    Err(LinkError::Refused(_)) => {}
                    Err(_) => dial_failed.notify_one(),
                }
                if Instant::now() >= outdated_at {
                    self.drop_queued();
                }
                self.wait_for_retry(connector.backoff.delay()).await;
            }
            None
        };
        tokio::select! {
            connection = dialling => connection,
            connection = calling_back => Some(connection),
        }
    }

    /// Sends until the connection breaks; returns the reason. Changes from a callback to a dialled
    /// connection as soon as there is one.
    async fn use_connection(
        &mut self,
        mut connection: Connection,
        connector: &mut Connector,
    ) -> LinkError {
        loop {
            self.is_one_way = matches!(connection, Connection::Callback(_));
            match connection {
                Connection::Castd(mut stream) => {
                    self.connected(Program::Castd).await;
                    return self.send_on(&mut stream).await;
                }
                Connection::Etcd(etcd) => {
                    self.connected(Program::Etcd(etcd.release())).await;
                    return etcd.run(&mut self.queue, self.questions.as_mut()).await;
                }
                Connection::Callback(mut stream) => {
                    self.connected(Program::Castd).await;
                    connection = tokio::select! {
                        error = self.send_on(&mut stream) => return error,
                        dialled = connector.dial_until_connected() => dialled,
                    };
                    if !finish(*stream, self.context.settings.keepalive_timeout / 4).await {
                        self.context.loss_reporter.report();
                    }
                }
            }
        }
    }

    async fn connected(&self, program: Program) {
        let LinkContext { peer, link_id, .. } = self.context;
        let is_dialled = !self.is_one_way;
        self.notify(Notice::Connected { peer, link_id, program, is_dialled }).await;
    }

    /// Sends messages and questions until the stream breaks; returns the reason.
    async fn send_on(&mut self, stream: &mut OpenStream) -> LinkError {
        let OpenStream { url, client, parcels, answers } = stream;
        let (start, mut round_trip) = (Instant::now(), Duration::ZERO);
        let mut calls: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut probes = interval(self.context.settings.probe_interval);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(Delivered { call_back: true, .. })) => self.call_back(url),
                    Ok(Some(Delivered { probe: 0, .. })) => {}
                    Ok(Some(Delivered { probe, .. })) => {
                        let took = start.elapsed().saturating_sub(Duration::from_nanos(probe));
                        self.context.metrics.observe_round_trip(took, &mut round_trip);
                    }
                    Ok(None) => {
                        return LinkError::Disconnected("the peer closed the stream".to_owned());
                    }
                    Err(status) => return status.into(),
                },
                sent = send_next(parcels, &mut self.queue, &self.context) => {
                    if sent.is_err() { return close_reason(answers).await }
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

    fn call_back(&mut self, url: &str) {
        while self.callbacks.try_join_next().is_some() {}
        if self.callbacks.len() < CALLBACKS_MAX {
            let peer = format!("{:x}", self.context.peer);
            let calling = callback::call_and_serve(self.context.clone(), url.to_owned());
            self.callbacks.spawn(calling.unwrap_or_else(move |error| {
                tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to call peer back");
            }));
        }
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
        if let LinkError::Refused(refusal) = *error {
            self.context.notify(Notice::Refused { peer: self.context.peer, refusal }).await;
        }
    }

    /// Waits for the next connection attempt, and refuses questions meanwhile.
    async fn wait_for_retry(&mut self, delay: Duration) {
        let delay = sleep(delay);
        let reconnect = self.context.reconnect.notified();
        tokio::pin!(delay, reconnect);
        loop {
            tokio::select! {
                biased;
                () = &mut reconnect => return,
                question = next_question(&mut self.questions) => question.refuse(),
                () = &mut delay => return,
            }
        }
    }

    fn drop_queued(&mut self) {
        let messages = self.queue.clear() as u64;
        if messages == 0 {
            return;
        }
        let metrics = &self.context.metrics;
        let dropped = match self.lane {
            Lane::Urgent => &metrics.dropped_urgent,
            Lane::Bulk | Lane::Snapshot => &metrics.dropped_bulk,
        };
        dropped.inc_by(messages);
        metrics.send_failures.inc_by(messages);
        self.context.loss_reporter.report();
    }

    /// Notifies PeerTransport. The urgent lane alone determines whether a peer is active.
    async fn notify(&self, notice: Notice) {
        if self.lane == Lane::Urgent {
            self.context.notify(notice).await;
        }
    }
}

/// Ends a stream. Returns whether the peer has received all its parcels within `limit`.
async fn finish(stream: OpenStream, limit: Duration) -> bool {
    let OpenStream { parcels, mut answers, .. } = stream;
    drop(parcels);
    timeout(limit, answers.trailers()).await.is_ok_and(|trailers| trailers.is_ok())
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
