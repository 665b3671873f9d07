//! The HTTP/1.1 routes that only castd members use. One route accepts callbacks. The other routes
//! replace the gRPC calls when HTTP/2 does not get through.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request, State};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use bytes::Bytes;
use castd_proto::castdpb::Parcel;
use http::{HeaderMap, StatusCode};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::service::PeerService;
use crate::MemberId;
use crate::peer_transport::messages::CallerEvent;
use crate::peer_transport::settings::FRAME_BYTES_MAX;
use crate::peer_transport::snapshot::parts::PART_BYTES_MAX;
use crate::peer_transport::snapshot::receiver::{Format, IncomingSnapshot};
use crate::peer_transport::wire::{
    ASK_PATH, CALLBACK_HEADERS, CALLBACK_PATH, PARCEL_PATH, Refusal, SNAPSHOT_PATH,
};

/// Status and text of an error response.
pub(super) type Failure = (StatusCode, String);

impl PeerService {
    pub(super) fn castd_routes(&self) -> Router {
        Router::new()
            .route(CALLBACK_PATH, get(accept_callback))
            .route(PARCEL_PATH, post(parcel))
            .route(ASK_PATH, post(ask))
            .route(&format!("{SNAPSHOT_PATH}/{{part}}"), post(snapshot_part))
            .with_state(self.clone())
    }

    /// Checks castd's call metadata in the headers of a request. Returns the caller's id.
    pub(super) fn check_castd(&self, headers: &HeaderMap) -> Result<MemberId, Failure> {
        self.inner.check_call(&MetadataMap::from_headers(headers.clone())).map_err(failure)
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
        Ok((from, self.read_body(body).await?))
    }

    pub(super) async fn read_body<M: Message + Default>(&self, body: Body) -> Result<M, Failure> {
        M::decode(self.read_bytes(body, FRAME_BYTES_MAX).await?).map_err(bad_request)
    }

    async fn read_bytes(&self, body: Body, bytes_max: usize) -> Result<Bytes, Failure> {
        let reading = timeout(self.inner.settings.snapshot_stall, to_bytes(body, bytes_max));
        reading.await.map_err(bad_request)?.map_err(bad_request)
    }
}

pub(super) fn bad_request(error: impl std::fmt::Display) -> Failure {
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

/// Passes a parcel's messages to raft. A parcel may have padding, which tests whether large packets
/// get through. The response echoes the padding, so that the test covers both directions.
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

async fn ask(
    State(service): State<PeerService>,
    headers: HeaderMap,
    body: Body,
) -> Result<Vec<u8>, Failure> {
    let (from, question) = service.read_call(headers, body).await?;
    Ok(service.answer(from, question).await.encode_to_vec())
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
    let receiver = service.clone();
    let receive = |body| async move {
        let incoming = IncomingSnapshot::from_body(body, Format::Castd, &receiver.inner.settings);
        receiver.receive_snapshot(from, incoming.await?).await
    };
    service.inner.snapshot_parts.take(from, number, part, receive).await.map_err(failure)?;
    Ok(StatusCode::NO_CONTENT)
}
