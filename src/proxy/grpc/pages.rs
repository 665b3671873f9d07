//! The proxy's HTTP pages: health checks, the metrics of the proxy and of the cluster, and CPU
//! profiles.

use std::time::Duration;

use castd_common::fetch::fetch;
use castd_proto::LIMITS_KEY;
use castd_proto::etcdserverpb::RangeRequest;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use prometheus::TextEncoder;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::Proxy;
use crate::api::http::{metrics_page, not_found};

const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// Serves a request that is not a gRPC call, choosing the page by its path.
pub(super) async fn respond(proxy: &Proxy, request: Request<()>) -> Response<Body> {
    let path = request.uri().path();
    if path.starts_with("/debug/pprof/")
        && let Some(profiles) = &proxy.profiles
    {
        let request = request.map(|()| Body::empty());
        let Ok(response) = profiles.clone().oneshot(request).await;
        return response.map(Body::new);
    }
    match path {
        "/health" | "/proxy/health" => health(proxy).await,
        "/metrics" => cluster_metrics(proxy, request.headers()).await,
        "/proxy/metrics" => own_metrics(proxy, request.headers()),
        _ => not_found().map(Body::new),
    }
}

/// Builds a plain-text response.
fn page(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, TEXT);
    response
}

/// Serves `/health`. The proxy is healthy if a linearizable read reaches the cluster.
async fn health(proxy: &Proxy) -> Response<Body> {
    // No limit refuses a read of this key.
    let read = RangeRequest { key: LIMITS_KEY.into(), count_only: true, ..RangeRequest::default() };
    // The read has no credentials, so a cluster with authentication refuses it with one of these
    // codes. That still shows that the read has reached the cluster.
    let auth_errors = [Code::PermissionDenied, Code::InvalidArgument];
    let answer = timeout(HEALTH_TIMEOUT, proxy.client.call(read)).await;
    match answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded"))) {
        Err(status) if !auth_errors.contains(&status.code()) => {
            let reason = serde_json::Value::from(format!("GET ERROR:{}", status.message()));
            let text = format!(r#"{{"health":"false","reason":{reason}}}"#);
            page(StatusCode::SERVICE_UNAVAILABLE, text)
        }
        _ => page(StatusCode::OK, r#"{"health":"true","reason":""}"#.to_owned()),
    }
}

/// Serves `/metrics` by fetching that page from the first member that responds.
async fn cluster_metrics(proxy: &Proxy, request: &HeaderMap) -> Response<Body> {
    for endpoint in &proxy.upstream.endpoints {
        match fetch(endpoint, "/metrics", proxy.upstream.tls.as_deref(), &castd_tls::Direct).await {
            Ok(found) => {
                let text = String::from_utf8_lossy(found.body()).into_owned();
                let mut response = metrics_page(text, request).map(Body::new);
                *response.status_mut() = found.status();
                return response;
            }
            Err(error) => tracing::warn!(endpoint, %error, "cannot read the metrics"),
        }
    }
    page(StatusCode::INTERNAL_SERVER_ERROR, "no member responds\n".to_owned())
}

/// Serves `/proxy/metrics`, the metrics of the proxy itself.
fn own_metrics(proxy: &Proxy, request: &HeaderMap) -> Response<Body> {
    let cached_responses = proxy.cache.lock().len();
    proxy.metrics.cache_keys.set(cached_responses as i64);
    match TextEncoder::new().encode_to_string(&proxy.metrics.registry.gather()) {
        Ok(text) => metrics_page(text, request).map(Body::new),
        Err(error) => page(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}
