//! `/version`: the etcd versions that the member, the cluster and the storage are compatible with.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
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
    if let Some(response) = reject_other_than_get(&method) {
        return response;
    }
    let view = http.services.actors.view();
    let json = json(&http.services.options.version, view.cluster().version.as_deref());
    ([(CONTENT_TYPE, JSON)], json).into_response()
}

/// The storage has the version of the cluster.
fn json(server: &str, cluster: Option<&str>) -> String {
    let versions = Versions {
        etcdserver: server,
        etcdcluster: cluster.unwrap_or("not_decided"),
        storage: cluster.unwrap_or("unknown"),
    };
    // Serializing strings cannot fail.
    serde_json::to_string(&versions).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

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
