//! The routes of etcd's protocol.

use std::convert::Infallible;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use castd_proto::castdpb::{Question, answer, question};
use castd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    ResponseHeader,
};
use castd_storage::etcd::StreamKind;
use castd_storage::mixed::{EtcdRelease, Program};
use castd_storage::v2::format_time;
use castd_storage::{Error, MemberId};
use futures_util::StreamExt;
use http::{HeaderMap, StatusCode};
use prost::Message as _;
use raft::eraftpb::Message;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::intake::Intake;
use super::protocol::{
    self, CASTD_VERSION_HEADER, CLUSTER_ID, FROM, PEER_URLS, PROBING_PATH, REMOVED_TEXT, TO,
    VERSION, WRONG_MEMBER_TEXT,
};
use super::questions::{LeaseInternalRequest, LeaseInternalResponse, peer_error};
use crate::peer_transport::grpc::http1_routes::{Failure, bad_request};
use crate::peer_transport::grpc::service::{Inner, PeerService};
use crate::peer_transport::messages::{EtcdStream, LinkMessage, Notice};
use crate::peer_transport::snapshot::receiver::{Format, IncomingSnapshot};
use crate::peer_transport::wire::{Refusal, claimed_key_budget, split_urls};

/// This response header tells an nginx proxy to forward a stream's data immediately, without
/// buffering.
const UNBUFFERED: (&str, &str) = ("x-accel-buffering", "no");

/// The prefix of the `User-Agent` header that etcd sends. No other sign identifies a hash request
/// as etcd's in all etcd releases.
const ETCD_USER_AGENT: &str = "Go-http-client/";

impl PeerService {
    /// The routes of etcd's peer protocol that need no authenticated user.
    pub fn etcd_routes(&self) -> Router {
        let mut routes = Router::new()
            .route("/raft", post(message))
            .route("/raft/snapshot", post(snapshot))
            .route(PROBING_PATH, get(probing))
            .route("/leases", post(keep_alive))
            .route("/leases/internal", post(time_to_live))
            .route("/members/hashkv", get(hash_kv));
        for kind in [StreamKind::Message, StreamKind::MsgApp] {
            let handler = move |State(service), headers| stream(service, headers, kind);
            routes = routes.route(&format!("/raft/stream/{}/{{from}}", kind.name()), get(handler));
        }
        routes.with_state(self.clone())
    }

    /// Checks a caller that runs etcd, and returns its id and release. A caller that was removed
    /// from the cluster gets the HTTP status `removed_status`. That status depends on the route,
    /// and must be the status on which etcd shuts itself down.
    fn check_etcd(
        &self,
        headers: &HeaderMap,
        removed_status: StatusCode,
    ) -> Result<(MemberId, EtcdRelease), Failure> {
        let Inner { settings, edges, .. } = &*self.inner;
        let from = protocol::member_id(headers, FROM);
        let cluster_id = protocol::cluster_id(headers);
        let checked = protocol::check_peer(from, headers, settings, edges.view.get().cluster());
        let refusal = match checked {
            Ok(release) => return Ok((from, release)),
            Err(refusal) => refusal,
        };
        self.inner.notify(Notice::CallRefused { from, cluster_id, refusal });
        match refusal {
            Refusal::Removed => Err((removed_status, format!("{REMOVED_TEXT}\n"))),
            _ => Err((StatusCode::PRECONDITION_FAILED, format!("{refusal}\n"))),
        }
    }

    /// Converts `result` into a response, and adds the cluster id and this member's version as
    /// headers. etcd reads these headers in every response of a raft route.
    fn respond(&self, result: Result<impl IntoResponse, Failure>) -> Response {
        let settings = &self.inner.settings;
        let cluster_id = settings.identity.cluster_id.to_string();
        let headers = [(CLUSTER_ID, cluster_id), (VERSION, settings.version.clone())];
        (headers, result).into_response()
    }

    /// Answers a question (a request such as a lease renewal) that has arrived on one of etcd's
    /// routes.
    async fn answer_etcd(
        &self,
        question: question::Question,
    ) -> Result<Option<answer::Answer>, Failure> {
        let question = Question { question: Some(question) };
        // The sender is `MemberId::NONE`, because etcd's requests on these routes do not name their
        // sender.
        let result = self.inner.edges.questions.answer(MemberId::NONE, question).await;
        let response = result.map_err(peer_error)?;
        Ok(response.answer)
    }
}

/// Serves a peer's request for a stream. PeerTransport writes raft messages for the peer into the
/// endless response body.
async fn stream(service: PeerService, headers: HeaderMap, kind: StreamKind) -> Response {
    let is_castd = headers.contains_key(CASTD_VERSION_HEADER);
    let opening = async {
        let (from, program) = if is_castd {
            (service.check_castd(&headers)?, Program::Castd)
        } else {
            let (from, release) = service.check_etcd(&headers, StatusCode::GONE)?;
            (from, Program::Etcd(release))
        };
        if protocol::member_id(&headers, TO) != service.inner.settings.identity.member_id {
            return Err((StatusCode::PRECONDITION_FAILED, format!("{WRONG_MEMBER_TEXT}\n")));
        }
        let urls = split_urls(protocol::text(&headers, PEER_URLS));
        let (body, pieces) = mpsc::channel(1);
        let key_budget = claimed_key_budget(&headers);
        let stream = EtcdStream { from, urls, program, key_budget, kind, body };
        let opened = LinkMessage::EtcdStream(stream);
        service.inner.edges.transport.send(opened).await.map_err(|_| peer_error(Error::Stopped))?;
        let pieces = ReceiverStream::new(pieces).map(Ok::<_, Infallible>);
        Ok(([UNBUFFERED], Body::from_stream(pieces)))
    };
    let castd_header = is_castd.then_some([(CASTD_VERSION_HEADER, env!("CARGO_PKG_VERSION"))]);
    let response = service.respond(opening.await);
    (castd_header, response).into_response()
}

