//! `/version`: the etcd versions that the member, the cluster and the storage are compatible with.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use castd_actors::peer_transport::peer_error;
use castd_storage::cluster_version::storage_version;
use http::Method;
use http::header::CONTENT_TYPE;
use serde::Serialize;

use super::{HttpServices, JSON, reject_other_than_get};

#[derive(Serialize)]
struct Versions<'a> {
    etcdserver: &'a str,
    etcdcluster: &'a str,
    storage: &'a str,
}

pub(super) async fn version(State(http): State<HttpServices>, method: Method) -> Response {
    respond(&http, &method, &http.services.options.version)
}

/// Serves `/version` for peers, which may report a lower version than this member really has. The
/// leader derives the cluster version from the reported versions, and a higher cluster version
/// would lock out older etcd members; see `MonitorStatus::held_version`.
pub(super) async fn peer_version(State(http): State<HttpServices>, method: Method) -> Response {
    let lower_version = http.services.actors.held_version().map(|version| version.to_string());
    let reported_version = lower_version.as_ref().unwrap_or(&http.services.options.version);
    respond(&http, &method, reported_version)
}

/// `/downgrade/enabled`: whether the cluster is being downgraded. An etcd member asks this when it
/// joins.
pub(super) async fn downgrade_enabled(State(http): State<HttpServices>) -> Response {
    let actors = &http.services.actors;
    if let Err(error) = actors.read_index().await {
        return peer_error(error).into_response();
    }
    // `downgrade` wraps the target version, which is set only during a downgrade.
    let is_enabled = actors.view().cluster().downgrade.0.is_some();
    is_enabled.to_string().into_response()
}

/// Builds the response of `/version`, with `server` as this member's version.
fn respond(http: &HttpServices, method: &Method, server: &str) -> Response {
    if let Some(response) = reject_other_than_get(method) {
        return response;
    }
    let view = http.services.actors.view();
    let json = json(server, view.cluster().version.as_deref());
    ([(CONTENT_TYPE, JSON)], json).into_response()
}

/// Formats the server, cluster and storage versions as JSON.
fn json(server: &str, cluster: Option<&str>) -> String {
    let versions = Versions {
        etcdserver: server,
        etcdcluster: cluster.unwrap_or("not_decided"),
        storage: storage_version(cluster).unwrap_or("unknown"),
    };
    // Serializing strings cannot fail.
    serde_json::to_string(&versions).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_version_is_unknown_until_all_members_report() {
        assert!(json("3.7.1", Some("3.0.0")).ends_with(r#""3.0.0","storage":"unknown"}"#));
    }

    #[test]
    fn response_is_formatted_as_in_etcd() {
        assert_eq!(
            json("3.7.1", Some("3.7.0")),
            r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#
        );
        assert_eq!(
            json("3.7.1", None),
            r#"{"etcdserver":"3.7.1","etcdcluster":"not_decided","storage":"unknown"}"#
        );
    }
}
