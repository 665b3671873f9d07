//! Sends questions to a peer over HTTP/1.1, and translates the peer's errors. A question is a
//! request such as a lease renewal, a learner's promotion or a hash request.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use castd_proto::castdpb::{Answer, Question, answer, question};
use castd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use castd_storage::auth::Secret;
use castd_storage::mixed::{EtcdRelease, Program};
use castd_storage::{Error, MemberId};
use futures_util::future::try_join_all;
use http::header::AUTHORIZATION;
use http::{Method, Request, Response, StatusCode};
use prost::Message;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::client::Client;
use super::protocol::request;
use crate::peer_transport::ask::AskError;
use crate::peer_transport::link::context::PendingQuestion;
use crate::peer_transport::wire::{ASK_PATH, from_answer_to};

/// The timeout of a hash request. It is long, because etcd reads its whole database.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);

/// The HTTP status and body with which etcd's peer protocol reports each error. Members recognise
/// an error by this status and text, so both must match etcd's. For example, a follower that gets
/// `lease not found` from the leader tells its client that the lease has ended.
const ERRORS: [(Error, StatusCode, &str); 9] = [
    (Error::LeaseNotFound, StatusCode::NOT_FOUND, "lease not found"),
    (Error::NotLeader, StatusCode::BAD_REQUEST, "not a primary lessor"),
    (Error::Timeout, StatusCode::REQUEST_TIMEOUT, "etcdserver: request timed out"),
    (Error::Compacted, StatusCode::BAD_REQUEST, "mvcc: required revision has been compacted"),
    (
        Error::FutureRevision,
        StatusCode::BAD_REQUEST,
        "mvcc: required revision is a future revision",
    ),
    (Error::MemberNotFound, StatusCode::NOT_FOUND, "membership: ID not found"),
    (
        Error::MemberNotLearner,
        StatusCode::PRECONDITION_FAILED,
        "membership: can only promote a learner member",
    ),
    (
        Error::LearnerNotReady,
        StatusCode::PRECONDITION_FAILED,
        "etcdserver: can only promote a learner member which is in sync with leader",
    ),
    (Error::ClusterIdMismatch, StatusCode::PRECONDITION_FAILED, "cluster ID mismatch"),
];

/// The body of `POST /leases/internal`.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseInternalRequest {
    #[prost(message, optional, tag = "1")]
    pub time_to_live: Option<LeaseTimeToLiveRequest>,
}

/// The response to `POST /leases/internal`.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseInternalResponse {
    #[prost(message, optional, tag = "1")]
    pub time_to_live: Option<LeaseTimeToLiveResponse>,
}

/// The HTTP status and body that represent this error in etcd's peer protocol.
pub fn peer_error(error: Error) -> (StatusCode, String) {
    for (known_error, status, text) in ERRORS {
        if known_error == error {
            return (status, format!("{text}\n"));
        }
    }
    (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))
}

/// Returns the body of a successful response. Otherwise, decodes the peer's error from the body.
fn body_of(response: Response<Bytes>) -> Result<Bytes, AskError> {
    if response.status() == StatusCode::OK {
        return Ok(response.into_body());
    }
    let text = String::from_utf8_lossy(response.body());
    let line = text.trim_end();
    for (error, _status, known_text) in ERRORS {
        if known_text == line {
            return Err(AskError::Peer(error));
        }
    }
    if let Some(error) = Error::from_text(line) {
        return Err(AskError::Peer(error));
    }
    // The errors of etcd's `auth` package have this prefix.
    if text.contains("auth: ") {
        return Err(AskError::Peer(Error::PermissionDenied));
    }
    Err(AskError::unknown_peer_error(line))
}

/// Builds the request for the hash of a peer's key-value store up to `revision`. Revision 0 means
/// the peer's newest revision.
pub fn hash_request(revision: i64) -> Request<Body> {
    request(Method::GET, "/members/hashkv", json!({ "revision": revision }).to_string())
}

