//! etcd's HTTP endpoints: health checks, versions, metrics, members and debug variables. This
//! module also routes requests to the JSON [`gateway`](crate::api::json).
//!
//! Owns: the paths and the response texts. The texts match etcd's exactly, because probes and
//! scripts compare them. All reported data comes from the [`Services`].

mod client;
mod debug;
mod health;
mod members;
mod metrics;
mod probe;
mod profile;
mod version;

use std::sync::Arc;

use axum::Router;
use axum::response::Response;
use axum::routing::{any, get, post};
use http::header::ALLOW;
use http::{HeaderValue, Method, StatusCode, Uri};
use prometheus::Registry;

use super::plain::{TEXT, go_error};
use super::v2::unknown_path;
use crate::services::Services;

pub use super::plain::CLUSTER_ID_HEADER;
pub(crate) use super::plain::not_found;
pub use castd_actors::peer_transport::CASTD_VERSION_HEADER;
pub(crate) use client::ClientHttp;
pub use client::HttpOptions;
pub(crate) use members::MAX_LEARNERS_HEADER;
pub(crate) use metrics::metrics_page;
pub(crate) use profile::routes as profile_routes;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Whether a request may last for as long as its client is connected, such as a watch, a profile or
/// a stream of raft messages.
pub(crate) fn is_open_ended(uri: &Uri) -> bool {
    let path = uri.path();
    super::json::is_open_ended(path)
        // A v2 request with a query may be a watch (`?wait=true`).
        || (super::v2::is_v2_path(path) && uri.query().is_some())
        || path.starts_with("/raft")
        || path.starts_with("/debug/pprof")
}

/// The state that all HTTP handlers share: the member's services and its metrics registry.
#[derive(Clone)]
pub struct HttpServices {
    services: Arc<Services>,
    registry: Registry,
}

impl HttpServices {
    /// Creates the handlers' state. `/metrics` serves the metrics in `registry`.
    pub fn new(services: Arc<Services>, registry: Registry) -> Self {
        Self { services, registry }
    }

    /// Builds the HTTP endpoints that are served on the client listeners.
    pub(crate) fn client(&self, options: HttpOptions) -> ClientHttp {
        let pprof_routes = if options.enable_pprof {
            profile::routes(self.services.options.memory.clone())
        } else {
            Router::new()
        };
        let routes = pprof_routes
            .merge(self.probes())
            .route("/version", any(version::version))
            .route("/debug/vars", any(debug::vars))
            .with_state(self.clone());
        ClientHttp { options, routes, registry: self.registry.clone() }
    }

    /// The endpoints of the metrics listeners.
    pub fn metrics_routes(&self) -> Router {
        self.probes().with_state(self.clone())
    }

    /// Builds the HTTP endpoints that are served to peers.
    pub fn peer_routes(&self) -> Router {
        Router::new()
            .route("/version", any(version::peer_version))
            .route("/downgrade/enabled", get(version::downgrade_enabled))
            .route("/members", any(members::members))
            .route("/members/promote/{id}", post(members::promote))
            .with_state(self.clone())
            .merge(self.services.actors.peer_http_routes())
            .fallback(unknown_path)
    }

    /// The routes for monitoring: `/metrics`, `/health`, `/livez` and `/readyz`.
    fn probes(&self) -> Router<Self> {
        let routes = Router::new()
            .route("/metrics", any(metrics::metrics))
            .route("/health", any(health::health))
            .fallback(unknown_path);
        probe::routes(routes)
    }
}

/// Returns a 405 response unless `method` is GET.
fn reject_other_than_get(method: &Method) -> Option<Response> {
    if method == Method::GET {
        return None;
    }
    let mut response = go_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

/// The parameters of a query, in order.
type Params = Vec<(String, String)>;

/// All non-empty values of the query parameter `name`.
fn values<'a>(params: &'a Params, name: &str) -> Vec<&'a str> {
    params
        .iter()
        .filter(|(key, value)| key == name && !value.is_empty())
        .map(|(_, value)| value.as_str())
        .collect()
}
