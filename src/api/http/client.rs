//! Serves the HTTP requests of clients. Checks the request's host and origin, and then routes it to
//! the JSON gateway, the v2 API or another endpoint.

use std::sync::Arc;

use axum::Router;
use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use prometheus::Registry;
use tonic::body::Body;
use tower::ServiceExt;

use super::go_error;
use crate::api::{json, v2};
use crate::services::Services;

/// Settings of the HTTP endpoints for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpOptions {
    /// The origins of web pages that may read responses (CORS), or `*` for any origin.
    pub cors_origins: Vec<String>,
    /// The host names that are allowed in the `Host` header of requests without TLS, or `*` for any
    /// name. This protects against DNS rebinding, in which a malicious web page points its own host
    /// name at this member's address.
    pub host_whitelist: Vec<String>,
    /// Whether to serve the JSON gateway.
    pub enable_gateway: bool,
    /// Whether to serve the v2 API.
    pub enable_v2: bool,
    /// Whether to serve CPU profiles.
    pub enable_pprof: bool,
}

impl Default for HttpOptions {
    fn default() -> Self {
        let any = || vec!["*".to_owned()];
        Self {
            cors_origins: any(),
            host_whitelist: any(),
            enable_gateway: true,
            enable_v2: false,
            enable_pprof: false,
        }
    }
}

/// The HTTP endpoints of a client listener.
pub(crate) struct ClientHttp {
    pub(super) options: HttpOptions,
    /// All routes except the gateway and the v2 API.
    pub(super) routes: Router,
    /// The metrics, from which the v2 API reads its statistics.
    pub(super) registry: Registry,
}

impl ClientHttp {
    /// Serves one HTTP request. `services` and `is_encrypted` belong to the connection on which the
    /// request arrived.
    pub(crate) async fn serve<B>(
        &self,
        services: Arc<Services>,
        is_encrypted: bool,
        request: Request<B>,
    ) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
    {
        let is_gateway = self.options.enable_gateway && json::is_gateway_path(request.uri().path());
        if !is_encrypted && let Some(response) = self.reject_host(&request) {
            return response;
        }
        // The gateway ignores client certificates. Refuse the request if its certificate would
        // otherwise identify a user.
        if is_gateway && services.certificate_is_user() {
            let text = "CommonName of client sending a request against gateway will be ignored and \
                        not used as expected";
            return go_error(StatusCode::BAD_REQUEST, text).map(Body::new);
        }
        let cors_headers = self.cors_headers(request.headers().get(ORIGIN));
        let mut response = if request.method() == Method::OPTIONS {
            Response::new(Body::empty())
        } else if is_gateway {
            json::serve(services, request).await
        } else if self.options.enable_v2 && v2::is_v2_path(request.uri().path()) {
            v2::serve(services, &self.registry, request).await.map(Body::new)
        } else {
            let request = request.map(axum::body::Body::new);
            let Ok(response) = self.routes.clone().oneshot(request).await;
            response.map(Body::new)
        };
        response.headers_mut().extend(cors_headers);
        response
    }

    /// Returns an error response if the request's host is not in the whitelist.
    fn reject_host<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        let header = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        // HTTP/2 has no `Host` header. The host is in the URI's authority.
        let authority = request.uri().authority().map(|authority| authority.as_str());
        let host = hostname(authority.or(header).unwrap_or_default());
        if is_listed(&self.options.host_whitelist, host) {
            return None;
        }
        tracing::warn!(
            host,
            "rejected a HTTP request, because its host is not in --host-whitelist"
        );
        let text = format!(
            "castd does not accept requests for the host {host:?}. Add it to --host-whitelist, or use TLS."
        );
        Some(go_error(StatusCode::MISDIRECTED_REQUEST, &text).map(Body::new))
    }

    /// The CORS headers for a request from `origin`; empty if that origin is not allowed.
    fn cors_headers(&self, origin: Option<&HeaderValue>) -> HeaderMap {
        let is_allowed = |origin| is_listed(&self.options.cors_origins, origin);
        let allowed_origin = if is_allowed("*") {
            HeaderValue::from_static("*")
        } else {
            match origin {
                Some(origin) if origin.to_str().is_ok_and(is_allowed) => origin.clone(),
                _ => return HeaderMap::new(),
            }
        };
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        let headers = HeaderValue::from_static("accept, content-type, authorization");
        HeaderMap::from_iter([
            (ACCESS_CONTROL_ALLOW_METHODS, methods),
            (ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin),
            (ACCESS_CONTROL_ALLOW_HEADERS, headers),
        ])
    }
}

/// Whether a list contains a name. An empty list or the entry `*` matches every name.
fn is_listed(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|listed| listed == "*" || listed == name)
}

/// The name in a `Host` header, without its port.
fn hostname(host: &str) -> &str {
    match host.rsplit_once(':') {
        // A host name or an IPv4 address, with a port.
        Some((name, _)) if !name.contains(':') => name,
        // An IPv6 address with a port, such as `[::1]:2379`.
        Some((name, _)) if name.ends_with(']') => name.trim_matches(['[', ']']),
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostname_has_no_port() {
        let cases = [
            ("a.example:2379", "a.example"),
            ("a.example", "a.example"),
            ("127.0.0.1:1", "127.0.0.1"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("", ""),
        ];
        for (host, name) in cases {
            assert_eq!(hostname(host), name);
        }
    }
}