/// Reads the response to [`hash_request`].
///
/// # Errors
/// [`Error::Compacted`] if the peer has compacted the revision, and [`Error::FutureRevision`] if
/// the peer has not reached it. Other known errors of the peer are passed on too. Any other failure
/// becomes [`Error::Timeout`].
pub fn hash_answer(response: Response<Bytes>) -> Result<answer::HashKv, Error> {
    parse_hash(response).map_err(AskError::into_error)
}

/// Decodes the JSON response to a hash request.
fn parse_hash(response: Response<Bytes>) -> Result<answer::HashKv, AskError> {
    let json: Value = serde_json::from_slice(&body_of(response)?).map_err(AskError::malformed)?;
    // etcd leaves out fields that are zero.
    Ok(answer::HashKv {
        hash: json["hash"].as_u64().unwrap_or_default() as u32,
        compact_revision: json["compact_revision"].as_i64().unwrap_or_default(),
        revision: json["header"]["revision"].as_i64().unwrap_or_default(),
    })
}

/// Sends a question to the peer, and passes the result to the requester that waits in `pending`.
pub(super) async fn ask(client: &Client, pending: PendingQuestion) {
    let result = match client.program {
        Program::Castd => {
            let limit = client.context.settings.ask_timeout;
            let answered = timeout(limit, ask_castd(client, &pending.question)).await;
            answered.unwrap_or(Err(AskError::Timeout))
        }
        Program::Etcd(release) => ask_etcd(client, release, &pending).await,
    };
    pending.answer(result);
}

/// The HTTP/1.1 request that carries a question to a castd peer.
pub(in crate::peer_transport) fn castd_request(question: &Question) -> Request<Body> {
    request(Method::POST, ASK_PATH, question.encode_to_vec())
}

/// Posts a question to a castd peer, and returns the peer's answer or error.
async fn ask_castd(client: &Client, question: &Question) -> Result<Answer, AskError> {
    let response = fetch(client, castd_request(question)).await?;
    if response.status() != StatusCode::OK {
        return Err(AskError::unknown_peer_error(&format!("HTTP {}", response.status())));
    }
    let answer = Answer::decode(response.into_body()).map_err(AskError::malformed)?;
    from_answer_to(question, answer)
}

/// Translates a question into requests of etcd's peer protocol, sends them to a peer that runs
/// etcd, and builds the answer from the responses.
async fn ask_etcd(
    client: &Client,
    release: EtcdRelease,
    pending: &PendingQuestion,
) -> Result<Answer, AskError> {
    use answer::Answer as AnswerKind;
    use question::Question as QuestionKind;
    let question = &pending.question.question;
    let asking = async {
        Ok(match question.as_ref().ok_or(AskError::Unsupported)? {
            QuestionKind::KeepAlive(leases) => {
                let ttl_s =
                    try_join_all(leases.ids.iter().map(|id| keep_alive(client, *id))).await?;
                AnswerKind::KeepAlive(answer::KeepAlive { ttl_s })
            }
            QuestionKind::TimeToLive(lease) => {
                let lease_info = time_to_live(client, lease.id, lease.keys).await?;
                AnswerKind::TimeToLive(lease_info)
            }
            QuestionKind::Promote(learner) => {
                let learner_id = MemberId::new(learner.member_id);
                let promoted = promote(client, learner_id, pending.token.as_ref()).await?;
                AnswerKind::Promote(promoted)
            }
            QuestionKind::HashKv(hash) => AnswerKind::HashKv(hash_kv(client, hash.revision).await?),
            // No request is needed, because the peer's release is known from its response headers.
            QuestionKind::Info(_) => AnswerKind::Info(answer::Info {
                version: release.to_string(),
                cluster_version: release.version.to_string(),
                ..answer::Info::default()
            }),
        })
    };
    let limit = match question {
        Some(QuestionKind::HashKv(_)) => HASH_TIMEOUT,
        _ => client.context.settings.ask_timeout,
    };
    let result = timeout(limit, asking).await.unwrap_or(Err(AskError::Timeout));
    result.map(|answer| Answer { answer: Some(answer) })
}

