//! A lane's gRPC connection. Raft messages travel on one stream, in batches called *parcels*. Each
//! other request to the peer (a *question*) is a unary call.

use std::time::{Duration, Instant};

use castd_proto::castdpb::peer_client::PeerClient;
use castd_proto::castdpb::{Delivered, Parcel};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use http::header::CONTENT_TYPE;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::callback::Callbacks;
use super::channel;
use crate::messages::peer_transport::Lane;
use crate::peer_transport::ask::AskError;
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::connect::ways::{Attempt, Way};
use crate::peer_transport::link::context::{
    CALLS_MAX, LinkContext, PendingQuestion, next_question,
};
use crate::peer_transport::link::queue::{Batch, LaneReceiver, count_appends};
use crate::peer_transport::link::stall::{PADDING, REPORT_INTERVAL, Stall, StallDetector};
use crate::peer_transport::wire::{CallMetadata, StreamOption, from_answer_to};

/// An open gRPC stream on which a lane sends raft messages to the peer.
pub(crate) struct GrpcStream {
    context: LinkContext,
    lane: Lane,
    way: Way,
    client: PeerClient<Channel>,
    parcels: mpsc::Sender<Parcel>,
    answers: Streaming<Delivered>,
}

impl GrpcStream {
    /// Connects to the peer as `attempt` describes, and opens the lane's stream of raft messages.
    pub(crate) async fn open(
        context: &LinkContext,
        lane: Lane,
        attempt: &Attempt,
    ) -> Result<Self, LinkError> {
        // The option selects the extra responses that the peer sends on the stream. The peer may
        // ask for a callback (a connection for its own use) only on an urgent stream that this
        // member has dialled.
        let option = match (lane, &attempt.way) {
            (Lane::Urgent, Way::Callback) => None,
            (Lane::Urgent, _) => Some(StreamOption::CallsBack),
            (Lane::Bulk | Lane::Snapshot, _) => Some(StreamOption::Bulk),
        };
        let (parcels, body) = mpsc::channel(1);
        let mut request = context.call_metadata.request(ReceiverStream::new(body));
        if let Some(option) = option {
            option.set(request.metadata_mut());
        }
        let call = |mut client: PeerClient<Channel>| async move { client.deliver(request).await };
        let silence_max = context.settings.keepalive_timeout;
        let (client, answers) = channel::connect(context, attempt, silence_max, call).await?;
        // Check the content type, because tonic mistakes a proxy's error page for the start of a
        // gRPC stream.
        let content_type = answers.metadata().get(CONTENT_TYPE.as_str());
        if !content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
            return Err(LinkError::NoMember);
        }
        let context = context.clone();
        let way = attempt.way.clone();
        Ok(Self { context, lane, way, client, parcels, answers: answers.into_inner() })
    }

    /// Tests whether large packets get through: sends [`PADDING`], and waits until the peer
    /// confirms its arrival.
    pub(crate) async fn send_padding(&mut self) -> Result<(), LinkError> {
        // When the peer receives a parcel whose `probe` is not 0, it sends that value back.
        let parcel = Parcel { probe: 1, padding: PADDING, ..Parcel::default() };
        self.parcels.send(parcel).await.map_err(|_| LinkError::Closed)?;
        loop {
            let answer = self.answers.message().await?.ok_or(LinkError::Closed)?;
            if answer.probe != 0 {
                return Ok(());
            }
        }
    }

    /// Sends raft messages and questions (requests to the peer) until the stream breaks. Returns
    /// the reason.
    pub(crate) async fn run(
        &mut self,
        queue: &mut LaneReceiver,
        mut questions: Option<&mut mpsc::Receiver<PendingQuestion>>,
        callbacks: &mut Callbacks,
    ) -> LinkError {
        let Self { context, lane, way, client, parcels, answers } = self;
        let start = Instant::now();
        let mut previous_round_trip = Duration::ZERO;
        let mut calls: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut stalls = StallDetector::default();
        let is_urgent = *lane == Lane::Urgent;
        let mut last_parcel_had_entries = false;
        let period = if is_urgent { context.settings.probe_interval } else { REPORT_INTERVAL };
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(Delivered { call_back: true, .. })) => callbacks.open(context, way),
                    // A response without a probe is the peer's periodic report. `is_starved` means
                    // that the peer has waited for bytes on this stream, and none arrived.
                    Ok(Some(Delivered { probe: 0, is_starved, .. })) => stalls.report(is_starved),
                    // The peer has echoed a probe: its send time, in nanoseconds since `start`.
                    Ok(Some(Delivered { probe, .. })) => {
                        let took = start.elapsed().saturating_sub(Duration::from_nanos(probe));
                        context.metrics.observe_round_trip(took, &mut previous_round_trip);
                    }
                    Ok(None) => return LinkError::Closed,
                    Err(status) => return status.into(),
                },
                sent = send_next(parcels, queue, context) => match sent {
                    Ok(appends) => last_parcel_had_entries = appends > 0,
                    Err(_) => return close_reason(answers).await,
                },
                question = next_question(questions.as_deref_mut()), if calls.len() < CALLS_MAX => {
                    let limit = context.settings.ask_timeout;
                    let call = ask(client.clone(), context.call_metadata.clone(), question, limit);
                    calls.push(Box::pin(call));
                }
                Some(()) = calls.next(), if !calls.is_empty() => {}
                _ = ticks.tick() => {
                    match stalls.tick(context.settings.etcd.read_timeout) {
                        // Blocked entries take the link down for longer than blocked proposals; see
                        // `lane_states`.
                        Some(Stall::Stuck) if last_parcel_had_entries => return LinkError::Stuck,
                        Some(Stall::Stuck) => return LinkError::Stalled,
                        Some(Stall::Outage) => return LinkError::Closed,
                        None => {}
                    }
                    let elapsed_ns = u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX);
                    // The urgent lane sends a probe to measure the round trip. The bulk lane sends
                    // an empty parcel (probe 0), so that the peer keeps receiving bytes.
                    let probe = if is_urgent { elapsed_ns.max(1) } else { 0 };
                    // If the stream is busy, this parcel is skipped.
                    let _ = parcels.try_send(Parcel { probe, ..Parcel::default() });
                }
            }
        }
    }

    /// Ends the stream. Returns whether the peer has received everything that was sent on it.
    pub(crate) async fn finish(self) -> bool {
        let Self { parcels, mut answers, .. } = self;
        drop(parcels);
        answers.trailers().await.is_ok()
    }
}

