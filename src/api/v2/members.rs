//! Members of the cluster.

use axum::response::{IntoResponse, Response};
use castd_actors::{Error, MemberId, MemberInfo};
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};

use super::{Call, auth, json_line, message};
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

#[derive(Deserialize)]
struct Change {
    #[serde(default, rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
}

pub(super) async fn serve(call: &Call) -> Response {
    // With v3 auth, membership changes need v3's root user, who cannot log in to the v2 API.
    let has_v3_users = call.services.actors.view().cluster().auth.is_enabled();
    if call.parts.method != Method::GET && (has_v3_users || !auth::is_admin(call).await) {
        return auth::unauthorized();
    }
    let id = call.path["/v2/members".len()..].strip_prefix(b"/").unwrap_or_default();
    let id = String::from_utf8_lossy(id);
    let response = match call.parts.method {
        Method::GET => list(call, &id),
        Method::POST => add(call).await,
        _ if id.is_empty() => go_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"),
        _ => change(call, &id).await,
    };
    call.identified(response)
}

fn list(call: &Call, path: &str) -> Response {
    let actors = &call.services.actors;
    let view = actors.view();
    let members = &view.cluster().members;
    match path {
        "" => to_line(
            StatusCode::OK,
            &Members { members: members.values().map(Member::from).collect() },
        ),
        "leader" => match members.get(&actors.raft_status().leader) {
            Some(leader) => to_line(StatusCode::OK, &Member::from(leader)),
            None => message(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        },
        _ => message(StatusCode::NOT_FOUND, "Not found"),
    }
}

async fn add(call: &Call) -> Response {
    let mut peer_urls = match read_urls(call) {
        Ok(urls) => urls,
        Err(response) => return *response,
    };
    peer_urls.sort();
    let id = new_member_id(&peer_urls);
    let raft = call.services.actors.raft();
    let adding = raft.add_member(id, peer_urls.clone(), false);
    match call.with_timeout(adding).await {
        Ok(()) => {
            let member = MemberInfo { id, peer_urls, ..MemberInfo::default() };
            to_line(StatusCode::CREATED, &Member::from(&member))
        }
        Err(error) => refused(error, &id.to_string()),
    }
}

async fn change(call: &Call, text: &str) -> Response {
    let Ok(id) = u64::from_str_radix(text, 16).map(MemberId::new) else {
        return message(StatusCode::NOT_FOUND, &format!("No such member: {text}"));
    };
    let name = id.to_string();
    let actors = &call.services.actors;
    let is_removed = actors.view().cluster().removed.contains(&id);
    let result = if call.parts.method == Method::DELETE {
        if is_removed {
            let text = format!("Member permanently removed: {name}");
            return message(StatusCode::GONE, &text);
        }
        call.with_timeout(actors.raft().remove_member(id)).await
    } else {
        let peer_urls = match read_urls(call) {
            Ok(urls) => urls,
            Err(response) => return *response,
        };
        if is_removed {
            Err(Error::MemberExists)
        } else {
            call.with_timeout(actors.raft().update_member(id, peer_urls)).await
        }
    };
    match result {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => refused(error, &name),
    }
}

fn refused(error: Error, id: &str) -> Response {
    match error {
        Error::PeerUrlExists => message(StatusCode::CONFLICT, "membership: peerURL exists"),
        Error::MemberNotFound => message(StatusCode::NOT_FOUND, &format!("No such member: {id}")),
        error => {
            tracing::warn!(id, %error, "failed to change the members through the v2 API");
            message(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error")
        }
    }
}

/// The URLs in the body.
fn read_urls(call: &Call) -> Result<Vec<String>, Box<Response>> {
    let content_type = call.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let content_type = content_type.unwrap_or_default();
    if content_type.split(';').next() != Some("application/json") {
        let text = format!("Bad Content-Type {content_type}, accept application/json");
        return Err(Box::new(message(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text)));
    }
    let invalid = |text: String| Box::new(message(StatusCode::BAD_REQUEST, &text));
    let change: Change = match serde_json::from_slice(call.body.as_deref().unwrap_or_default()) {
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
    let urls = texts.iter().map(|text| Url::parse(text).map(|url| url.to_string()));
    urls.collect::<Result<_, _>>().map_err(invalid)
}

fn to_line(status: StatusCode, value: &impl Serialize) -> Response {
    json_line(status, &super::json::serialize(value))
}

/// The client URLs of all members.
pub(super) fn machines(call: &Call) -> Response {
    let view = call.services.actors.view();
    let members = view.cluster().members.values();
    let mut urls: Vec<&str> =
        members.flat_map(|member| &member.client_urls).map(String::as_str).collect();
    urls.sort_unstable();
    urls.join(", ").into_response()
}
