//! One watch on one member.

use std::time::Duration;

use castd_proto::RESUMABLE_CREATED_KEY;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use http::uri::PathAndQuery;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use crate::link::Route;
use crate::retry::{after, by_deadline};
use crate::rpc::CallKind;
use crate::{Client, Error, Result};

/// The most requests that wait to be sent.
const REQUESTS_MAX: usize = 8;

/// A member is probed when it has sent nothing for this long, on any stream of the connection.
const QUIET_MAX: Duration = Duration::from_secs(3);

/// A stream with one watch. It ends with its connection.
#[derive(Debug)]
pub(crate) struct WatchStream {
    client: Client,
    pub(crate) route: Route,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    _room: Option<OwnedSemaphorePermit>,
    /// The server has announced that the watch has no event up to the revision of `created`.
    pub(crate) is_created_resumable: bool,
}

impl WatchStream {
    /// Opens a watch on the connection that calls use.
    pub(crate) async fn open(
        client: &Client,
        mut request: WatchCreateRequest,
    ) -> Result<Self, Status> {
        client.namespace.add_to_watch(&mut request);
        let kind = if client.needs_leader { CallKind::Sticky } else { CallKind::Stream };
        client.on_healthy_member(kind, |route| Self::open_at(client, route, request.clone())).await
    }

    /// Opens a watch that requires a leader, within the client's timeout. Many watches get further connections.
    pub(crate) async fn open_with_leader(
        client: &Client,
        mut request: WatchCreateRequest,
    ) -> Result<Self> {
        client.namespace.add_to_watch(&mut request);
        let client = &client.require_leader();
        let open = |Route { link, metadata }| {
            let (link, room) = link.reserve_watch();
            let opening = Self::open_at(client, Route { link, metadata }, request.clone());
            async move { Ok(Self { _room: Some(room), ..opening.await? }) }
        };
        let deadline = after(Instant::now(), client.timeout);
        by_deadline(deadline, client.on_healthy_member(CallKind::Sticky, open)).await
    }

    async fn open_at(
        client: &Client,
        route: Route,
        request: WatchCreateRequest,
    ) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let create = RequestUnion::CreateRequest(request);
        // There is room for it.
        let _ = requests.try_send(WatchRequest { request_union: Some(create) });
        let request = route.metadata.request(ReceiverStream::new(receiver));
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let response = route.grpc().await?.streaming(request, path, ProstCodec::default()).await?;
        Ok(Self {
            client: client.clone(),
            route,
            requests,
            _room: None,
            is_created_resumable: response.metadata().contains_key(RESUMABLE_CREATED_KEY),
            responses: response.into_inner(),
        })
    }

    /// The next response. Safe to cancel.
    pub(crate) async fn message(&mut self) -> Result<WatchResponse, Status> {
        let ended = || Status::unavailable("the watch stream has ended");
        let mut response = self.responses.message().await?.ok_or_else(ended)?;
        self.client.namespace.strip_watch(&mut response);
        Ok(response)
    }

    /// The next response with events. The end of the watch is an error, and so is a silent member.
    pub(crate) async fn events(&mut self) -> Result<WatchResponse> {
        let route = self.route.clone();
        loop {
            let response = tokio::select! {
                biased;
                response = self.message() => response?,
                silence = route.wait_for_silence(QUIET_MAX) => {
                    self.client.balancer().leave(&route.link);
                    return Err(silence.into());
                }
            };
            if response.compact_revision != 0 {
                return Err(Error::Compacted);
            }
            if self.forget_rejected_token(&response) {
                return Err(Error::Unavailable(response.cancel_reason));
            }
            if response.canceled {
                return Err(Status::aborted(response.cancel_reason).into());
            }
            if !response.events.is_empty() {
                return Ok(response);
            }
        }
    }

    /// Returns whether the server has refused the watch for its token, and a new login may help.
    pub(crate) fn forget_rejected_token(&self, response: &WatchResponse) -> bool {
        if !response.canceled {
            return false;
        }
        let reason = Status::unknown(&response.cancel_reason);
        self.client.login.forget_if_rejected(&self.route.metadata, &reason)
    }

    pub(crate) fn request_progress(&self) {
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        // Fails when the connection was lost, or when earlier requests wait to be sent.
        let _ = self.requests.try_send(WatchRequest { request_union: Some(progress) });
    }
}
