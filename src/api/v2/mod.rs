//! etcd's v2 API over HTTP, for `--enable-v2`: keys, members, statistics, and the v2 users and
//! roles.
//!
//! This module parses paths and parameters, and formats the responses. Reads use the v2 store that
//! the ApplyLoop actor publishes. Changes are proposed through Raft. As in etcd, users and roles
//! are kept in the same store as the keys.

mod auth;
mod form;
mod json;
mod keys;
mod members;
mod shared_lines;
mod stats;

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use castd_proto::etcdserverpb::V2Request;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::Error;
use castd_storage::auth::Caller;
use castd_storage::mvcc::Outcome;
use castd_storage::v2::{Event, V2Error, V2Store};
use http::header::{ALLOW, CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use prometheus::Registry;

use crate::api::plain::{CLUSTER_ID_HEADER, go_error, not_found};
use crate::services::Services;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The maximum size of a request body. Go's HTTP server has the same limit for forms.
const BODY_BYTES_MAX: usize = 10 << 20;

/// Whether a request path belongs to the v2 API.
pub(crate) fn is_v2_path(path: &str) -> bool {
    path.strip_prefix("/v2").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// One HTTP request to the v2 API, together with the member's shared `Services`.
struct Call {
    services: Arc<Services>,
    parts: Parts,
    /// The request path, with its percent escapes decoded.
    path: Vec<u8>,
    /// The request body. `None` if it is too long or cannot be read.
    body: Option<Bytes>,
}

/// Serves a request to the v2 API: checks its path and method, reads its body, and calls the
/// handler for its route.
pub(crate) async fn serve<B>(
    services: Arc<Services>,
    registry: &Registry,
    request: Request<B>,
) -> Response
where
    B: http_body::Body<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
{
    let (parts, body) = request.into_parts();
    let Ok(path) = form::unescape_path(parts.uri.path()) else {
        return go_error(StatusCode::BAD_REQUEST, "400 Bad Request");
    };
    if let Some(clean) = form::clean_path(&path) {
        return redirect(&parts, &clean);
    }
    let route = route(&path);
    let allowed: &[Method] = match route {
        Route::Keys => &[Method::HEAD, Method::GET, Method::PUT, Method::POST, Method::DELETE],
        Route::Members => &[Method::GET, Method::POST, Method::DELETE, Method::PUT],
        Route::Machines => &[Method::GET, Method::HEAD],
        Route::Enable | Route::User | Route::Role => &[Method::GET, Method::PUT, Method::DELETE],
        Route::SelfStats | Route::LeaderStats | Route::StoreStats | Route::Users | Route::Roles => {
            &[Method::GET]
        }
        Route::Unknown => return not_found(),
    };
    if !allowed.contains(&parts.method) {
        return method_not_allowed(allowed);
    }
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = body.ok().map(http_body_util::Collected::to_bytes);
    // The other bodies are JSON, whose lists take up to sixteen times their size once decoded.
    let is_too_large = body.as_ref().is_none_or(|it| it.len() > services.options.max_request_bytes);
    if is_too_large && !matches!(route, Route::Keys) {
        let text = Error::RequestTooLarge.to_string();
        return error_response(StatusCode::PAYLOAD_TOO_LARGE, &text);
    }
    let call = Call { services, parts, path, body };
    match route {
        Route::Keys => keys::serve(&call).await,
        Route::Members => members::serve(&call).await,
        Route::Machines => members::machines(&call),
        Route::SelfStats => stats::of_self(&call, registry),
        Route::LeaderStats => stats::of_leader(&call, registry),
        Route::StoreStats => stats::of_store(&call),
        Route::Enable => auth::serve_enable(&call).await,
        Route::Users | Route::User => auth::serve_users(&call).await,
        Route::Roles | Route::Role => auth::serve_roles(&call).await,
        Route::Unknown => not_found(),
    }
}

/// The endpoint that a path selects.
#[derive(Clone, Copy)]
enum Route {
    Keys,
    Members,
    Machines,
    SelfStats,
    LeaderStats,
    StoreStats,
    Enable,
    Users,
    User,
    Roles,
    Role,
    Unknown,
}

fn route(path: &[u8]) -> Route {
    match path {
        b"/v2/machines" => Route::Machines,
        b"/v2/stats/self" => Route::SelfStats,
        b"/v2/stats/leader" => Route::LeaderStats,
        b"/v2/stats/store" => Route::StoreStats,
        b"/v2/auth/enable" => Route::Enable,
        b"/v2/auth/users" | b"/v2/auth/users/" => Route::Users,
        b"/v2/auth/roles" | b"/v2/auth/roles/" => Route::Roles,
        b"/v2/keys" => Route::Keys,
        b"/v2/members" => Route::Members,
        _ if path.starts_with(b"/v2/keys/") => Route::Keys,
        _ if path.starts_with(b"/v2/members/") => Route::Members,
        _ if path.starts_with(b"/v2/auth/users/") => Route::User,
        _ if path.starts_with(b"/v2/auth/roles/") => Route::Role,
        _ => Route::Unknown,
    }
}

/// Responds to a path that has no route. As in Go, a path with repeated slashes, `.` or `..` is
/// redirected to its normalized form. Any other path gets 404.
pub(super) async fn unknown_path(parts: Parts) -> Response {
    if let Ok(path) = form::unescape_path(parts.uri.path())
        && let Some(clean) = form::clean_path(&path)
    {
        return redirect(&parts, &clean);
    }
    not_found()
}

/// Redirects the client to the normalized path `clean`, and keeps the query. The response matches
/// that of Go's `http.Redirect`.
fn redirect(parts: &Parts, clean: &[u8]) -> Response {
    let query = parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let location = form::escape_path(clean) + &query;
    let is_get = parts.method == Method::GET;
    let text = if is_get {
        let link = location.replace('&', "&amp;");
        format!("<a href=\"{link}\">Moved Permanently</a>.\n\n")
    } else {
        String::new()
    };
    let mut response = (StatusCode::MOVED_PERMANENTLY, text).into_response();
    // axum has set a content type for the text. Only GET and HEAD get one, and it is HTML.
    response.headers_mut().remove(CONTENT_TYPE);
    if is_get || parts.method == Method::HEAD {
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, html);
    }
    // The conversion cannot fail, because the path is escaped and the query comes from a valid URI.
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

fn method_not_allowed(allowed: &[Method]) -> Response {
    let mut response = go_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    let names: Vec<&str> = allowed.iter().map(Method::as_str).collect();
    if let Ok(names) = HeaderValue::try_from(names.join(",")) {
        response.headers_mut().insert(ALLOW, names);
    }
    response
}

/// Builds an error response of the members API or the auth API, with the body `{"message":...}`.
fn error_response(status: StatusCode, text: &str) -> Response {
    let body = format!("{{\"message\":{}}}", json::quote(text.as_bytes()));
    (status, [(CONTENT_TYPE, JSON)], body).into_response()
}

impl Call {
    /// Returns the current v2 store. Before its first use, the store that the actors publish is
    /// only a placeholder with index 0. This function then returns an empty store whose index is
    /// computed from the cluster state.
    fn store(&self) -> Arc<V2Store> {
        let actors = &self.services.actors;
        let published = Arc::clone(&actors.v2_store().borrow());
        if published.is_used() { published } else { actors.view().cluster().v2_store() }
    }

    fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    /// Proposes a change of the v2 store through Raft, and waits until it is applied.
    ///
    /// # Errors
    /// The outer error means that the cluster could not apply the change. The inner error means
    /// that the v2 store refused the change, for example because a comparison failed.
    async fn propose(&self, request: V2Request) -> Result<Result<Arc<Event>, V2Error>, Error> {
        let caller = Caller::internal();
        let proposing = self.services.actors.propose(&caller, Op::V2(request));
        let applied = self.with_timeout(proposing).await?;
        match applied.outcome {
            Outcome::V2(Ok(Some(event))) => Ok(Ok(event)),
            Outcome::V2(Err(error)) => Ok(Err(error)),
            outcome => unreachable!("a v2 request has another outcome: {outcome:?}"),
        }
    }

    /// Awaits `work` for at most etcd's request timeout plus one election timeout.
    ///
    /// # Errors
    /// `Timeout` if the time runs out, or if `work` found no leader to propose to. Otherwise the
    /// error of `work`.
    async fn with_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let options = &self.services.options;
        let timeout = options.request_timeout() + options.election_timeout;
        match tokio::time::timeout(timeout, work).await {
            Err(_) | Ok(Err(Error::NeverProposed)) => Err(Error::Timeout),
            Ok(result) => result,
        }
    }

    /// Adds the header with the cluster ID to a response.
    fn with_cluster_id(&self, mut response: Response) -> Response {
        let id = self.services.actors.identity().cluster_id.to_string();
        if let Ok(id) = HeaderValue::try_from(id) {
            response.headers_mut().insert(CLUSTER_ID_HEADER, id);
        }
        response
    }
}

/// Builds a successful response of the members API or the auth API. The body is `json` followed by
/// a newline.
fn json_line(status: StatusCode, json: &str) -> Response {
    (status, [(CONTENT_TYPE, JSON)], format!("{json}\n")).into_response()
}

/// Builds a successful response with an empty body, for the auth API.
fn empty() -> Response {
    ([(CONTENT_TYPE, JSON)], Body::empty()).into_response()
}