/// Receives one raft message that an etcd peer has posted, and passes it to raft.
async fn message(State(service): State<PeerService>, headers: HeaderMap, body: Body) -> Response {
    let Inner { settings, edges, metrics, .. } = &*service.inner;
    let receiving = async {
        let (peer, release) = service.check_etcd(&headers, StatusCode::FORBIDDEN)?;
        let urls = split_urls(protocol::text(&headers, PEER_URLS));
        service.inner.notify(Notice::IncomingCall { from: peer, urls, key_budget: None });
        let message: Message = service.read_body(body).await?;
        let program = Program::Etcd(release);
        let metrics = metrics.caller(peer);
        let intake =
            Intake { peer, program, settings, raft: &edges.raft, status: &edges.status, metrics };
        intake.pass_to_raft(vec![message]).await;
        Ok(StatusCode::NO_CONTENT)
    };
    service.respond(receiving.await)
}

/// Receives a snapshot from etcd, and responds only after the snapshot is installed. This member
/// next needs the log entries that follow the snapshot, and etcd may discard those entries as soon
/// as it gets the response.
async fn snapshot(State(service): State<PeerService>, headers: HeaderMap, body: Body) -> Response {
    let installing = async {
        let (from, _) = service.check_etcd(&headers, StatusCode::FORBIDDEN)?;
        let settings = &service.inner.settings;
        let incoming = IncomingSnapshot::from_body(body, Format::Etcd, settings).await;
        let incoming = incoming.map_err(|status| bad_request(status.message()))?;
        let installed = service.receive_snapshot(from, incoming).await;
        installed.map_err(|status| bad_request(status.message()))?;
        Ok(StatusCode::NO_CONTENT)
    };
    service.respond(installing.await)
}

/// Answers etcd's health probe. The response includes this member's current time.
async fn probing() -> String {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now_ns = i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX);
    json!({ "OK": true, "Now": format_time(now_ns) }).to_string()
}

/// Renews one lease for an etcd peer.
async fn keep_alive(State(service): State<PeerService>, body: Bytes) -> Result<Vec<u8>, Failure> {
    let id = LeaseKeepAliveRequest::decode(body).map_err(bad_request)?.id;
    let keep_alive = question::KeepAlive { ids: vec![id], accepts_partial: false };
    let question = question::Question::KeepAlive(keep_alive);
    let Some(answer::Answer::KeepAlive(renewed)) = service.answer_etcd(question).await? else {
        return Err(peer_error(Error::NotCapable));
    };
    // The answer has one TTL per requested lease. A TTL of 0 means that the lease does not exist.
    match renewed.ttl_s[..] {
        [ttl] if ttl > 0 => Ok(LeaseKeepAliveResponse { header: None, id, ttl }.encode_to_vec()),
        _ => Err(peer_error(Error::LeaseNotFound)),
    }
}

/// Tells an etcd peer the TTL of a lease, and the lease's keys if the peer asks for them.
async fn time_to_live(State(service): State<PeerService>, body: Bytes) -> Result<Vec<u8>, Failure> {
    let request = LeaseInternalRequest::decode(body).map_err(bad_request)?;
    let LeaseTimeToLiveRequest { id, keys } = request.time_to_live.unwrap_or_default();
    let question = question::Question::TimeToLive(question::TimeToLive { id, keys });
    let Some(answer::Answer::TimeToLive(lease)) = service.answer_etcd(question).await? else {
        return Err(peer_error(Error::NotCapable));
    };
    if !lease.found {
        return Err(peer_error(Error::LeaseNotFound));
    }
    // The etcd member that asked writes its own values into the header, so the header must be
    // present, even if empty.
    let header = Some(ResponseHeader::default());
    let time_to_live = Some(LeaseTimeToLiveResponse {
        header,
        id,
        ttl: lease.ttl_s,
        granted_ttl: lease.granted_ttl_s,
        keys: lease.keys,
    });
    Ok(LeaseInternalResponse { time_to_live }.encode_to_vec())
}

/// Answers a peer's request for the hash of this member's key-value store, in etcd's JSON format.
async fn hash_kv(
    State(service): State<PeerService>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<String, Failure> {
    let cluster_id = protocol::cluster_id(&headers);
    // The id is 0 if the request has no valid cluster id header.
    if cluster_id.get() != 0 && cluster_id != service.inner.settings.identity.cluster_id {
        return Err(peer_error(Error::ClusterIdMismatch));
    }
    let request: Value = serde_json::from_slice(&body).map_err(bad_request)?;
    let revision = request["revision"].as_i64().unwrap_or_default();
    // `counts_votes` is true unless the caller is etcd. castd compares the hashes of all members
    // and follows the majority, whereas etcd exits at startup if a single peer's hash differs.
    let counts_votes = !protocol::text(&headers, "user-agent").starts_with(ETCD_USER_AGENT);
    let question = question::Question::HashKv(question::HashKv { revision, counts_votes });
    let Some(answer::Answer::HashKv(found)) = service.answer_etcd(question).await? else {
        return Err(peer_error(Error::NotCapable));
    };
    let response = json!({
        "header": { "revision": found.revision },
        "hash": found.hash,
        "compact_revision": found.compact_revision,
        "hash_revision": if revision == 0 { found.revision } else { revision },
    });
    Ok(response.to_string())
}
