//! A connection to a peer in etcd's peer protocol. The urgent lane (heartbeats) reads etcd's
//! `message` stream, and the bulk lane (entries) reads etcd's `msgapp` stream.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use castd_proto::castdpb::Parcel;
use castd_storage::etcd::{FrameDecoder, StreamKind};
use castd_storage::mixed::Program;
use futures_util::{FutureExt, StreamExt, stream};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::{sleep, timeout};

use super::client::{Client, connect};
use super::intake::Intake;
use super::protocol::{
    CASTD_VERSION_HEADER, PROBING_PATH, VERSION, add_headers, check_peer, failure, request, text,
};
use super::questions;
use crate::messages::peer_transport::Lane;
use crate::peer_transport::connect::dialer::{HttpConnection, Timeouts, collect, within};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::link::context::{CALLS_MAX, LinkContext, PendingQuestion};
use crate::peer_transport::link::queue::{LaneReceiver, count_appends};
use crate::peer_transport::link::stall::PADDING;

/// Pause before a stream is requested again from a peer that does not know this member yet.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);

/// An HTTP connection, and the response body on which the peer's raft messages arrive. Dropping the
/// connection ends that body.
type OpenStream = (HttpConnection, Incoming);

/// A lane's connection in etcd's protocol: a stream of incoming raft messages, and a client for
/// outgoing requests.
pub(in crate::peer_transport) struct Http1Connection {
    client: Arc<Client>,
    kind: StreamKind,
    /// The stream of incoming raft messages. `None` if the peer runs etcd and does not know this
    /// member yet. In that case, both members send their messages as POST requests.
    stream: Option<OpenStream>,
}

impl Http1Connection {
    /// Connects to the peer, and requests the stream on which this lane receives raft messages.
    ///
    /// The peer ends a stream when it gets another request for the same stream, so concurrent
    /// connection attempts of one lane could end each other's streams. To prevent this, each
    /// attempt first checks its connection with a probe, and then holds `lock` while it requests
    /// the stream.
    pub async fn open(
        context: &LinkContext,
        url: &str,
        lane: Lane,
        timeouts: Timeouts,
        lock: &Mutex<()>,
    ) -> Result<Self, LinkError> {
        let kind = if lane == Lane::Urgent { StreamKind::Message } else { StreamKind::MsgApp };
        let (connection, _probe_status) = connect(context, url, timeouts).await?;
        let _guard = lock.lock().await;
        let (program, stream) = request_stream(connection, context, url, kind, timeouts).await?;
        let client = Arc::new(Client::new(context.clone(), url.to_owned(), program));
        Ok(Self { client, kind, stream })
    }

    pub fn program(&self) -> Program {
        self.client.program
    }

    /// Tests whether large packets get through: sends [`PADDING`], and waits until the peer has
    /// echoed it. Does nothing if the peer runs etcd, which has no route for this test.
    pub async fn send_padding(&self) -> Result<(), LinkError> {
        match self.program() {
            Program::Castd => {
                let parcel = Parcel { padding: PADDING, ..Parcel::default() };
                self.client.post_parcel(parcel).await
            }
            Program::Etcd(_) => Ok(()),
        }
    }

    /// Passes the incoming messages to raft until the stream breaks, and returns the reason.
    pub fn receive(&mut self) -> impl Future<Output = LinkError> + Send + use<> {
        let receiving = receive(Arc::clone(&self.client), self.kind, self.stream.take());
        receiving.map(|Err(error)| error)
    }

    /// Sends the queued raft messages and questions (other requests to the peer). Returns the error
    /// if the peer refuses a message. After `stop` is notified, returns as soon as no message is in
    /// flight.
    pub async fn send(
        &self,
        queue: &mut LaneReceiver,
        questions: Option<&mut mpsc::Receiver<PendingQuestion>>,
        stop: &Notify,
    ) -> LinkError {
        // Only the urgent lane has a queue of questions.
        let is_urgent_lane = questions.is_some();
        tokio::select! {
            error = self.post_all(queue, stop) => error,
            never = self.ask_all(questions) => never,
            // Only the urgent lane measures the round-trip time.
            never = self.probe(), if is_urgent_lane => never,
        }
    }

    /// Sends the queued messages as POST requests, in order. This queue is used only while the peer
    /// has no stream open to this member. While the peer has one, messages are written to that
    /// stream instead.
    async fn post_all(&self, queue: &mut LaneReceiver, stop: &Notify) -> LinkError {
        let LinkContext { metrics, loss_reporter, .. } = &self.client.context;
        loop {
            let batch = tokio::select! {
                biased;
                () = stop.notified() => None,
                batch = queue.recv() => batch,
            };
            let Some(batch) = batch else { return LinkError::Closed };
            let bytes = batch.bytes;
            let appends = count_appends(&batch.messages);
            match self.client.post(batch).await {
                Ok(()) => {
                    metrics.sent_bytes.inc_by(bytes as u64);
                    metrics.appends_sent.inc_by(appends);
                }
                Err(refused @ LinkError::Refused(_)) => return refused,
                // Keep the connection after any other error. The connection may be healthy, because
                // etcd also answers with an error when it merely drops a proposal.
                Err(_) => {
                    metrics.send_failures.inc();
                    loss_reporter.report();
                }
            }
        }
    }

    /// Sends the queued questions (requests to the peer) concurrently. Never returns, even if
    /// `queue` is `None` or is closed.
    async fn ask_all(&self, queue: Option<&mut mpsc::Receiver<PendingQuestion>>) -> ! {
        if let Some(queue) = queue {
            stream::poll_fn(|context| queue.poll_recv(context))
                .for_each_concurrent(CALLS_MAX, |pending| questions::ask(&self.client, pending))
                .await;
        }
        std::future::pending().await
    }

