//! The headers of etcd's peer protocol, and the reasons to refuse a peer.

use axum::body::Body;
use bytes::Bytes;
use castd_storage::cluster::{ClusterState, MemberInfo};
use castd_storage::mixed::EtcdRelease;
use castd_storage::{ClusterId, MemberId};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};

use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::settings::PeerSettings;
use crate::peer_transport::wire::Refusal;

/// Header with castd's version. A peer that does not send it runs etcd.
pub const CASTD_VERSION_HEADER: HeaderName = HeaderName::from_static("x-castd-version");

pub const CLUSTER_ID: &str = "x-etcd-cluster-id";
pub const FROM: &str = "x-server-from";
pub const TO: &str = "x-raft-to";
pub const VERSION: &str = "x-server-version";
pub const PEER_URLS: &str = "x-peerurls";

pub const PROBING_PATH: &str = "/raft/probing";

/// The error text with which a POST request from a removed member is answered.
pub const REMOVED_TEXT: &str = "cannot process message from removed member";
/// The error text with which a stream request is answered if the request is addressed to another
/// member.
pub const WRONG_MEMBER_TEXT: &str = "to field mismatch";

/// The value of a header; empty if it is missing or not text.
pub fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// The member id in a header; [`MemberId::NONE`] if it is missing or invalid.
pub fn member_id(headers: &HeaderMap, name: &str) -> MemberId {
    MemberId::new(hexadecimal(headers, name))
}

/// The cluster id in the headers; 0 if it is missing or invalid.
pub fn cluster_id(headers: &HeaderMap) -> ClusterId {
    ClusterId::new(hexadecimal(headers, CLUSTER_ID))
}

fn hexadecimal(headers: &HeaderMap, name: &str) -> u64 {
    u64::from_str_radix(text(headers, name), 16).unwrap_or_default()
}

/// Builds an HTTP request for a path of etcd's peer protocol.
pub(super) fn request(method: Method, path: &str, body: impl Into<Body>) -> Request<Body> {
    let request = Request::builder().method(method).uri(path).body(body.into());
    request.expect("the paths consist of constants and numbers")
}

/// Adds the headers of the peer protocol: the ids of the cluster, this member and the peer, and
/// this member's versions and peer URLs.
pub fn add_headers(request: &mut Request<Body>, context: &LinkContext) {
    let PeerSettings { identity, version, .. } = &*context.settings;
    let headers = request.headers_mut();
    headers.extend(context.call_metadata.headers());
    headers.insert(CASTD_VERSION_HEADER, HeaderValue::from_static(env!("CARGO_PKG_VERSION")));
    headers.insert("x-min-cluster-version", HeaderValue::from_static("3.0.0"));
    let etcd_headers = [
        (CLUSTER_ID, identity.cluster_id.to_string()),
        (FROM, identity.member_id.to_string()),
        (TO, context.peer.to_string()),
        (VERSION, version.clone()),
        (PEER_URLS, context.own_urls.join(",")),
    ];
    for (name, value) in etcd_headers {
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(name, value);
        }
    }
}

/// Checks the headers of a request or response from `peer`, a member that runs etcd. Returns the
/// peer's etcd release, or the reason to refuse the peer.
pub fn check_peer(
    peer: MemberId,
    headers: &HeaderMap,
    settings: &PeerSettings,
    cluster: &ClusterState,
) -> Result<EtcdRelease, Refusal> {
    // A founder is an initial member of the cluster. On its first start, a founder has a name, but
    // has not published its client URLs yet. This never happens to a member that is added later,
    // which gets its name and its client URLs at the same time.
    let is_new_founder = |member: &MemberInfo| member.is_started() && member.client_urls.is_empty();
    if cluster_id(headers) != settings.identity.cluster_id {
        Err(Refusal::ClusterMismatch)
    } else if peer == MemberId::NONE || peer == settings.identity.member_id {
        Err(Refusal::MissingMemberId)
    } else if cluster.removed.contains(&peer) {
        Err(Refusal::Removed)
    } else if settings.has_founding_log && cluster.members.get(&peer).is_some_and(is_new_founder) {
        Err(Refusal::MixedFounders)
    } else {
        EtcdRelease::parse(text(headers, VERSION)).ok_or(Refusal::IncompatibleVersion)
    }
}

/// Converts an unsuccessful response into an error.
pub(super) fn failure(response: &Response<Bytes>) -> LinkError {
    let status = response.status();
    let body = String::from_utf8_lossy(response.body());
    let text = body.trim_end();
    if status == StatusCode::GONE || (status == StatusCode::FORBIDDEN && text == REMOVED_TEXT) {
        return LinkError::Refused(Refusal::Removed);
    }
    if status == StatusCode::PRECONDITION_FAILED {
        if text == WRONG_MEMBER_TEXT {
            return LinkError::Refused(Refusal::MemberMismatch);
        }
        if let Some(refusal) = Refusal::from_text(text) {
            return LinkError::Refused(refusal);
        }
    }
    // `.200` cuts the text off after 200 characters.
    LinkError::Disconnected(format!("HTTP {status}: {text:.200}"))
}
