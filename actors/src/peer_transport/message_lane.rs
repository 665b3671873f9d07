//! The urgent and the bulk lane: each sends raft messages on a stream of its own, and reconnects
//! when that breaks. While a lane cannot dial, it uses a connection that the peer opens for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::castdpb::peer_client::PeerClient;
use castd_proto::castdpb::{Delivered, Parcel};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

use super::callback;
use super::connector::{Connection, Connector, OpenStream};
use super::dial::LinkError;
use super::link_context::{CALLS_MAX, LinkContext, PendingQuestion};
use super::messages::Notice;
use super::queue::{Batch, Lane, LaneReceiver, count_appends};
use super::wire::{CallMetadata, from_answer, is_answer_to};
use crate::mixed::Program;
use crate::shared::Error;

/// The most connections that are open for the peer's three lanes. Some may be dead, and not closed yet.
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
        Self { context, lane: Lane::Bulk, queue, questions: None, callbacks: JoinSet::new() }
    }

    /// Connects and sends until the link is dropped.
    pub(super) async fn run(mut self) {
        let mut connector = Connector::new(self.context.clone(), self.lane);
        while !self.queue.is_closed() {
            let connection = match connector.dial().await {
                Ok(connection) => Ok(connection),
                Err(LinkError::Refused(_)) => Err(None),
                Err(_) => Err(connector.request_callback().await),
            };
            let connected_at = Instant::now();
            let error = match connection {
                Ok(connection) => self.use_dialled(connection).await,
                Err(Some(stream)) => self.use_callback(stream, &mut connector).await,
                Err(None) => {
                    // The queued messages are outdated by now.
                    self.drop_queued();
                    self.wait_for_retry(connector.backoff.delay()).await;
                    continue;
                }
            };
            self.disconnected(&error).await;
            connector.backoff.reset();
            // The next attempt shows whether the peer has ended, which may be the leader.
            let delay = connector.backoff.delay().saturating_sub(connected_at.elapsed());
            if !delay.is_zero() {
                self.wait_for_retry(delay).await;
            }
        }
    }

    /// Sends until the connection breaks; returns the reason.
    async fn use_dialled(&mut self, connection: Connection) -> LinkError {
        match connection {
            Connection::Castd(mut stream) => {
                self.connected(Program::Castd, true).await;
                self.send_on(&mut stream).await
            }
            Connection::Etcd(etcd) => {
                self.connected(Program::Etcd(etcd.release()), true).await;
                etcd.run(&mut self.queue, self.questions.as_mut()).await
            }
        }
    }

    /// As [`Self::use_dialled`]. Changes to a dialled connection as soon as there is one.
    async fn use_callback(
        &mut self,
        mut stream: OpenStream,
        connector: &mut Connector,
    ) -> LinkError {
        self.connected(Program::Castd, false).await;
        let dialled = tokio::select! {
            error = self.send_on(&mut stream) => return error,
            dialled = connector.dial_until_connected() => dialled,
        };
        if !finish(stream, self.context.settings.keepalive_timeout / 4).await {
            self.context.loss_reporter.report();
        }
        self.use_dialled(dialled).await
    }

    async fn connected(&self, program: Program, is_dialled: bool) {
        let LinkContext { peer, link_id, .. } = self.context;
        self.notify(Notice::Connected { peer, link_id, program, is_dialled }).await;
    }

    /// Sends messages and questions until the stream breaks; returns the reason.
    async fn send_on(&mut self, stream: &mut OpenStream) -> LinkError {
        let OpenStream { url, client, parcels, answers } = stream;
        let start = Instant::now();
        let mut calls: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut probes = interval(self.context.settings.probe_interval);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(Delivered { call_back: true, .. })) => self.call_back(url),
                    Ok(Some(Delivered { probe: 0, .. })) => {}
                    Ok(Some(delivered)) => self.observe_round_trip(start, &delivered),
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
        if let LinkError::Refused(refusal) = *error {
            self.context.notify(Notice::Refused { peer: self.context.peer, refusal }).await;
        }
    }

    /// Waits for the next connection attempt. Messages that arrive meanwhile are dropped.
    async fn wait_for_retry(&mut self, delay: Duration) {
        let reconnect = Arc::clone(&self.context.reconnect);
        let delay = sleep(delay);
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
