//! A lane's connection to etcd. The urgent lane reads the stream `message`, the bulk lane `msgapp`.

use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::client::Client;
use super::intake::Intake;
use super::protocol::{VERSION, add_headers, check_peer, failure, request, text};
use super::questions;
use crate::etcd::{FrameDecoder, StreamKind};
use crate::mixed::EtcdRelease;
use crate::peer_transport::dial::LinkError;
use crate::peer_transport::dialer::{HttpConnection, collect, within};
use crate::peer_transport::link_context::{CALLS_MAX, LinkContext, PendingQuestion};
use crate::peer_transport::queue::{Lane, LaneReceiver, count_appends};

/// Pause before a stream is requested again from a member that does not know this one yet.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);

/// A stream, and the connection that must live as long.
type OpenStream = (HttpConnection, Incoming);

pub(in crate::peer_transport) struct EtcdConnection {
    client: Client,
    kind: StreamKind,
    release: EtcdRelease,
    /// `None` while etcd does not know this member. It takes posts meanwhile, and answers by posts.
    stream: Option<OpenStream>,
}

impl EtcdConnection {
    /// Requests the lane's stream. Returns `None` unless etcd answers at the URL.
    pub async fn open(
        context: &LinkContext,
        url: String,
        lane: Lane,
    ) -> Result<Option<Self>, LinkError> {
        let kind = if lane == Lane::Urgent { StreamKind::Message } else { StreamKind::MsgApp };
        let client = Client::new(context.clone(), url);
        let dialled = dial(&client, kind).await?;
        Ok(dialled.map(|(release, stream)| Self { client, kind, release, stream }))
    }

    pub fn release(&self) -> EtcdRelease {
        self.release
    }

    /// Exchanges messages until the stream breaks; returns the reason.
    pub async fn run(
        mut self,
        queue: &mut LaneReceiver,
        questions: Option<&mut mpsc::Receiver<PendingQuestion>>,
    ) -> LinkError {
        let stream = self.stream.take();
        let has_questions = questions.is_some();
        tokio::select! {
            Err(error) = self.receive(stream) => error,
            error = self.post_all(queue) => error,
            never = self.ask_all(questions) => match never {},
            never = self.probe(), if has_questions => match never {},
        }
    }

    async fn receive(&self, mut stream: Option<OpenStream>) -> Result<Infallible, LinkError> {
        let closed = || LinkError::Disconnected("the peer closed the stream".to_owned());
        let (_connection, body) = loop {
            if let Some(stream) = stream {
                break stream;
            }
            sleep(REDIAL_INTERVAL).await;
            let (release, opened) = dial(&self.client, self.kind).await?.ok_or_else(closed)?;
            // etcd also answers 404 while it shuts down. If it restarts between two requests, none
            // of them fails, and only the release shows that it was upgraded.
            if release != self.release {
                return Err(LinkError::Disconnected("the peer runs another release".to_owned()));
            }
            stream = opened;
        };
        let LinkContext { peer, settings, raft, all_metrics, .. } = &self.client.context;
        let metrics = all_metrics.caller(*peer);
        let intake = Intake { peer: *peer, release: self.release, settings, raft, metrics };
        let (mut body, mut decoder) = (body.into_data_stream(), FrameDecoder::new(self.kind));
        loop {
            let next = timeout(settings.etcd.read_timeout, body.next()).await;
            let piece = next.map_err(|_| timed_out(&self.client))?.ok_or_else(closed)?;
            decoder.push(&piece.map_err(io::Error::other)?);
            match std::iter::from_fn(|| decoder.next_message().transpose()).collect() {
                Ok(messages) => intake.pass_to_raft(messages).await,
                Err(error) => {
                    intake.metrics.receive_failures.inc();
                    return Err(LinkError::Disconnected(error.to_string()));
                }
            }
        }
    }

    /// Posts the lane's messages in order. The lane gets messages only while etcd has no stream open.
    async fn post_all(&self, queue: &mut LaneReceiver) -> LinkError {
        let LinkContext { settings, metrics, loss_reporter, .. } = &self.client.context;
        'batches: while let Some(batch) = queue.recv().await {
            for message in &batch.messages {
                match timeout(settings.etcd.write_timeout, self.client.post(message)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(refused @ LinkError::Refused(_))) => return refused,
                    // Also when etcd has dropped a proposal, so the stream stays open.
                    _ => {
                        metrics.send_failures.inc();
                        loss_reporter.report();
                        continue 'batches;
                    }
                }
            }
            metrics.sent_bytes.inc_by(batch.bytes as u64);
            metrics.appends_sent.inc_by(count_appends(&batch.messages));
        }
        LinkError::Disconnected("the link was stopped".to_owned())
    }

    async fn ask_all(&self, queue: Option<&mut mpsc::Receiver<PendingQuestion>>) -> Infallible {
        if let Some(queue) = queue {
            let ask = |pending| questions::ask(&self.client, self.release, pending);
            stream::poll_fn(|context| queue.poll_recv(context))
                .for_each_concurrent(CALLS_MAX, ask)
                .await;
        }
        std::future::pending().await
    }

    /// Measures the round-trip time, and closes connections that are no longer needed.
    async fn probe(&self) -> Infallible {
        let LinkContext { settings, metrics, .. } = &self.client.context;
        let mut round_trip = Duration::ZERO;
        loop {
            let start = Instant::now();
            let probing = self.client.fetch(request(Method::GET, "/raft/probing", ()));
            if let Ok(Ok(_)) = timeout(settings.etcd.read_timeout, probing).await {
                metrics.observe_round_trip(start.elapsed(), &mut round_trip);
            }
            self.client.close_unneeded();
            sleep(settings.probe_interval).await;
        }
    }
}

/// Requests a stream. Returns `None` unless etcd answers.
async fn dial(
    client: &Client,
    kind: StreamKind,
) -> Result<Option<(EtcdRelease, Option<OpenStream>)>, LinkError> {
    let LinkContext { peer, settings, view, .. } = &client.context;
    let (connection, response) = match request_stream(client, kind).await {
        Ok(answered) => answered,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(timed_out(client)),
        Err(_) => return Ok(None),
    };
    let version = text(response.headers(), VERSION).to_owned();
    if version.is_empty() {
        return Ok(None);
    }
    let release = check_peer(*peer, response.headers(), settings, view.get().cluster())
        .map_err(|refusal| LinkError::Unsupported { version, refusal })?;
    match response.status() {
        StatusCode::OK => Ok(Some((release, Some((connection, response.into_body()))))),
        StatusCode::NOT_FOUND => Ok(Some((release, None))),
        _ => Err(failure(&within(settings.connect_timeout, "response", collect(response)).await?)),
    }
}

async fn request_stream(
    client: &Client,
    kind: StreamKind,
) -> io::Result<(HttpConnection, Response<Incoming>)> {
    let settings = &client.context.settings;
    let path = format!("/raft/stream/{}/{:x}", kind.name(), settings.identity.member_id);
    let mut request = request(Method::GET, &path, ());
    add_headers(&mut request, &client.context);
    let mut connection = settings.connect_http(&client.url).await?;
    let response = within(settings.connect_timeout, "response", connection.send(request)).await?;
    Ok((connection, response))
}

fn timed_out(client: &Client) -> LinkError {
    LinkError::Timeout { url: client.url.clone() }
}