/// Waits until the stream has room, and sends the queued raft messages as one batch (a [`Parcel`]).
/// Returns the number of `MsgAppend`s in the batch. Cancel safe.
async fn send_next(
    parcels: &mpsc::Sender<Parcel>,
    queue: &mut LaneReceiver,
    context: &LinkContext,
) -> Result<u64, LinkError> {
    // A lane that waited for room first would be woken again when each parcel leaves.
    queue.wait().await;
    let permit = parcels.reserve().await.map_err(|_| LinkError::Closed)?;
    let Batch { messages, bytes } = queue.recv().await.ok_or(LinkError::Closed)?;
    let appends = count_appends(&messages);
    context.metrics.appends_sent.inc_by(appends);
    permit.send(Parcel { messages, ..Parcel::default() });
    context.metrics.sent_bytes.inc_by(bytes as u64);
    Ok(appends)
}

/// Finds out why sending on the stream has failed, by waiting briefly for a gRPC status on the
/// response stream.
async fn close_reason(answers: &mut Streaming<Delivered>) -> LinkError {
    let status_timeout = Duration::from_millis(100);
    match timeout(status_timeout, answers.message()).await {
        Ok(Err(status)) => status.into(),
        _ => LinkError::Closed,
    }
}

/// Sends a request to the peer as a unary call, with the timeout `limit`. Passes the answer or the
/// error to the caller that waits for it.
async fn ask(
    mut client: PeerClient<Channel>,
    metadata: CallMetadata,
    pending: PendingQuestion,
    limit: Duration,
) {
    let request = metadata.request(pending.question.clone());
    let result = match timeout(limit, client.ask(request)).await {
        Ok(Ok(answer)) => from_answer_to(&pending.question, answer.into_inner()),
        Ok(Err(status)) => Err(AskError::Connection(status.into())),
        Err(_) => Err(AskError::Timeout),
    };
    pending.answer(result);
}
