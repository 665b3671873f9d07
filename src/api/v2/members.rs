//! `/v2/members` and `/v2/machines`: list, add, update and remove the members of the cluster.

use axum::response::{IntoResponse, Response};
use castd_storage::cluster::MemberInfo;
use castd_storage::{Error, MemberId};
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};

use super::{Call, auth, error_response, json_line};
use crate::api::plain::go_error;
use crate::config::Url;
use crate::services::cluster::new_member_id;

#[derive(Serialize)]
struct Member<'a> {
    id: String,
    name: &'a str,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "clientURLs")]
    client_urls: &'a [String],
}

impl<'a> From<&'a MemberInfo> for Member<'a> {
    fn from(member: &'a MemberInfo) -> Self {
        Self {
            id: member.id.to_string(),
            name: &member.name,
            peer_urls: &member.peer_urls,
            client_urls: &member.client_urls,
        }
    }
}

#[derive(Serialize)]
struct Members<'a> {
    members: Vec<Member<'a>>,
}

/// The body of a request that adds or updates a member.
#[derive(Deserialize)]
struct Change {
    #[serde(default, rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
}

/// Serves `/v2/members`. Anyone may list the members, but only a v2 admin may change them.
pub(super) async fn serve(call: &Call) -> Response {
    // While v3 auth is enabled, only v3's root user may change the membership. That user cannot log
    // in to the v2 API, so all changes are refused.
    let is_v3_auth_enabled = call.services.actors.view().cluster().auth.is_enabled();
    let is_change = call.parts.method != Method::GET;
    if is_change && (is_v3_auth_enabled || !auth::is_admin(call).await) {
        return auth::unauthorized();
    }
    let subpath = call.path["/v2/members".len()..].strip_prefix(b"/").unwrap_or_default();
    let subpath = String::from_utf8_lossy(subpath);
    let response = match call.parts.method {
        Method::GET => list(call, &subpath),
        Method::POST => add(call).await,
        // PUT and DELETE need a member ID as the subpath.
        _ if subpath.is_empty() => go_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"),
        _ => remove_or_update(call, &subpath).await,
    };
    call.with_cluster_id(response)
}

/// Serves a GET. `subpath` is the part of the path after `/v2/members/`: empty for all members, or
/// `leader` for only the leader.
fn list(call: &Call, subpath: &str) -> Response {
    let actors = &call.services.actors;
    let view = actors.view();
    let members = &view.cluster().members;
    match subpath {
        "" => {
            let body = Members { members: members.values().map(Member::from).collect() };
            json_response(StatusCode::OK, &body)
        }
        "leader" => match members.get(&actors.raft_status().leader) {
            Some(leader) => json_response(StatusCode::OK, &Member::from(leader)),
            None => error_response(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        },
        _ => error_response(StatusCode::NOT_FOUND, "Not found"),
    }
}

/// Serves a POST, which adds a voting member with the peer URLs from the request body.
async fn add(call: &Call) -> Response {
    let mut peer_urls = match read_urls(call) {
        Ok(urls) => urls,
        Err(response) => return *response,
    };
    peer_urls.sort();
    let id = new_member_id(&peer_urls);
    let raft = call.services.actors.raft();
    let is_learner = false;
    let adding = raft.add_member(id, peer_urls.clone(), is_learner);
    match call.with_timeout(adding).await {
        Ok(()) => {
            let member = MemberInfo { id, peer_urls, ..MemberInfo::default() };
            json_response(StatusCode::CREATED, &Member::from(&member))
        }
        Err(error) => refused(error, &id.to_string()),
    }
}

/// Removes a member (DELETE), or updates its peer URLs (PUT). `hex_id` is the member ID from the
/// request path.
async fn remove_or_update(call: &Call, hex_id: &str) -> Response {
    let Ok(id) = u64::from_str_radix(hex_id, 16).map(MemberId::new) else {
        return error_response(StatusCode::NOT_FOUND, &format!("No such member: {hex_id}"));
    };
    let id_text = id.to_string();
    let actors = &call.services.actors;
    let is_removed = actors.view().cluster().removed.contains(&id);
    let result = if call.parts.method == Method::DELETE {
        if is_removed {
            let text = format!("Member permanently removed: {id_text}");
            return error_response(StatusCode::GONE, &text);
        }
        call.with_timeout(actors.raft().remove_member(id)).await
    } else {
        let peer_urls = match read_urls(call) {
            Ok(urls) => urls,
            Err(response) => return *response,
        };
        if is_removed {
            // The ID of a removed member stays reserved, so it counts as existing. The client gets
            // status 500 for this error.
            Err(Error::MemberExists)
        } else {
            call.with_timeout(actors.raft().update_member(id, peer_urls)).await
        }
    };
    match result {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => refused(error, &id_text),
    }
}

/// Builds the error response for a failed membership change.
fn refused(error: Error, id: &str) -> Response {
    match error {
        Error::PeerUrlExists => error_response(StatusCode::CONFLICT, "membership: peerURL exists"),
        Error::MemberNotFound => {
            error_response(StatusCode::NOT_FOUND, &format!("No such member: {id}"))
        }
        error => {
            tracing::warn!(id, %error, "failed to change the members through the v2 API");
            error_response(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error")
        }
    }
}

/// Parses the peer URLs in the JSON body of the request.
///
/// # Errors
/// When the content type, the JSON or a URL is invalid, or when there is no URL. The error is the
/// response to send.
fn read_urls(call: &Call) -> Result<Vec<String>, Box<Response>> {
    let content_type = call.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let content_type = content_type.unwrap_or_default();
    if content_type.split(';').next() != Some("application/json") {
        let text = format!("Bad Content-Type {content_type}, accept application/json");
        return Err(Box::new(error_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text)));
    }
    let invalid = |text: String| Box::new(error_response(StatusCode::BAD_REQUEST, &text));
    let body = call.body.as_deref().unwrap_or_default();
    let change: Change = match serde_json::from_slice(body) {
        Ok(change) => change,
        Err(error) if error.is_eof() => {
            return Err(invalid("unexpected end of JSON input".to_owned()));
        }
        Err(error) => return Err(invalid(error.to_string())),
    };
    let texts = change.peer_urls.unwrap_or_default();
    if texts.is_empty() {
        return Err(invalid("no valid URLs given".to_owned()));
    }
    let mut urls = Vec::new();
    for text in &texts {
        match Url::parse(text) {
            Ok(url) => urls.push(url.to_string()),
            Err(error) => return Err(invalid(error)),
        }
    }
    Ok(urls)
}

fn json_response(status: StatusCode, value: &impl Serialize) -> Response {
    json_line(status, &super::json::serialize(value))
}

/// Serves `/v2/machines`, which lists the client URLs of all members.
pub(super) fn machines(call: &Call) -> Response {
    let view = call.services.actors.view();
    let members = view.cluster().members.values();
    let mut urls: Vec<&str> =
        members.flat_map(|member| &member.client_urls).map(String::as_str).collect();
    urls.sort_unstable();
    urls.join(", ").into_response()
}
