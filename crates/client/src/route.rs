//! One attempt of a request at one member, and the probes that tell whether the member serves.

use std::sync::Arc;
use std::time::Duration;

use castd_proto::etcdserverpb::{MemberListRequest, RangeRequest};
use http::uri::PathAndQuery;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::codec::SmallCodec;
use crate::cursor::{CANCEL_PATIENCE, PATIENCE};
use crate::dialer::Dialer;
use crate::link::Link;
use crate::rpc::CallKind;
use crate::status::{
    NO_API, has_no_leader, is_broken_stream, is_connection_lost, is_for_another_member,
    is_quarantined,
};
use crate::{Rpc, connect_error};

/// A member counts as silent if it sends nothing for this long after a probe.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The gRPC metadata of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metadata {
    /// Marked as sensitive, which hides it from `Debug`.
    pub(crate) token: Option<AsciiMetadataValue>,
    pub(crate) needs_leader: bool,
}

impl Metadata {
    pub(crate) const WITH_LEADER: Self = Self { token: None, needs_leader: true };

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.needs_leader {
            request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        }
        if let Some(mut token) = self.token.clone() {
            // HTTP/2 would send a sensitive value in full with each request.
            token.set_sensitive(false);
            request.metadata_mut().insert("token", token);
        }
        request
    }
}

/// The member and the metadata for one attempt of a request.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) dialer: Arc<Dialer>,
    pub(crate) link: Arc<Link>,
    pub(crate) metadata: Metadata,
}

impl Route {
    pub(crate) fn with(&self, metadata: Metadata) -> Self {
        Self { metadata, ..self.clone() }
    }

    pub(crate) async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let grpc = Grpc::new(self.link.channel.clone());
        let mut grpc = grpc.max_decoding_message_size(self.link.max_response_bytes);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }

    pub(crate) async fn unary<R: Rpc>(self, message: R) -> Result<R::Response, Status> {
        let size_bytes = message.encoded_len();
        let codec = SmallCodec::<R, R::Response>::default();
        let path = PathAndQuery::from_static(R::PATH);
        let request = self.metadata.request(message);
        let response = self.grpc().await?.unary(request, path, codec).await;
        let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
        tracing::debug!(method = R::PATH, size_bytes, ?code, "request finished");
        response.map(Response::into_inner).map_err(|status| self.explain(status))
    }

    /// Gives a text to the error of a server that knows no method.
    pub(crate) fn explain(&self, status: Status) -> Status {
        if status.code() == Code::Unimplemented && status.message().is_empty() {
            return Status::unimplemented(format!("{} {NO_API}", self.link.endpoint.address));
        }
        status
    }

    /// Adapts the back-off to the outcome of a request.
    pub(crate) fn record<T>(&self, result: &Result<T, Status>) {
        let backoff = &self.dialer.endpoint.backoff;
        match result {
            // `Endpoint::fail` has already added this failure to the back-off.
            Err(status) if connect_error(status).is_some() => {}
            Err(status) if is_broken_stream(status) => backoff.record_failure(None),
            Err(status) => {
                backoff.reset();
                self.replace_if_unfit(status);
            }
            Ok(_) => backoff.reset(),
        }
    }

    pub(crate) fn replace_if_unfit(&self, status: &Status) {
        if has_no_leader(status) || is_quarantined(status) {
            self.dialer.start_replacement(&self.link);
        }
    }

    /// Sends a request that a member or a proxy answers alone.
    pub(crate) async fn probe(self) -> Result<(), Status> {
        self.probe_with(MemberListRequest { linearizable: false }).await
    }

    /// As [`Self::probe`], but also fails at a member that serves no keys.
    pub(crate) async fn probe_keys(self) -> Result<(), Status> {
        let key = "health".into();
        self.probe_with(RangeRequest {
            key,
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        })
        .await
    }

    async fn probe_with(mut self, request: impl Rpc) -> Result<(), Status> {
        // Probes have no token, because members log a warning for an expired token. An authentication
        // error still shows that the member is alive.
        self.metadata.token = None;
        match self.unary(request).await {
            Err(status) if is_connection_lost(&status) || is_for_another_member(&status) => {
                Err(status)
            }
            _ => Ok(()),
        }
    }

    /// Probes the member in the background, unless it was probed a moment ago.
    pub(crate) fn start_probe(&self) {
        self.spawn_probe(Self::probe);
    }

    fn spawn_probe<F: Future<Output = Result<(), Status>> + Send + 'static>(
        &self,
        probe: fn(Self) -> F,
    ) {
        if !self.link.take_probe_turn() {
            return;
        }
        let route = self.with(Metadata::WITH_LEADER);
        tokio::spawn(async move {
            let sent = Instant::now();
            let outcome = timeout(PROBE_TIMEOUT, probe(route.clone())).await;
            route.link.set_in_rotation(matches!(outcome, Ok(Ok(()))));
            match outcome {
                Ok(result) => route.record(&result),
                Err(_) if route.link.received_at() > Some(sent) => {}
                Err(_) => route.dialer.start_replacement(&route.link),
            }
        });
    }

    /// Probes the member while a request is slow. Resolves when the request should be repeated, because
    /// a working connection has replaced this one.
    pub(crate) async fn supervise(&self, kind: CallKind) {
        let started = Instant::now();
        loop {
            sleep(CANCEL_PATIENCE).await;
            if self.link.is_replaced() {
                if kind != CallKind::Write {
                    return;
                }
            } else if started.elapsed() < PATIENCE {
                self.start_probe();
            } else {
                // A member with a hung disk refuses only requests for keys, and lets logins wait.
                self.spawn_probe(Self::probe_keys);
            }
        }
    }

    /// Resolves when the member has sent nothing for `quiet`, and then nothing after a probe. HTTP/2 pings
    /// take longer than most leases live, and a proxy may answer them.
    pub(crate) async fn wait_for_silence(&self, quiet: Duration) -> Status {
        let mut heard_at = Instant::now();
        loop {
            sleep_until(heard_at + quiet).await;
            if self.link.received_at() <= Some(heard_at) {
                self.start_probe();
                sleep(PROBE_TIMEOUT).await;
            }
            match self.link.received_at() {
                Some(received_at) if received_at > heard_at => heard_at = received_at,
                _ => break,
            }
        }
        self.dialer.start_replacement(&self.link);
        Status::unavailable(format!("{} does not answer", self.link.endpoint.address))
    }
}
