//! Sends questions (lease renewals, promotions, hashes) as HTTP/1.1 requests, and translates their
//! errors.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use castd_proto::castdpb::{Answer, Question, answer, question};
use castd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use futures::future::try_join_all;
use http::header::AUTHORIZATION;
use http::{Method, Request, Response, StatusCode};
use prost::Message;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::client::Client;
use super::protocol::request;
use crate::MemberId;
use crate::auth::Secret;
use crate::framework::Error;
use crate::mixed::{EtcdRelease, Program};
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
    match ERRORS.iter().find(|(known, ..)| *known == error) {
        Some((_, status, text)) => (*status, format!("{text}\n")),
        None => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

/// Returns the body of a successful response. Otherwise, decodes the peer's error from the body.
fn body_of(response: Response<Bytes>) -> Result<Bytes, AskError> {
    if response.status() == StatusCode::OK {
        return Ok(response.into_body());
    }
    let text = String::from_utf8_lossy(response.body());
    let line = text.trim_end();
    if let Some((error, ..)) = ERRORS.iter().find(|(.., known)| *known == line) {
        return Err(AskError::Peer(*error));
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

/// The request for a peer's hash up to `revision`. Revision 0 means the peer's newest revision.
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

fn parse_hash(response: Response<Bytes>) -> Result<answer::HashKv, AskError> {
    let json: Value = serde_json::from_slice(&body_of(response)?).map_err(AskError::malformed)?;
    // etcd leaves out fields that are zero.
    Ok(answer::HashKv {
        hash: json["hash"].as_u64().unwrap_or_default() as u32,
        compact_revision: json["compact_revision"].as_i64().unwrap_or_default(),
        revision: json["header"]["revision"].as_i64().unwrap_or_default(),
    })
}

/// Sends a question to the peer, and replies to the asker with the result.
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

async fn ask_castd(client: &Client, question: &Question) -> Result<Answer, AskError> {
    let response = fetch(client, castd_request(question)).await?;
    if response.status() != StatusCode::OK {
        return Err(AskError::unknown_peer_error(&format!("HTTP {}", response.status())));
    }
    let answer = Answer::decode(response.into_body()).map_err(AskError::malformed)?;
    from_answer_to(question, answer)
}

/// Answers a question with requests to the matching route of a peer that runs etcd.
async fn ask_etcd(
    client: &Client,
    release: EtcdRelease,
    pending: &PendingQuestion,
) -> Result<Answer, AskError> {
    use answer::Answer as A;
    use question::Question as Q;
    let question = &pending.question.question;
    let asking = async {
        Ok(match question.as_ref().ok_or(AskError::Unsupported)? {
            Q::KeepAlive(leases) => {
                let ttl_s =
                    try_join_all(leases.ids.iter().map(|id| keep_alive(client, *id))).await?;
                A::KeepAlive(answer::KeepAlive { ttl_s })
            }
            Q::TimeToLive(lease) => {
                A::TimeToLive(time_to_live(client, lease.id, lease.keys).await?)
            }
            Q::Promote(learner) => {
                let learner_id = MemberId::new(learner.member_id);
                A::Promote(promote(client, learner_id, pending.token.as_ref()).await?)
            }
            Q::HashKv(hash) => A::HashKv(hash_kv(client, hash.revision).await?),
            // No request is needed, because the peer's release is known from its response headers.
            Q::Info(_) => A::Info(answer::Info {
                version: release.to_string(),
                cluster_version: release.version.to_string(),
                ..answer::Info::default()
            }),
        })
    };
    let limit = match question {
        Some(Q::HashKv(_)) => HASH_TIMEOUT,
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
    let renewed = post_lease(client, "/leases", LeaseKeepAliveRequest { id }).await?;
    Ok(renewed.map_or(0, |renewed: LeaseKeepAliveResponse| renewed.ttl))
}

async fn time_to_live(
    client: &Client,
    id: i64,
    keys: bool,
) -> Result<answer::TimeToLive, AskError> {
    let request = LeaseInternalRequest { time_to_live: Some(LeaseTimeToLiveRequest { id, keys }) };
    let Some(LeaseInternalResponse { time_to_live }) =
        post_lease(client, "/leases/internal", request).await?
    else {
        return Ok(answer::TimeToLive::default());
    };
    let LeaseTimeToLiveResponse { ttl, granted_ttl, mut keys, .. } =
        time_to_live.ok_or_else(|| AskError::malformed("it has no time to live"))?;
    keys.sort_unstable();
    Ok(answer::TimeToLive {
        found: true,
        granted_ttl_s: granted_ttl,
        ttl_s: ttl.min(granted_ttl),
        keys,
    })
}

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
    body_of(fetch(client, request).await?)?;
    Ok(answer::Promote {})
}

/// Asks for the peer's hash up to `revision`. If the peer has not reached that revision, waits
/// until the peer has applied all committed entries, and asks again. So [`Error::FutureRevision`]
/// does not mean that the peer merely lags.
async fn hash_kv(client: &Client, revision: i64) -> Result<answer::HashKv, AskError> {
    match parse_hash(fetch(client, hash_request(revision)).await?) {
        Err(AskError::Peer(Error::FutureRevision)) => {
            // This request only serves to wait until the peer has caught up; its result is not
            // used. `/downgrade/enabled` is the only peer route on which etcd does a linearizable
            // read.
            body_of(fetch(client, request(Method::GET, "/downgrade/enabled", ())).await?)?;
            parse_hash(fetch(client, hash_request(revision)).await?)
        }
        answer => answer,
    }
}
