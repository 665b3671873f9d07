//! The HTTP/1.1 routes that only castd members use. One route accepts callbacks, which are
//! connections that a peer opens at this member's request. The other routes replace the gRPC calls
//! when HTTP/2 does not get through.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request, State};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use bytes::Bytes;
use castd_proto::castdpb::Parcel;
use castd_storage::MemberId;
use http::{HeaderMap, StatusCode};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::service::PeerService;
use super::snapshot_parts::PART_BYTES_MAX;
use crate::peer_transport::messages::CallerEvent;
use crate::peer_transport::settings::FRAME_BYTES_MAX;
use crate::peer_transport::snapshot::receiver::{Format, IncomingSnapshot};
use crate::peer_transport::wire::{
    ASK_PATH, CALLBACK_HEADERS, CALLBACK_PATH, PARCEL_PATH, Refusal, SNAPSHOT_PATH,
};

/// Status and text of an error response.
pub(crate) type Failure = (StatusCode, String);

impl PeerService {
    pub(crate) fn castd_routes(&self) -> Router {
        Router::new()
            .route(CALLBACK_PATH, get(accept_callback))
            .route(PARCEL_PATH, post(parcel))
            .route(ASK_PATH, post(ask))
            .route(&format!("{SNAPSHOT_PATH}/{{part}}"), post(snapshot_part))
            .with_state(self.clone())
    }

    /// Checks whether a request from a castd peer is allowed. Its headers must hold the same
    /// metadata as a gRPC call. Returns the caller's id.
    pub(crate) fn check_castd(&self, headers: &HeaderMap) -> Result<MemberId, Failure> {
        let metadata = MetadataMap::from_headers(headers.clone());
        self.inner.check_call(&metadata).map_err(failure)
    }

    /// Checks the caller, notifies PeerTransport of the call, and decodes the request body. Returns
    /// the caller's id and the decoded body.
    async fn read_call<M: Message + Default>(
        &self,
        headers: HeaderMap,
        body: Body,
    ) -> Result<(MemberId, M), Failure> {
        let from = self.check_castd(&headers)?;
        self.inner.notify_call(from, &MetadataMap::from_headers(headers));
        let message = self.read_body(body).await?;
        Ok((from, message))
    }

    pub(crate) async fn read_body<M: Message + Default>(&self, body: Body) -> Result<M, Failure> {
        M::decode(self.read_bytes(body, FRAME_BYTES_MAX).await?).map_err(bad_request)
    }

    /// Reads a whole request body. Fails if the body is larger than `bytes_max`, or takes longer
    /// than the `snapshot_stall` timeout.
    async fn read_bytes(&self, body: Body, bytes_max: usize) -> Result<Bytes, Failure> {
        let limit = self.inner.settings.snapshot_stall;
        match timeout(limit, to_bytes(body, bytes_max)).await {
            Ok(result) => result.map_err(bad_request),
            Err(elapsed) => Err(bad_request(elapsed)),
        }
    }
}

pub(crate) fn bad_request(error: impl std::fmt::Display) -> Failure {
    (StatusCode::BAD_REQUEST, format!("{error}\n"))
}

/// Converts a gRPC status into an HTTP error response.
#[expect(clippy::needless_pass_by_value, reason = "it is an argument of map_err")]
fn failure(status: Status) -> Failure {
    match Refusal::of(&status) {
        Some(refusal) => (StatusCode::PRECONDITION_FAILED, refusal.to_string()),
        None => bad_request(status.message()),
    }
}

/// Accepts a callback: a connection that the peer has opened at this member's request. Upgrades the
/// connection, and passes it to PeerTransport.
async fn accept_callback(
    State(service): State<PeerService>,
    request: Request,
) -> Result<impl IntoResponse, Failure> {
    let from = service.check_castd(request.headers())?;
    tokio::spawn(async move {
        let Ok(upgraded) = hyper::upgrade::on(request).await else { return };
        let called_back = CallerEvent::CalledBack(Box::new(TokioIo::new(upgraded)));
        // Fails only if PeerTransport has stopped.
        let _ = service.inner.edges.transport.send(called_back.about(from)).await;
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, CALLBACK_HEADERS))
}

/// Passes a batch of raft messages (a parcel) to raft. A parcel may contain padding, which tests
/// whether large packets get through. The response echoes the padding, so that the test covers both
/// directions.
async fn parcel(
    State(service): State<PeerService>,
    headers: HeaderMap,
    body: Body,
) -> Result<Bytes, Failure> {
    let (from, Parcel { messages, padding, .. }) = service.read_call(headers, body).await?;
    let metrics = service.inner.metrics.caller(from);
    service.inner.pass_to_raft(from, messages, &metrics).await.map_err(failure)?;
    Ok(padding)
}

/// Answers a castd peer's question, such as a lease renewal.
async fn ask(
    State(service): State<PeerService>,
    headers: HeaderMap,
    body: Body,
) -> Result<Vec<u8>, Failure> {
    let (from, question) = service.read_call(headers, body).await?;
    let answer = service.answer(from, question).await;
    Ok(answer.encode_to_vec())
}

/// Accepts one numbered part of a snapshot from a castd member.
async fn snapshot_part(
    State(service): State<PeerService>,
    Path(number): Path<u64>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, Failure> {
    let from = service.check_castd(&headers)?;
    let part = service.read_bytes(body, PART_BYTES_MAX).await?;
    let task_service = service.clone();
    // The first part spawns this closure as a task. Its argument streams the bytes of all parts.
    let receive = |all_parts| async move {
        let settings = &task_service.inner.settings;
        let incoming = IncomingSnapshot::from_body(all_parts, Format::Castd, settings).await?;
        task_service.receive_snapshot(from, incoming).await
    };
    service.inner.snapshot_parts.take(from, number, part, receive).await.map_err(failure)?;
    Ok(StatusCode::NO_CONTENT)
}
