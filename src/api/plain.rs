//! Headers and plain-text error responses that the HTTP APIs share.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderName, HeaderValue, StatusCode};

/// The name of the response header that carries the cluster ID.
pub const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");

pub(super) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Builds a plain-text error response in the format of Go's `http.Error`.
pub(crate) fn go_error(status: StatusCode, text: &str) -> Response {
    let nosniff = HeaderValue::from_static("nosniff");
    let headers = [(CONTENT_TYPE, TEXT), (X_CONTENT_TYPE_OPTIONS, nosniff)];
    (status, headers, format!("{text}\n")).into_response()
}

/// The response for an unknown path.
pub(crate) fn not_found() -> Response<Body> {
    go_error(StatusCode::NOT_FOUND, "404 page not found")
}