    /// Periodically measures the round-trip time, and closes connections that are no longer needed.
    async fn probe(&self) -> ! {
        let LinkContext { settings, metrics, .. } = &self.client.context;
        let mut previous_round_trip = Duration::ZERO;
        loop {
            let start = Instant::now();
            let probing = self.client.fetch(request(Method::GET, PROBING_PATH, ()));
            if let Ok(Ok(_)) = timeout(settings.etcd.read_timeout, probing).await {
                metrics.observe_round_trip(start.elapsed(), &mut previous_round_trip);
            }
            self.client.close_unneeded();
            sleep(settings.probe_interval).await;
        }
    }
}

/// Passes the peer's messages to raft until the stream breaks. If `stream` is `None`, first
/// requests the stream repeatedly until the peer grants it.
async fn receive(
    client: Arc<Client>,
    kind: StreamKind,
    mut stream: Option<OpenStream>,
) -> Result<!, LinkError> {
    let Client { context, url, program, .. } = &*client;
    let LinkContext { peer, settings, raft, all_metrics, status, outages, .. } = context;
    let (_connection, body) = loop {
        if let Some(stream) = stream {
            break stream;
        }
        sleep(REDIAL_INTERVAL).await;
        let connecting = settings.connect_http(url).await;
        let connection = connecting.map_err(|error| LinkError::connecting(url, &error))?;
        let (new_program, new_stream) =
            request_stream(connection, context, url, kind, settings.timeouts()).await?;
        // Detect an upgrade of etcd. While etcd shuts down, it answers 404, just as it answers an
        // unknown member. So etcd can be restarted between two requests of this loop without any
        // request failing. Only the changed version then shows that the lane must reconnect.
        if new_program != *program {
            return Err(LinkError::Disconnected("the peer runs another release".to_owned()));
        }
        stream = new_stream;
    };
    let metrics = all_metrics.caller(*peer);
    let intake = Intake { peer: *peer, program: *program, settings, raft, status, metrics };
    // If only the stream of entries is silent, the path probably drops large packets. If the urgent
    // lane's stream is silent too, the cause is a network outage.
    let silence_error = |is_outage: bool| match (program, kind, is_outage) {
        (Program::Castd, StreamKind::MsgApp, false) => LinkError::Stuck,
        (Program::Etcd(_), StreamKind::MsgApp, false) => LinkError::Stalled,
        _ => LinkError::Timeout { url: url.clone() },
    };
    let mut body = body.into_data_stream();
    let mut decoder = FrameDecoder::new(kind);
    loop {
        // Wait for data in two steps, each of half the read timeout. A healthy peer writes at least
        // three times per timeout, so one silent half is already abnormal. The urgent lane counts a
        // silent first half as an outage, so that the bulk lane sees the outage before its own
        // timeout ends.
        let half_timeout = settings.etcd.read_timeout / 2;
        let outages_before = outages.load(Relaxed);
        let mut next = timeout(half_timeout, body.next()).await;
        if next.is_err() {
            if kind == StreamKind::Message {
                outages.fetch_add(1, Relaxed);
            }
            next = timeout(half_timeout, body.next()).await;
        }
        let Ok(next) = next else {
            let is_outage = outages.load(Relaxed) > outages_before;
            return Err(silence_error(is_outage));
        };
        let piece = next.ok_or(LinkError::Closed)?;
        decoder.push(&piece.map_err(io::Error::other)?);
        // Decode all complete messages, and stop at the first error.
        let decoded: Result<Vec<_>, _> =
            std::iter::from_fn(|| decoder.next_message().transpose()).collect();
        match decoded {
            Ok(messages) => intake.pass_to_raft(messages).await,
            Err(error) => {
                intake.metrics.receive_failures.inc();
                return Err(LinkError::Disconnected(error.to_string()));
            }
        }
    }
}

/// Requests a stream of raft messages from the peer. Returns the program that the peer runs, and
/// the stream. The stream is `None` if the peer runs etcd and does not know this member yet.
async fn request_stream(
    mut connection: HttpConnection,
    context: &LinkContext,
    url: &str,
    kind: StreamKind,
    timeouts: Timeouts,
) -> Result<(Program, Option<OpenStream>), LinkError> {
    let LinkContext { peer, settings, view, .. } = context;
    let path = format!("/raft/stream/{}/{}", kind.name(), settings.identity.member_id);
    let mut request = request(Method::GET, &path, ());
    add_headers(&mut request, context);
    let response = within(timeouts.answer, "response", connection.send(request)).await;
    let response = response.map_err(|error| LinkError::unanswered(url, &error))?;
    let version = text(response.headers(), VERSION).to_owned();
    // Without etcd's version header, the server is not a member.
    if version.is_empty() {
        return Err(LinkError::NoMember);
    }
    let program = if response.headers().contains_key(CASTD_VERSION_HEADER) {
        Program::Castd
    } else {
        let checked = check_peer(*peer, response.headers(), settings, view.get().cluster());
        let release = checked.map_err(|refusal| LinkError::Unsupported { version, refusal })?;
        Program::Etcd(release)
    };
    match response.status() {
        StatusCode::OK => {
            let stream = (connection, response.into_body());
            Ok((program, Some(stream)))
        }
        // etcd answers 404 to a member that it does not know yet.
        StatusCode::NOT_FOUND if program != Program::Castd => Ok((program, None)),
        _ => {
            let response = within(timeouts.answer, "response", collect(response)).await?;
            Err(failure(&response))
        }
    }
}
