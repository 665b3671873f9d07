//! Watches that continue after a connection was lost.

use std::time::Duration;

use castd_proto::RESUMABLE_CREATED_KEY;
use castd_proto::etcdserverpb::watch_client::WatchClient;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{Client, NO_LEADER, is_connection_lost, is_token_rejected};

const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The most requests that wait to be sent.
const REQUESTS_MAX: usize = 8;

/// The responses of one watch. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    /// With the revision after the last response.
    request: WatchCreateRequest,
    stream: Option<Stream>,
    /// The position of the endpoint at which the last stream was opened.
    position: usize,
    /// The server has accepted the token since the last login.
    is_token_accepted: bool,
}

#[derive(Debug)]
struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// The server has announced that the watch has no event up to the revision of `created`.
    is_created_resumable: bool,
}

impl Watcher {
    pub(crate) fn new(client: Client, request: WatchCreateRequest) -> Self {
        Self { client, request, stream: None, position: 0, is_token_accepted: true }
    }

    /// The next response: the creation of the watch, events, or the end if `canceled` is set. After
    /// a lost connection the watch is created again, and continues after the last event.
    ///
    /// # Errors
    /// When the server refuses the watch.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            match self.receive().await {
                Ok(response) => {
                    let reason = Status::unknown(&response.cancel_reason);
                    let can_log_in = self.client.credentials.is_some() && self.is_token_accepted;
                    if response.canceled && can_log_in && is_token_rejected(&reason) {
                        // First, because the caller may stop to wait for the rest.
                        self.stream = None;
                        self.client.forget_token(&reason).await;
                        self.is_token_accepted = false;
                        continue;
                    }
                    self.is_token_accepted = true;
                    self.advance(&response);
                    return Ok(response);
                }
                Err(status) if self.client.needs_leader && status.message() == NO_LEADER => {
                    // Another member may have a leader. Opening a stream tries all of them.
                    let is_only_endpoint = self.client.channels.lock().options.endpoints.len() == 1;
                    if is_only_endpoint || self.stream.take().is_none() {
                        return Err(status);
                    }
                }
                Err(status) if is_connection_lost(&status) => {
                    self.stream = None;
                    self.client.leave_if_quarantined(self.position, &status);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(status) => return Err(status),
            }
        }
    }

    /// Whether the watch has a stream. Without one, progress requests are lost.
    pub fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// The first revision whose events [`Self::next`] may still return; 0 before a watch without a start
    /// revision is created.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Asks for a response with the current revision, once all earlier events were sent.
    pub fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // Fails when the connection was lost, or when earlier requests wait to be sent.
            let _ = stream.requests.try_send(WatchRequest { request_union: Some(progress) });
        }
    }

    async fn receive(&mut self) -> Result<WatchResponse, Status> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let open = |client| Self::open(client, self.request.clone());
                let opened = match self.client.needs_leader {
                    true => self.client.on_healthy_member(open).await,
                    false => open(self.client.clone()).await,
                };
                self.position = self.client.position();
                self.stream.insert(opened?)
            }
        };
        let ended = || Status::unavailable("the watch stream has ended");
        stream.responses.message().await?.ok_or_else(ended)
    }

    async fn open(client: Client, request: WatchCreateRequest) -> Result<Stream, Status> {
        let create = RequestUnion::CreateRequest(request);
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        // There is room for it.
        let _ = requests.try_send(WatchRequest { request_union: Some(create) });
        let request = client.authenticated(ReceiverStream::new(receiver)).await?;
        let watches = WatchClient::new(client.channel());
        let response =
            watches.max_decoding_message_size(client.max_response_bytes).watch(request).await?;
        let is_created_resumable = response.metadata().contains_key(RESUMABLE_CREATED_KEY);
        Ok(Stream { requests, responses: response.into_inner(), is_created_resumable })
    }

    /// Moves the start of the next attempt after this response.
    fn advance(&mut self, response: &WatchResponse) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let is_resumable =
            !response.canceled && self.stream.as_ref().is_some_and(|it| it.is_created_resumable);
        let last = match response.events.last().and_then(|event| event.kv.as_ref()) {
            // The rest of the revision follows.
            Some(_) if response.fragment => return,
            Some(kv) => kv.mod_revision,
            None if response.created && self.request.start_revision > 0 && !is_resumable => return,
            None => revision,
        };
        self.request.start_revision = self.request.start_revision.max(last + 1);
    }
}