async fn fetch(client: &Client, request: Request<Body>) -> Result<Response<Bytes>, AskError> {
    client.fetch(request).await.map_err(|error| AskError::Connection(error.into()))
}

/// Posts a request about a lease, and decodes the response. Returns `None` if the lease does not
/// exist.
async fn post_lease<R: Message + Default>(
    client: &Client,
    path: &str,
    body: impl Message,
) -> Result<Option<R>, AskError> {
    let response = fetch(client, request(Method::POST, path, body.encode_to_vec())).await?;
    match body_of(response) {
        Ok(body) => R::decode(body).map(Some).map_err(AskError::malformed),
        Err(AskError::Peer(Error::LeaseNotFound)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Renews a lease. Returns its new TTL in seconds, or 0 if the lease does not exist.
async fn keep_alive(client: &Client, id: i64) -> Result<i64, AskError> {
    let response: Option<LeaseKeepAliveResponse> =
        post_lease(client, "/leases", LeaseKeepAliveRequest { id }).await?;
    Ok(response.map_or(0, |response| response.ttl))
}

/// Asks etcd for the TTL of a lease. If `with_keys` is true, also asks for the keys that are
/// attached to the lease.
async fn time_to_live(
    client: &Client,
    id: i64,
    with_keys: bool,
) -> Result<answer::TimeToLive, AskError> {
    let time_to_live = Some(LeaseTimeToLiveRequest { id, keys: with_keys });
    let request = LeaseInternalRequest { time_to_live };
    let response: Option<LeaseInternalResponse> =
        post_lease(client, "/leases/internal", request).await?;
    let Some(response) = response else {
        // The lease does not exist. The default answer has `found: false`.
        return Ok(answer::TimeToLive::default());
    };
    let LeaseTimeToLiveResponse { ttl, granted_ttl, mut keys, .. } =
        response.time_to_live.ok_or_else(|| AskError::malformed("it has no time to live"))?;
    keys.sort_unstable();
    Ok(answer::TimeToLive {
        found: true,
        granted_ttl_s: granted_ttl,
        ttl_s: ttl.min(granted_ttl),
        keys,
    })
}

/// Asks etcd to promote the learner `id`. `token` is the auth token of the client that requested
/// the promotion.
async fn promote(
    client: &Client,
    id: MemberId,
    token: Option<&Secret>,
) -> Result<answer::Promote, AskError> {
    // etcd expects the member id in decimal here, although its headers have ids in hexadecimal.
    let mut request = request(Method::POST, &format!("/members/promote/{}", id.get()), ());
    if let Some(token) = token
        && let Ok(value) = token.reveal().parse()
    {
        request.headers_mut().insert(AUTHORIZATION, value);
    }
    let response = fetch(client, request).await?;
    // Only success or failure matters, so the body is ignored.
    body_of(response)?;
    Ok(answer::Promote {})
}

/// Asks for the peer's hash up to `revision`. If the peer has not reached that revision, waits
/// until the peer has applied all committed entries, and asks again. So a peer that merely lags
/// behind never causes [`Error::FutureRevision`].
async fn hash_kv(client: &Client, revision: i64) -> Result<answer::HashKv, AskError> {
    let response = fetch(client, hash_request(revision)).await?;
    let result = parse_hash(response);
    if !matches!(result, Err(AskError::Peer(Error::FutureRevision))) {
        return result;
    }
    // Make the peer catch up with a linearizable read, and ignore the body of the response.
    // `/downgrade/enabled` is the only peer route on which etcd does such a read.
    let response = fetch(client, request(Method::GET, "/downgrade/enabled", ())).await?;
    body_of(response)?;
    let response = fetch(client, hash_request(revision)).await?;
    parse_hash(response)
}
