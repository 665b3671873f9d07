//! One watch on one member.

use std::time::Duration;

use castd_proto::RESUMABLE_CREATED_KEY;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use futures_util::{StreamExt, stream};
use tokio::time::Instant;
use tonic::Status;

use crate::messages::Messages;
use crate::progress::{Progress, Server, is_progress};
use crate::retry::{after, by_deadline};
use crate::route::Route;
use crate::rpc::CallKind;
use crate::{Client, Error, Result, is_connection_lost};

pub(crate) const PATH: &str = "/etcdserverpb.Watch/Watch";

/// Servers and proxies often allow only 100 or 128 streams on a connection, and calls need some of them.
const WATCHES_MAX: usize = 64;

/// A member is probed when it has sent nothing for this long, on any stream of the connection.
const QUIET_MAX: Duration = Duration::from_secs(3);

/// An error within this time after the opening is the server's answer to the watch, and may be final. A later
/// error only interrupts the watch.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// A stream with one watch. It ends with its connection.
#[derive(Debug)]
pub(crate) struct WatchStream {
    client: Client,
    pub(crate) route: Route,
    pub(crate) progress: Progress,
    responses: Messages,
    opened_at: Instant,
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
        let open = |route: Route| Self::open_at(client, route, request.clone());
        client.on_healthy_member(kind, open).await
    }

    /// Opens a watch that requires a leader, within the client's timeout. Many watches get further connections.
    pub(crate) async fn open_with_leader(
        client: &Client,
        mut request: WatchCreateRequest,
    ) -> Result<Self> {
        client.namespace.add_to_watch(&mut request);
        let client = &client.require_leader();
        let open = |route: Route| async {
            let (route, permit) = route.with_room(WATCHES_MAX).await?;
            let mut stream = Self::open_at(client, route, request.clone()).await?;
            stream.responses.permit = Some(permit);
            Ok(stream)
        };
        let deadline = after(Instant::now(), client.timeout);
        by_deadline(deadline, client.on_healthy_member(CallKind::Sticky, open)).await
    }

    async fn open_at(
        client: &Client,
        route: Route,
        request: WatchCreateRequest,
    ) -> Result<Self, Status> {
        let (mut progress, due) = Progress::new();
        let create =
            RequestUnion::CreateRequest(WatchCreateRequest { progress_notify: true, ..request });
        let progress_requests =
            due.map(|()| RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let requests = stream::iter([create]).chain(progress_requests);
        let requests = requests.map(|request| WatchRequest { request_union: Some(request) });
        let (headers, responses) = Messages::open(&route, PATH, requests.boxed()).await?;
        let is_castd = headers.contains_key(RESUMABLE_CREATED_KEY);
        progress.set_server(Server::of(&route, is_castd).await);
        Ok(Self {
            client: client.clone(),
            route,
            progress,
            opened_at: Instant::now(),
            is_created_resumable: is_castd,
            responses,
        })
    }

    /// The next response. Safe to cancel.
    pub(crate) async fn message(&mut self) -> Result<WatchResponse, Status> {
        let ended = || Status::unavailable("the watch stream has ended");
        let received = self.responses.next().await.map_err(|status| self.handle_error(status))?;
        let mut response: WatchResponse = received.ok_or_else(ended)?;
        self.client.namespace.strip_watch(&mut response);
        Ok(response)
    }

    /// After [`ANSWER_TIME`], turns the error into `Unavailable`, so that the watch is opened again.
    fn handle_error(&self, status: Status) -> Status {
        self.route.replace_if_unfit(&status);
        if self.opened_at.elapsed() < ANSWER_TIME || is_connection_lost(&status) {
            return status;
        }
        Status::unavailable(status.message())
    }

    /// The next response with events or progress. The end of the watch is an error, and so is a silent member.
    pub(crate) async fn update(&mut self) -> Result<WatchResponse> {
        let route = self.route.clone();
        loop {
            let response = tokio::select! {
                biased;
                response = self.message() => response.map_err(|status| stream_error(&status))?,
                silence = route.wait_for_silence(QUIET_MAX) => {
                    self.client.balancer().leave(&route.dialer);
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
                return Err(stream_error(
                    &self.handle_error(Status::aborted(response.cancel_reason)),
                ));
            }
            if !response.events.is_empty() || is_progress(&response) {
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
}

/// A proxy that cannot resume a watch quotes the member's reason. That reason need not be final.
fn stream_error(status: &Status) -> Error {
    match Error::from(status.clone()) {
        // Old etcd releases give this reason for an expired token too. The next read tells them apart.
        error @ Error::PermissionDenied => Error::Unavailable(error.to_string()),
        error if error.is_temporary() || !is_connection_lost(status) => error,
        _ => Error::Unavailable(status.message().to_owned()),
    }
}
